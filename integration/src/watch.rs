//! Tracks which hosts hold the VIP. A thread in each host's network namespace tries to bind a
//! socket to the VIP, which succeeds only if the host holds the VIP.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::Host;
use crate::clock::now;
use crate::outage::Change;
use crate::sandbox::net;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval for checking whether a host has a new network namespace, which happens on each
/// boot.
const NAMESPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A background monitor that checks every 5 ms which hosts hold the VIP. Dropping the value stops
/// the monitor.
#[derive(Debug)]
pub struct Watch {
    stopped: Arc<AtomicBool>,
    changes: Arc<Mutex<Vec<Change>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Watch {
    pub fn start(hosts: &[Host], vip: IpAddr) -> Self {
        let (stopped, changes) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(Mutex::new(Vec::new())),
        );
        let spawn_watcher = |host: &Host| {
            let (host, stopped, changes) = (host.clone(), stopped.clone(), changes.clone());
            std::thread::spawn(move || watch(&host, vip, &stopped, &changes))
        };
        let threads = hosts.iter().map(spawn_watcher).collect();
        Self {
            stopped,
            changes,
            threads,
        }
    }

    /// Returns all VIP changes that were observed so far.
    pub fn changes(&self) -> Vec<Change> {
        self.changes
            .lock()
            .map_or_default(|changes| changes.clone())
    }

    /// Returns the names of the hosts that currently hold the VIP.
    pub fn holders(&self) -> Vec<String> {
        let mut holders = Vec::new();
        for change in self.changes() {
            holders.retain(|host| *host != change.host);
            if change.holds {
                holders.push(change.host);
            }
        }
        holders
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn watch(host: &Host, vip: IpAddr, stopped: &AtomicBool, changes: &Mutex<Vec<Change>>) {
    let (mut entered, mut checked_at, mut held) = (None, Duration::ZERO, false);
    while !stopped.load(Ordering::Relaxed) {
        let at = now();
        if at.saturating_sub(checked_at) > NAMESPACE_CHECK_INTERVAL {
            checked_at = at;
            // While a host is down, the thread stays in the last network namespace. The lab deletes
            // the interface in that namespace, which also removes the VIP.
            if let Some(leader) = host.leader().filter(|leader| entered != Some(*leader))
                && net::enter(Path::new(&format!("/proc/{leader}/ns/net"))).is_ok()
            {
                entered = Some(leader);
            }
        }
        let holds = entered.is_some() && UdpSocket::bind((vip, 0)).is_ok();
        if holds != held
            && let Ok(mut changes) = changes.lock()
        {
            held = holds;
            changes.push(Change {
                host: host.name().to_owned(),
                at,
                holds,
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
