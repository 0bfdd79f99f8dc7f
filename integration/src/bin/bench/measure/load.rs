//! Generates CPU load on the machine that runs the lab.

use std::num::NonZero;
use std::thread;
use std::time::Duration;

use integration::clock::now;

/// Returns the number of threads that saturate the machine, which is two per CPU core.
pub fn busy_threads() -> usize {
    2 * thread::available_parallelism().map_or(1, NonZero::get)
}

pub fn keep_busy(threads: usize, duration: Duration) {
    let end = now() + duration;
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(move || while std::hint::black_box(now()) < end {});
        }
        thread::sleep(duration);
    });
}
