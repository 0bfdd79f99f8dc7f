//! Estimates the clock offset of a remote host from a request and its response. This module
//! performs no I/O.

/// The offset of a remote clock from the local clock, in the unit of the clock readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    /// The amount by which the remote clock is ahead of the local clock, in the unit of the clock
    /// readings. Negative if the remote clock is behind.
    pub ahead: i64,
    /// The maximum error of the clock offset, which is half of the round-trip time.
    pub error: i64,
}

/// The bound for the absolute value of a clock offset or of a time that was converted to the local
/// clock. A remote host can report any number, and sums of several values must not overflow.
const MAX_MAGNITUDE: i64 = i64::MAX / 1024;

impl ClockOffset {
    /// Estimates the clock offset of a remote host as NTP does (RFC 5905, section 8). `sent` and
    /// `received` are the local times of the request and the response. `remote` is the time that
    /// the remote clock showed in between.
    pub fn from_reading(sent: i64, remote: i64, received: i64) -> Self {
        Self {
            ahead: remote
                .saturating_sub(i64::midpoint(sent, received))
                .clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE),
            error: (received - sent + 1) / 2,
        }
    }

    pub fn to_local(self, remote: i64) -> i64 {
        remote
            .saturating_sub(self.ahead)
            .clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn clamps_extreme_clock_readings() {
        for (reading, time) in [(i64::MIN, i64::MAX), (i64::MAX, i64::MIN)] {
            let clock = ClockOffset::from_reading(7, reading, 9);
            assert_eq!(clock.ahead, reading.clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE));
            assert_eq!(
                clock.to_local(time),
                time.clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE)
            );
        }
    }

    proptest! {
        /// The true time is within the error bound for any request and response latency.
        #[test]
        fn the_offset_is_accurate_within_its_error_bound(ahead in -1_000_000_i64..1_000_000, outbound in 0_i64..50_000, inbound in 0_i64..50_000) {
            let clock = ClockOffset::from_reading(7_000_000, 7_000_000 + outbound + ahead, 7_000_000 + outbound + inbound);
            prop_assert!((clock.to_local(9_000_000 + ahead) - 9_000_000).abs() <= clock.error);
        }
    }
}
