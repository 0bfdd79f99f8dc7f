//! Limits the write rate of the `UpdateManager`'s status. The status lists all nodes in one object,
//! and etcd keeps every revision of the object for minutes.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

/// The maximum average write rate for the `UpdateManager` status, in bytes per millisecond. The
/// status of 5,000 nodes is written at most every 6 s, and the status of ten nodes almost
/// immediately.
const BYTES_PER_MILLI: usize = 200;
/// The maximum size of the `UpdateManager` in bytes. The value is etcd's request limit
/// (`--max-request-bytes`) minus the names, timestamps and managed fields that the API server adds.
const MAX_OBJECT_BYTES: usize = 1536 * 1024 - 64 * 1024;

/// The throttle for writes of the `UpdateManager` status, which stores the earliest time of the
/// next write.
#[derive(Debug, Default)]
pub(super) struct StatusThrottle(Option<Instant>);

impl StatusThrottle {
    /// Records a status write of the given size in bytes, and delays the next write in proportion
    /// to the size.
    pub(super) fn record_write(&mut self, bytes: usize, now: Instant) {
        let delay =
            Duration::from_millis(u64::try_from(bytes / BYTES_PER_MILLI).unwrap_or(u64::MAX));
        self.0 = now.checked_add(delay);
    }

    /// Returns the time until the throttle allows the next status write, or zero if a write is
    /// allowed now.
    pub(super) fn remaining_delay(&self, now: Instant) -> Duration {
        self.0.map_or(Duration::ZERO, |allowed_at| {
            allowed_at.saturating_duration_since(now)
        })
    }
}

/// Returns the size of a value as JSON, in bytes.
pub(super) fn json_size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Returns the number of leading `items` that fit into an object whose spec has `spec_bytes` bytes.
/// The spec counts three times, because kubectl keeps a copy in an annotation and the API server
/// lists each list item in `managedFields`.
pub(super) fn fitting_count<T: Serialize>(items: &[T], spec_bytes: usize) -> usize {
    let room = MAX_OBJECT_BYTES.saturating_sub(spec_bytes.saturating_mul(3));

    let mut used = 0;
    for (index, item) in items.iter().enumerate() {
        used += json_size(item) + ",".len();
        if used > room {
            return index;
        }
    }
    items.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_writes_cause_longer_delays() {
        let (mut throttle, now) = (StatusThrottle::default(), Instant::now());
        assert!(throttle.remaining_delay(now).is_zero());
        throttle.record_write(2_000, now);
        assert_eq!(throttle.remaining_delay(now), Duration::from_millis(10));
        throttle.record_write(1_200_000, now);
        assert_eq!(throttle.remaining_delay(now), Duration::from_secs(6));
        assert!(
            throttle
                .remaining_delay(now + Duration::from_secs(6))
                .is_zero()
        );
    }

    #[test]
    fn counts_only_the_items_that_fit() {
        let items = vec!["x".repeat(97); 20_000];
        assert_eq!(fitting_count(&items, 0), MAX_OBJECT_BYTES / 100);
        assert_eq!(
            fitting_count(&items, 100_000),
            (MAX_OBJECT_BYTES - 300_000) / 100
        );
        assert_eq!(
            (
                fitting_count(&items, MAX_OBJECT_BYTES),
                fitting_count(&items[..7], 0)
            ),
            (0, 7)
        );
    }
}
