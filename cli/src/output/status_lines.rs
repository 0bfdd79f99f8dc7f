//! Shows one line for each node, which a terminal redraws in place.

use indicatif::{ProgressBar, ProgressStyle};

/// A group of status lines on stderr. On a terminal, the lines disappear when the value is dropped.
/// Without a terminal, a line is printed whenever it changes.
pub struct StatusLines {
    bar: Option<ProgressBar>,
    shown: Vec<String>,
}

impl StatusLines {
    /// Starts a display without lines.
    pub fn start() -> Self {
        let bar = super::is_live().then(|| {
            let style = ProgressStyle::with_template("{msg}")
                .unwrap_or_else(|_| ProgressStyle::default_spinner());
            super::live_lines().add(ProgressBar::new_spinner().with_style(style))
        });

        Self {
            bar,
            shown: Vec::new(),
        }
    }

    /// Replaces all lines.
    pub fn show(&mut self, lines: Vec<String>) {
        if let Some(bar) = &self.bar {
            bar.set_message(lines.join("\n"));
            return;
        }

        for line in lines.iter().filter(|line| !self.shown.contains(line)) {
            anstream::eprintln!("{line}");
        }
        self.shown = lines;
    }
}

impl Drop for StatusLines {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
