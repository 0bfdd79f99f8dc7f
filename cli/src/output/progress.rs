//! Shows the progress of a run on this host.

use std::time::{Duration, Instant};

use rustix::termios::tcgetwinsize;
use system::{EventReporter, RunEvent, StateChange, StepOutcome};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;

use super::EventFormat;

/// The time for which a brief display hides the reason of a wait. During a healthy start, that reason
/// is often a temporary error of k3s or of the kubelet.
const WAIT_REASON_DELAY: Duration = Duration::from_secs(60);

/// A progress display that shows the events of a run as they arrive. A single background task
/// writes to the terminal.
pub struct ProgressDisplay {
    reporter: Option<EventReporter>,
    task: JoinHandle<()>,
}

#[derive(Debug, Clone, Copy)]
pub struct ViewOptions {
    events: Option<EventFormat>,
    /// If true, the progress display also shows the changes of each step, with diffs.
    verbose: bool,
    /// True in a dry run, in which the progress display shows the planned changes of each step,
    /// with diffs.
    dry_run: bool,
    /// If true, the progress display prints only warnings, failed steps and long waits.
    brief: bool,
}

impl ProgressDisplay {
    pub fn start(events: Option<EventFormat>, verbose: bool, dry_run: bool) -> Self {
        Self::with_view(ViewOptions {
            events,
            verbose,
            dry_run,
            brief: false,
        })
    }

    /// Like [`Self::start`], but a healthy run leaves no lines unless `verbose` or `dry_run` is true.
    pub fn start_brief(events: Option<EventFormat>, verbose: bool, dry_run: bool) -> Self {
        Self::with_view(ViewOptions {
            events,
            verbose,
            dry_run,
            brief: !verbose && !dry_run,
        })
    }

    fn with_view(view: ViewOptions) -> Self {
        let (sender, receiver) = unbounded_channel();
        let reporter = EventReporter::new(move |event| {
            // Ignore send errors, because a stopped display must not interrupt the run.
            let _ = sender.send(event);
        });
        Self {
            reporter: Some(reporter),
            task: tokio::spawn(show_events(receiver, view)),
        }
    }

    pub fn reporter(&self) -> EventReporter {
        self.reporter.clone().unwrap_or_default()
    }

    /// Displays the remaining events and waits for the display task to exit. Drop all other clones
    /// of the reporter first.
    pub async fn finish(mut self) {
        self.reporter = None;
        // The task fails only by panicking, and the panic has already been printed.
        let _ = self.task.await;
    }
}

async fn show_events(mut events: UnboundedReceiver<RunEvent>, view: ViewOptions) {
    let mut screen = ProgressScreen::new(view);
    let mut tick = tokio::time::interval(Duration::from_millis(250));
    loop {
        tokio::select! {
            event = events.recv() => match event {
                None => break,
                Some(event) => screen.show_event(&event),
            },
            _ = tick.tick() => {
                screen.show_long_wait();
                screen.redraw();
            }
        }
    }
    screen.clear();
}

/// The latest reason for which a step waits, which a brief display shows only after
/// [`WAIT_REASON_DELAY`].
struct HiddenWait {
    step: String,
    since: Instant,
    /// `None` after the reason has been shown.
    reason: Option<String>,
}

impl HiddenWait {
    /// Returns the line to show if the wait has become long, and the reason has not been shown yet.
    fn take_line(&mut self, now: Instant) -> Option<String> {
        if now.duration_since(self.since) < WAIT_REASON_DELAY {
            return None;
        }
        Some(format!("{}: {}", self.step, self.reason.take()?))
    }
}

struct ProgressScreen {
    view: ViewOptions,
    /// True if the status line is redrawn in place, which requires a terminal on stderr.
    live: bool,
    line: Option<(String, Instant)>,
    wait: Option<HiddenWait>,
}

impl ProgressScreen {
    fn new(view: ViewOptions) -> Self {
        let live = view.events.is_none() && super::is_live();
        Self {
            view,
            live,
            line: None,
            wait: None,
        }
    }

    fn show_event(&mut self, event: &RunEvent) {
        if self.view.events == Some(EventFormat::Json) {
            if let Ok(line) = serde_json::to_string(&event.for_output()) {
                super::print_progress(&line);
            }
            return;
        }

        match event {
            RunEvent::StepStarted { step, index, total } => {
                self.wait = None;
                self.show_activity(format!("[{index}/{total}] {step}"), false);
            }
            RunEvent::Waiting { step, message } if self.view.brief => self.hide_wait(step, message),
            RunEvent::Waiting { step, message } => {
                self.show_activity(format!("{step}: {message}"), true);
            }
            other => {
                for line in event_lines(other, self.view) {
                    self.clear();
                    anstream::eprintln!("{line}");
                }
                self.clear();
                self.line = None;
                if matches!(other, RunEvent::StepDone { .. }) {
                    self.wait = None;
                }
            }
        }
    }

