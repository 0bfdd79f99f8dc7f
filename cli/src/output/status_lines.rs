//! Shows one line for each node, which a terminal redraws in place.

use indicatif::{ProgressBar, ProgressStyle};

/// A group of status lines on stderr. On a terminal, the lines disappear when the value is dropped.
/// Without a terminal, a line is printed whenever its text changes.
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

    /// Replaces all lines. Each line has a text and its times, which can be empty.
    pub fn show(&mut self, lines: Vec<(String, String)>) {
        let join = |(text, times): &(String, String)| {
            if times.is_empty() {
                text.clone()
            } else {
                format!("{text}, {times}")
            }
        };
        if let Some(bar) = &self.bar {
            bar.set_message(lines.iter().map(join).collect::<Vec<_>>().join("\n"));
            return;
        }

        for line in lines.iter().filter(|(text, _)| !self.shown.contains(text)) {
            anstream::eprintln!("{}", join(line));
        }
        self.shown = lines.into_iter().map(|(text, _)| text).collect();
    }
}

impl Drop for StatusLines {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
