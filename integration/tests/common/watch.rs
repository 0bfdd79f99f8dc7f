//! Observes the lab from a background thread while an operation runs.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};

/// Runs `work`, and calls `check` repeatedly in another thread until `work` returns. Sleeps for
/// `interval` between two checks.
fn poll_during<T>(
    interval: Duration,
    mut check: impl FnMut() -> Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|s| {
        let watcher = s.spawn(|| -> Result<()> {
            while !stop.load(Ordering::Relaxed) {
                check()?;
                std::thread::sleep(interval);
            }
            Ok(())
        });
        let result = work();
        stop.store(true, Ordering::Relaxed);
        watcher
            .join()
            .map_err(|_| anyhow!("the watcher panicked"))??;
        result
    })
}

/// Runs `work`, and returns the result together with the command lines of all processes that were
/// observed in the meantime. The machine's `/proc` includes the processes of all lab hosts.
pub fn arguments<T>(work: impl FnOnce() -> Result<T>) -> Result<(T, BTreeSet<String>)> {
    let mut seen = BTreeSet::new();
    let check = || {
        for entry in std::fs::read_dir("/proc")? {
            let name = entry?.file_name();
            if name.to_string_lossy().bytes().all(|b| b.is_ascii_digit())
                && let Ok(arguments) =
                    std::fs::read(std::path::Path::new("/proc").join(name).join("cmdline"))
            {
                seen.insert(String::from_utf8_lossy(&arguments).replace('\0', " "));
            }
        }
        Ok(())
    };
    let result = poll_during(Duration::from_millis(1), check, work)?;
    Ok((result, seen))
}