    /// Stores the reason of a wait for [`Self::show_long_wait`]. A terminal shows only the step.
    fn hide_wait(&mut self, step: &str, reason: &str) {
        if let Some(wait) = &mut self.wait
            && wait.step == step
        {
            wait.reason = Some(reason.to_owned());
            return;
        }

        self.show_activity(format!("{step}: waiting"), false);
        self.wait = Some(HiddenWait {
            step: step.to_owned(),
            since: Instant::now(),
            reason: Some(reason.to_owned()),
        });
    }

    fn show_long_wait(&mut self) {
        if let Some(wait) = &mut self.wait
            && let Some(line) = wait.take_line(Instant::now())
        {
            self.show_activity(line, true);
        }
    }

    /// Shows the current activity in the status line of a terminal. Without a terminal, prints a
    /// line only if `waiting` is true.
    fn show_activity(&mut self, activity: String, waiting: bool) {
        if self.live {
            self.line = Some((activity, Instant::now()));
            self.redraw();
        } else if waiting {
            anstream::eprintln!("  {activity}");
        }
    }

    fn redraw(&mut self) {
        if let (true, Some((activity, since))) = (self.live, &self.line) {
            let width =
                tcgetwinsize(std::io::stderr()).map_or(80, |s| usize::from(s.ws_col).max(20));
            let text = format!("{activity} ({} s)", since.elapsed().as_secs());
            let text: String = text
                .chars()
                .filter(|c| !c.is_control())
                .take(width - 1)
                .collect();
            eprint!("\r\x1b[K{text}");
        }
    }

    fn clear(&self) {
        if self.live && self.line.is_some() {
            eprint!("\r\x1b[K");
        }
    }
}

fn event_lines(event: &RunEvent, view: ViewOptions) -> Vec<String> {
    let dim = anstyle::Style::new().dimmed();
    let bold = anstyle::Style::new().bold();
    match event {
        RunEvent::StepStarted { .. } | RunEvent::Waiting { .. } => Vec::new(),
        RunEvent::StepDone { outcome, .. } if view.brief && *outcome != StepOutcome::Failed => {
            Vec::new()
        }
        RunEvent::StepDone {
            step,
            outcome,
            changes,
            duration_ms,
        } => {
            let (word, style) = match outcome {
                StepOutcome::Unchanged => ("unchanged", dim),
                StepOutcome::Changed => ("changed", bold),
                StepOutcome::WouldChange => ("would change", bold),
                StepOutcome::Failed => ("failed", bold),
            };
            let mut lines = vec![format!(
                "{style}{word:<12}{style:#} {step} {dim}({duration_ms} ms){dim:#}"
            )];

            if view.dry_run || view.verbose {
                for StateChange {
                    description, diff, ..
                } in changes
                {
                    lines.push(format!("  {description}"));
                    lines.extend(
                        diff.iter()
                            .flat_map(|d| d.lines())
                            .map(|l| format!("    {l}")),
                    );
                }
            }
            lines
        }
        RunEvent::Warning { message, hint } => {
            let yellow = anstyle::Style::new().fg_color(Some(anstyle::AnsiColor::Yellow.into()));
            let mut lines = vec![format!("{yellow}warning:{yellow:#} {message}")];
            lines.extend(hint.iter().map(|h| format!("  hint: {h}")));
            lines
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brief_display_prints_only_the_failed_steps() {
        let view = ViewOptions {
            events: None,
            verbose: false,
            dry_run: false,
            brief: true,
        };
        let lines = |outcome| {
            let event = RunEvent::StepDone {
                step: "k3s".into(),
                outcome,
                changes: Vec::new(),
                duration_ms: 3,
            };
            event_lines(&event, view).len()
        };
        let outcomes = [
            StepOutcome::Unchanged,
            StepOutcome::Changed,
            StepOutcome::Failed,
        ];
        assert_eq!(outcomes.map(lines), [0, 0, 1]);
    }

    #[test]
    fn the_reason_of_a_wait_appears_once_after_the_delay() {
        let since = Instant::now();
        let mut wait = HiddenWait {
            step: "node".into(),
            since,
            reason: Some("not Ready".into()),
        };
        assert_eq!(wait.take_line(since + WAIT_REASON_DELAY / 2), None);

        let late = since + WAIT_REASON_DELAY;
        assert_eq!(wait.take_line(late).unwrap(), "node: not Ready");
        assert_eq!(wait.take_line(late), None);
    }

    #[test]
    fn event_lines_are_readable_without_color() {
        let view = ViewOptions {
            events: None,
            verbose: false,
            dry_run: true,
            brief: false,
        };
        let change = StateChange::new("write /etc/x").with_diff(Some("+a\n".into()));
        let event = RunEvent::StepDone {
            step: "file /etc/x".into(),
            outcome: StepOutcome::WouldChange,
            changes: vec![change],
            duration_ms: 3,
        };
        let text: Vec<_> = event_lines(&event, view)
            .iter()
            .map(|l| anstream::adapter::strip_str(l).to_string())
            .collect();
        insta::assert_snapshot!(text.join("\n"), @r"
        would change file /etc/x (3 ms)
          write /etc/x
            +a
        ");
    }
}
