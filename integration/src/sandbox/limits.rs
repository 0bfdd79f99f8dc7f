//! Per-user kernel limits, which all lab hosts share because the hosts run as root.

use std::fs;

use anyhow::{Context as _, Result};

/// The minimum values of the inotify limits. Every systemd, kubelet and keepalived process uses
/// inotify instances. With the kernel's default of 128 per user, the kubelet on the fourth host
/// exits with `inotify_init: too many open files`.
const LIMITS: [(&str, u64); 2] = [
    ("/proc/sys/fs/inotify/max_user_instances", 8192),
    ("/proc/sys/fs/inotify/max_user_watches", 1 << 20),
];

/// Raises the kernel limits that are too low for a lab. Never lowers a limit.
pub(crate) fn raise() -> Result<()> {
    for (path, minimum) in LIMITS {
        let current: u64 = fs::read_to_string(path)?
            .trim()
            .parse()
            .with_context(|| format!("{path} does not contain a number"))?;
        if current < minimum {
            fs::write(path, minimum.to_string()).with_context(|| format!("cannot raise {path}"))?;
        }
    }
    Ok(())
}
