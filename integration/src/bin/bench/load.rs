//! Load on the machine's processors.

use std::num::NonZero;
use std::thread;
use std::time::Duration;

use integration::clock::now;

/// Number of threads that make a busy machine: two for each core.
pub fn busy_threads() -> usize {
    2 * thread::available_parallelism().map_or(1, NonZero::get)
}

/// Lets so many threads spin, and returns after `time`.
pub fn keep_busy(threads: usize, time: Duration) {
    let end = now() + time;
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(move || while std::hint::black_box(now()) < end {});
        }
        thread::sleep(time);
    });
}
