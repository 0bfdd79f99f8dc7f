//! How much memory processes have, seen from the machine's side: looking from within would cost the
//! time that is measured.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::report::mebibytes;

const TICK: Duration = Duration::from_millis(50);

/// The most that was seen, KiB.
#[derive(Debug, Clone, Copy, Default)]
pub struct Peak {
    /// Resident in one process, as the kernel kept count.
    pub largest: u64,
    /// In all together at a time, what they share counted once.
    pub together: u64,
}

/// The resident memory of a process, in KiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resident {
    total: u32,
    anonymous: u32,
    /// Pages of mapped files, such as the binary.
    file: u32,
}

impl Resident {
    /// Parses the content of `/proc/PID/status`.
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

    /// Returns the total in MiB.
    pub fn mebibytes(self) -> f64 {
        f64::from(self.total) / 1024.0
    }
}

impl fmt::Display for Resident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [total, anonymous, file] =
            [self.total, self.anonymous, self.file].map(|size| mebibytes(size.into()));
        write!(f, "{total} ({anonymous} anonymous, {file} file-backed)")
    }
}

/// Looks at the processes of a network (`net:[…]`), or at those of one name there, until it is
/// over.
pub fn peak(network: &Path, name: Option<&str>, over: &AtomicBool) -> Peak {
    let mut peak = Peak::default();
    while !over.load(Ordering::Relaxed) {
        let processes = processes(network, name);
        let largest = processes
            .iter()
            .filter_map(|process| kilobytes(process, "status", "VmHWM:"))
            .max();
        peak.largest = peak.largest.max(largest.unwrap_or(0));
        let together = processes
            .iter()
            .filter_map(|process| kilobytes(process, "smaps_rollup", "Pss:"))
            .sum();
        peak.together = peak.together.max(together);
        std::thread::sleep(TICK);
    }
    peak
}

/// The network of a process, to be compared with others.
pub fn network(process: &Path) -> Option<PathBuf> {
    std::fs::read_link(process.join("ns/net")).ok()
}

fn processes(wanted: &Path, name: Option<&str>) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let named = |process: &PathBuf| {
        name.is_none_or(|name| {
            std::fs::read_to_string(process.join("comm")).is_ok_and(|comm| comm.trim_end() == name)
        })
    };
    let inside = |process: &PathBuf| network(process).is_some_and(|network| network == wanted);
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(named)
        .filter(inside)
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
    fn the_peak_is_found_in_a_status() {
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
