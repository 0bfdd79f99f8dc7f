//! The monotonic clock that the machine and all lab hosts share.

use std::time::Duration;

/// Returns the time of `CLOCK_MONOTONIC`, which systemd also uses for the timestamps of units.
pub fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(
        now.tv_sec.try_into().unwrap_or(0),
        now.tv_nsec.try_into().unwrap_or(0),
    )
}
