//! Measures the memory of processes from outside the lab hosts, because sampling inside a host
//! would distort the time measurements.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::report::mebibytes;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The highest sampled memory use of a group of processes, in KiB.
#[derive(Debug, Clone, Copy, Default)]
pub struct Peak {
    /// The highest peak resident memory of a single process (`VmHWM`), in KiB.
    pub largest: u64,
    /// The highest sum of the proportional set sizes (`Pss`) of all sampled processes, in KiB. The
    /// sum counts shared pages once.
    pub combined: u64,
}

/// The resident memory of a process, in KiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resident {
    total: u32,
    anonymous: u32,
    /// The resident memory of mapped files, such as the binary (`RssFile`), in KiB.
    file: u32,
}

impl Resident {
    /// Parses the resident memory from the content of `/proc/PID/status`.
    pub fn parse(status: &str) -> Result<Self> {
        let field = |name: &str| {
            value(status, name)
                .and_then(|size| u32::try_from(size).ok())
                .with_context(|| format!("the process status has no valid line {name:?}"))
        };
        Ok(Self {
            total: field("VmRSS:")?,
            anonymous: field("RssAnon:")?,
            file: field("RssFile:")?,
        })
    }
}

impl fmt::Display for Resident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [total, anonymous, file] =
            [self.total, self.anonymous, self.file].map(|size| mebibytes(size.into()));
        write!(f, "{total} ({anonymous} anonymous, {file} file-backed)")
    }
}

/// Samples the processes in the network namespace `network` (`net:[…]`) until `stop` is set, and
/// returns the peak memory.
pub fn peak(network: &Path, stop: &AtomicBool) -> Peak {
    let mut peak = Peak::default();
    while !stop.load(Ordering::Relaxed) {
        let processes = processes(network);
        let largest = processes
            .iter()
            .filter_map(|process| kilobytes(process, "status", "VmHWM:"))
            .max();
        peak.largest = peak.largest.max(largest.unwrap_or(0));
        let combined = processes
            .iter()
            .filter_map(|process| kilobytes(process, "smaps_rollup", "Pss:"))
            .sum();
        peak.combined = peak.combined.max(combined);
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    peak
}

/// Returns the identifier of the network namespace of `process`, which is a `/proc/PID` directory.
pub fn network(process: &Path) -> Option<PathBuf> {
    std::fs::read_link(process.join("ns/net")).ok()
}

fn processes(namespace: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let in_namespace =
        |process: &PathBuf| network(process).is_some_and(|network| network == namespace);
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(in_namespace)
        .collect()
}

fn kilobytes(process: &Path, file: &str, line: &str) -> Option<u64> {
    value(&std::fs::read_to_string(process.join(file)).ok()?, line)
}

fn value(text: &str, line: &str) -> Option<u64> {
    text.lines()
        .find_map(|l| l.strip_prefix(line))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_requires_all_three_fields() {
        let status = "VmRSS:\t 3072 kB\nRssAnon:\t 1024 kB\nRssFile:\t 2048 kB\n";
        let expected = Resident {
            total: 3072,
            anonymous: 1024,
            file: 2048,
        };
        assert_eq!(Resident::parse(status).unwrap(), expected);
        assert!(Resident::parse("VmRSS:\t 3072 kB\n").is_err());
    }

    #[test]
    fn parses_the_peak_memory_from_a_process_status() {
        assert_eq!(
            value(
                "Name:\tsmartup\nVmPeak:\t  99 kB\nVmHWM:\t    4096 kB\nVmRSS:\t 10 kB\n",
                "VmHWM:"
            ),
            Some(4096)
        );
        assert_eq!(value("Name:\tkthreadd\n", "VmHWM:"), None);
    }
}
