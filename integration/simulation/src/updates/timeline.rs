//! The record of what a user could have seen.

use std::fmt::{self, Write as _};

use jiff::Timestamp;

use crate::faults::is_tracing;
use crate::{HostId, NAMES};

/// The lines of a run, oldest first.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    text: String,
    /// The host whose phases the last line lists.
    phases_of: Option<HostId>,
    /// The time of the last change of a host, a pod or an update.
    pub last_change: Timestamp,
}

impl Timeline {
    /// Adds a line that is not a change, such as a notification.
    pub fn note(&mut self, now: Timestamp, subject: &str, text: impl fmt::Display) {
        let line = format!("{}  {subject:2}  {text}\n", now.strftime("%a %d %b %H:%M"));
        if is_tracing() {
            print!("{line}");
        }

        self.text.push_str(&line);
        self.phases_of = None;
    }

    pub fn change(&mut self, now: Timestamp, host: HostId, text: impl fmt::Display) {
        self.note(now, NAMES[host], text);
        self.last_change = now;
    }

    /// Adds a phase. Consecutive phases of a host share a line.
    pub fn phase(&mut self, now: Timestamp, host: HostId, phase: &str) {
        if self.phases_of == Some(host) && now < self.last_change + super::calendar::MINUTE {
            self.text.pop();
            writeln!(self.text, " > {phase}").unwrap();
        } else {
            self.change(now, host, format_args!("> {phase}"));
        }
        (self.phases_of, self.last_change) = (Some(host), now);
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}
