//! A console that records the output and answers all prompts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use cluster::console::{Changes, Console, HostProgress, ProgressOptions};
use remote::apply::HostActivity;
use remote::orchestrator::HostId;
use system::{BasicConsole, Error, Result, RunEvent};
use tokio_util::sync::CancellationToken;

use crate::World;
use crate::faults::is_tracing;

#[derive(Clone, Default)]
pub(crate) struct RecordingConsole {
    lines: Arc<Mutex<Vec<String>>>,
    declines: Arc<AtomicBool>,
    is_detached: Arc<AtomicBool>,
}

impl World {
    pub fn console(&self) -> Arc<dyn Console> {
        Arc::new(self.console.clone())
    }

    /// Returns the notices, warnings, prompts and reported changes of all runs.
    pub fn output(&self) -> String {
        self.console.lines.lock().unwrap().join("\n")
    }

    /// Answers all later prompts with no. The default answer is yes.
    pub fn decline_prompts(&self) {
        self.console.declines.store(true, Ordering::Relaxed);
    }

    /// Runs all later operations without a terminal.
    pub fn detach_terminal(&self) {
        self.console.is_detached.store(true, Ordering::Relaxed);
    }
}

impl BasicConsole for RecordingConsole {
    fn notice(&self, line: &str) {
        if is_tracing() {
            println!("      > {line}");
        }
        self.lines.lock().unwrap().push(line.to_owned());
    }

    fn warn(&self, message: &str) {
        self.notice(&format!("warning: {message}"));
    }

    fn error(&self, error: &Error) {
        self.notice(&format!("error: {}", error.chain_with_hint()));
    }

    fn stop_token(&self) -> Result<CancellationToken> {
        Ok(CancellationToken::new())
    }
}

impl Console for RecordingConsole {
    fn host_progress(&self, names: Vec<String>, _: ProgressOptions) -> Box<dyn HostProgress> {
        Box::new(Progress {
            console: self.clone(),
            names,
            changes: BTreeMap::new(),
        })
    }

    fn require_interactive(&self) -> Result<()> {
        if self.is_detached.load(Ordering::Relaxed) {
            return Err(Error::invalid("stdin is not a terminal"));
        }
        Ok(())
    }

    fn confirm(&self, _target: &str, question: &str) -> Result<bool> {
        self.notice(question);
        Ok(!self.declines.load(Ordering::Relaxed))
    }

    fn require_confirmation(&self, target: &str, question: &str) -> Result<()> {
        self.require_interactive()?;
        if self.confirm(target, question)? {
            Ok(())
        } else {
            Err(Error::refused("not confirmed"))
        }
    }
}

struct Progress {
    console: RecordingConsole,
    names: Vec<String>,
    changes: BTreeMap<HostId, Changes>,
}

impl HostProgress for Progress {
    fn handle_activity(&mut self, host: HostId, activity: &HostActivity<'_>) {
        let name = &self.names[host];
        let HostActivity::Event(event) = activity else {
            return;
        };

        match event {
            RunEvent::StepDone { step, changes, .. } if !changes.is_empty() => {
                for change in changes {
                    self.console
                        .notice(&format!("{name}: {step}: {}", change.description));
                }
                self.changes
                    .entry(host)
                    .or_default()
                    .push((step.clone(), changes.clone()));
            }
            RunEvent::Waiting { step, message } => {
                self.console.notice(&format!("{name}: {step}: {message}"));
            }
            RunEvent::Warning { message, hint } => {
                self.console.warn(&format!("{name}: {message}"));
                if let Some(hint) = hint {
                    self.console.notice(&format!("hint: {hint}"));
                }
            }
            _ => {}
        }
    }

    fn handle_activity_by_name(&mut self, name: &str, activity: &HostActivity<'_>) {
        if let Some(host) = self.names.iter().position(|known| known == name) {
            self.handle_activity(host, activity);
        }
    }

    fn changes(&self) -> &BTreeMap<HostId, Changes> {
        &self.changes
    }

    fn add_host(&mut self, name: &str) {
        self.names.push(name.to_owned());
    }

    fn print_warnings(&mut self) {}

    fn finish(&mut self) {}
}
