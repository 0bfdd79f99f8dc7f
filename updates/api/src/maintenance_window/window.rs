//! Maintenance windows and their opening times. This module does no I/O.

use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Blackout, CronSchedule, TimeZoneName, WindowDuration};

/// A recurring period in which updates may start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MaintenanceWindow {
    /// Start of the window in cron format: minute, hour, day of month, month, day of week. For
    /// example, `0 1 * * 1-5` is 01:00 from Monday to Friday. `0 1 * * SUN#2` is 01:00 on the
    /// second Sunday of the month, and `SUN#L` is the last Sunday.
    pub schedule: CronSchedule,
    /// Length of the window, e.g. `1h30m`, `45m` or `2h`. The maximum is
    /// `168h`.
    pub duration: WindowDuration,
    /// IANA time zone of the schedule, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<TimeZoneName>,
}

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
    /// use updates_api::MaintenanceWindow;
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

    pub fn openings(&self, after: Timestamp, n: usize) -> Vec<WindowOpening> {
        let zone = self.zone();
        std::iter::successors(self.opening_after(after, &zone), |last| {
            self.opening_after(last.from, &zone)
        })
        .take(n)
        .collect()
    }

    /// Returns the occurrences of the window that start after `after`, without the parts that are
    /// within a blackout.
    pub fn openings_outside(
        &self,
        blackouts: &[Blackout],
        after: Timestamp,
    ) -> impl Iterator<Item = WindowOpening> {
        let next = move |after: Timestamp| {
            // A blackout that interrupts an occurrence starts another opening when it ends.
            let resumed = blackouts
                .iter()
                .map(|blackout| blackout.end)
                .filter(|end| *end > after && self.open_at(*end).is_some());
            let start = resumed
                .chain(self.schedule.next(after, &self.zone()))
                .min()?;
            let from = skip_blackouts(std::slice::from_ref(self), blackouts, start)?;
            let until = before_blackouts(blackouts, from, self.open_at(from)?);
            Some(WindowOpening { from, until })
        };
        std::iter::successors(next(after), move |last| next(last.from))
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
    /// No windows are configured and no blackout is in effect, so updates may start.
    Always,
    /// A maintenance window is open, so updates may start at least until this time. Adjacent and
    /// overlapping windows are merged, up to 24 hours ahead.
    Open(Timestamp),
    /// All maintenance windows are closed. Contains the time when the next window opens, or `None`
    /// if no window opens again.
    Closed(Option<Timestamp>),
}

/// Returns the combined state of the maintenance windows at `now`. A blackout closes all windows,
/// and also applies if there are no windows.
pub fn window_gate(
    windows: &[MaintenanceWindow],
    blackouts: &[Blackout],
    now: Timestamp,
) -> WindowGate {
    if blackouts.iter().any(|blackout| blackout.contains(now)) {
        return WindowGate::Closed(skip_blackouts(windows, blackouts, now));
    }

    match scheduled_gate(windows, now) {
        WindowGate::Always => WindowGate::Always,
        WindowGate::Open(until) => WindowGate::Open(before_blackouts(blackouts, now, until)),
        WindowGate::Closed(next) => {
            WindowGate::Closed(next.and_then(|next| skip_blackouts(windows, blackouts, next)))
        }
    }
}

/// Returns `at` if no blackout contains `at`. Otherwise, returns the next time outside all
/// blackouts at which a window is open.
fn skip_blackouts(
    windows: &[MaintenanceWindow],
    blackouts: &[Blackout],
    mut at: Timestamp,
) -> Option<Timestamp> {
    while let Some(blackout) = blackouts.iter().find(|blackout| blackout.contains(at)) {
        at = match scheduled_gate(windows, blackout.end) {
            WindowGate::Always | WindowGate::Open(_) => blackout.end,
            WindowGate::Closed(next) => next?,
        };
    }
    Some(at)
}

/// Returns `until`, or the start of the first blackout after `from` if that is earlier.
fn before_blackouts(blackouts: &[Blackout], from: Timestamp, until: Timestamp) -> Timestamp {
    blackouts
        .iter()
        .map(|blackout| blackout.start)
        .filter(|start| *start > from)
        .fold(until, Ord::min)
}

/// Returns the window that is open at `at`, or otherwise the first window. Output shows `at` in the
/// time zone of that window.
pub fn window_at(windows: &[MaintenanceWindow], at: Timestamp) -> Option<&MaintenanceWindow> {
    windows
        .iter()
        .find(|window| window.open_at(at).is_some())
        .or(windows.first())
}

/// Returns the combined state of the maintenance windows at `now`, regardless of blackouts.
fn scheduled_gate(windows: &[MaintenanceWindow], now: Timestamp) -> WindowGate {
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
    while until < horizon
        && let Some(next) = open_until(windows, until)
    {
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
