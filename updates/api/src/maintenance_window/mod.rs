//! Maintenance windows, with their schedules, durations and time zones.

pub(crate) mod blackout;
mod cron_spelling;
pub(crate) mod schedule;
pub(crate) mod stored_form;
pub mod suspension;
pub(crate) mod time_zone;
pub(crate) mod window;
pub(crate) mod window_duration;
