//! Maintenance windows and their opening times. This module does no I/O.

use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{CronSchedule, TimeZoneName, WindowDuration};

/// A recurring period in which updates may start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MaintenanceWindow {
    /// Start of the window in cron format: minute, hour, day of month, month, day of week. For
    /// example, `0 1 * * 1-5` is 01:00 from Monday to Friday.
    pub schedule: CronSchedule,
    /// Length of the window in hours and minutes, e.g. `1h30m`, `45m` or `2h`. The maximum is
    /// `168h`.
    pub duration: WindowDuration,
    /// IANA time zone of the schedule, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<TimeZoneName>,
}

/// A single occurrence of a maintenance window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct WindowOpening {
    /// Time when this occurrence of the maintenance window opens.
    pub from: Timestamp,
    /// Time when this occurrence of the maintenance window closes. The occurrence allows no update
    /// to start at or after this time.
    pub until: Timestamp,
}

impl MaintenanceWindow {
    /// Returns the time zone of the schedule. Defaults to UTC.
    pub fn zone(&self) -> TimeZoneName {
        self.time_zone.clone().unwrap_or_default()
    }

    /// Returns the closing time if the window is open at `now`, and `None` otherwise. The window
    /// duration is elapsed time, so clock changes do not affect the duration.
    ///
    /// # Examples
    /// ```
    /// use jiff::Timestamp;
    /// use updates::MaintenanceWindow;
    ///
    /// let window = MaintenanceWindow {
    ///     schedule: "0 1 * * *".parse()?,
    ///     duration: "2h".parse()?,
    ///     time_zone: Some("Europe/Berlin".parse()?),
    /// };
    ///
    /// // In January, the window is open from 00:00 to 02:00 UTC.
    /// let end: Timestamp = "2026-01-15T02:00:00Z".parse()?;
    /// assert_eq!(window.open_at("2026-01-15T00:30:00Z".parse()?), Some(end));
    /// assert_eq!(window.open_at(end), None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_at(&self, now: Timestamp) -> Option<Timestamp> {
        let from = self.schedule.last_before(now, &self.zone())?;
        from.checked_add(self.duration.get())
            .ok()
            .filter(|until| *until > now)
    }

    /// Returns the next `n` occurrences of the window that start after `after`.
    pub fn openings(&self, after: Timestamp, n: usize) -> Vec<WindowOpening> {
        let zone = self.zone();
        std::iter::successors(self.opening_after(after, &zone), |last| {
            self.opening_after(last.from, &zone)
        })
        .take(n)
        .collect()
    }

    fn opening_after(&self, after: Timestamp, zone: &TimeZoneName) -> Option<WindowOpening> {
        let from = self.schedule.next(after, zone)?;
        Some(WindowOpening {
            from,
            until: from.checked_add(self.duration.get()).ok()?,
        })
    }
}

/// Combined state of all maintenance windows, which determines whether updates may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowGate {
    /// No windows are configured, so updates may start at any time.
    Always,
    /// A maintenance window is open, so updates may start at least until this time. Adjacent and
    /// overlapping windows are merged, up to 24 hours ahead.
    Open(Timestamp),
    /// All maintenance windows are closed. Contains the time when the next window opens, or `None`
    /// if no window opens again.
    Closed(Option<Timestamp>),
}

/// Returns the combined state of the maintenance windows at `now`.
pub fn window_gate(windows: &[MaintenanceWindow], now: Timestamp) -> WindowGate {
    if windows.is_empty() {
        return WindowGate::Always;
    }
    let Some(mut until) = open_until(windows, now) else {
        return WindowGate::Closed(
            windows
                .iter()
                .flat_map(|w| w.openings(now, 1))
                .map(|o| o.from)
                .min(),
        );
    };
    let horizon = now
        .saturating_add(SignedDuration::from_hours(24))
        .unwrap_or(Timestamp::MAX);
    while let Some(next) = open_until(windows, until).filter(|_| until < horizon) {
        until = next;
    }
    WindowGate::Open(until)
}

/// Returns the latest closing time of the windows that are open at `at`. Returns `None` if no
/// window is open.
fn open_until(windows: &[MaintenanceWindow], at: Timestamp) -> Option<Timestamp> {
    windows.iter().filter_map(|w| w.open_at(at)).max()
}

#[cfg(test)]
mod tests;
