//! Fuzzes the parsers for package manager output. A fake host returns a part of the input for each
//! command.
#![no_main]

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use async_trait::async_trait;
use integration_fuzz::{round_trip, split_input};
use libfuzzer_sys::{Corpus, fuzz_target};
use serde_json::json;
use system::{CommandOutput, Commands, Machine};
use updates_api::{BannedPackages, FoundUpdate, PackageId};
use updates_packages::{
    PackageManager, ReadyKernel, ReplacedFiles, needs_reboot, rollback, supported_managers,
    updates_not_running,
};

fuzz_target!(|data: &[u8]| -> Corpus {
    let Some((parser, text)) = split_input(data) else {
        return Corpus::Reject;
    };
    let managers = supported_managers();
    let Some(manager) = managers.get(usize::from(parser.wrapping_sub(b'a'))) else {
        return Corpus::Reject;
    };
    // The fake host never blocks, so a single poll completes the future.
    let done =
        pin!(run_all_operations(&**manager, text)).poll(&mut Context::from_waker(Waker::noop()));
    assert!(done.is_ready());
    Corpus::Keep
});

/// The root directory of the fake host, which initially has only an empty package cache.
static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
    let root = tempfile::tempdir().expect("cannot create a directory for the host's files");
    std::fs::create_dir_all(root.path().join("var/cache")).expect("cannot create the cache");
    root.keep()
});

/// The remaining command outputs in reverse order. The last output repeats indefinitely.
struct Responses(Mutex<Vec<CommandOutput>>);

#[async_trait]
impl Commands for Responses {
    async fn run(&self, _: &str, _: &[&OsStr], _: Duration) -> system::Result<CommandOutput> {
        let mut remaining = self.0.lock().expect("no panic");
        Ok(match remaining.as_slice() {
            [last] => last.clone(),
            _ => remaining.pop().expect("a response"),
        })
    }

    fn which(&self, _: &OsStr) -> Option<PathBuf> {
        None
    }
}

/// Returns a fake host whose command outputs are the NUL-separated parts of `text`. In each part,
/// the byte 1 separates stdout from stderr. A first byte from 2 to 9 selects an exit code from
/// `CODES`. Otherwise, the exit code is 0.
fn host(text: &str) -> Machine {
    const CODES: [Option<i32>; 8] = [
        Some(1),
        Some(4),
        Some(77),
        Some(100),
        Some(102),
        Some(103),
        Some(106),
        None,
    ];
    let response = |part: &str| {
        let code = part
            .bytes()
            .next()
            .and_then(|b| b.checked_sub(2))
            .and_then(|n| CODES.get(usize::from(n)));
        let output = if code.is_some() { &part[1..] } else { part };
        let (stdout, stderr) = output.split_once('\u{1}').unwrap_or((output, ""));
        CommandOutput {
            code: code.copied().unwrap_or(Some(0)),
            stdout: stdout.into(),
            stderr: stderr.into(),
        }
    };
    let responses = text.rsplit('\0').map(response).collect();
    Machine::at(&*ROOT).with_commands(Arc::new(Responses(Mutex::new(responses))))
}

/// Looks up the builds that contain a fix, and the builds that a service does not run yet.
async fn look_up_builds(manager: &dyn PackageManager, text: &str) {
    let build = |name: &str| name.parse::<PackageId>().expect("a package");
    let listed = [FoundUpdate {
        installed: Some(build("lab-good=1-1")),
        ..FoundUpdate::from(build("lab-good=2-1"))
    }];
    let request = json!({ "at": "2026-12-01T10:00:00Z", "cves": ["CVE-2026-0001"] });
    let request = serde_json::from_value(request).expect("a request");
    let _ = manager.look_up_fixes(&host(text), &request, &listed).await;

    let service = "cron.service".parse().expect("a service");
    let replaced = ReplacedFiles::from([(service, BTreeSet::from(["/usr/sbin/cron".to_owned()]))]);
    let _ = updates_not_running(&host(text), manager, &replaced).await;
}

async fn run_all_operations(manager: &dyn PackageManager, text: &str) {
    look_up_builds(manager, text).await;
    let _ = manager.updater_policy(&host(text)).await;
    let _ = needs_reboot(&host(text), Some(manager), None).await;
    let _ = manager.unclean_packages(&host(text)).await;
    let _ = manager.successors(&host(text)).await;
    let _ = manager.recover(&host(text), None).await;
    let _ = ReadyKernel.available(&host(text)).await;
    for package in manager.installed(&host(text)).await.unwrap_or_default() {
        round_trip::<PackageId>(&package.to_string());
    }
    let mut desired: BTreeSet<PackageId> = ["lab-good-2-1.noarch", "lab-good=2-1"]
        .iter()
        .filter_map(|name| name.parse().ok())
        .collect();
    if let Ok(found) = manager
        .available(&host(text), &Default::default(), &[])
        .await
    {
        rollback::forecast(&host(text), manager, &found).await;
        desired.extend(found.upgrades.into_iter().take(6).map(|u| u.package));
    }
    let _ = manager.omitted_upgrades(&host(text), &desired).await;
    let banned = desired.last().cloned();
    let bans: BannedPackages<'_> = banned.iter().collect();
    let Ok(resolved) = manager.resolve(&host(text), &desired, &bans).await else {
        return;
    };
    let installed: BTreeSet<_> = resolved.transaction.packages().collect();
    assert!(!installed.iter().any(|package| bans.includes(package)));
    for package in &desired {
        let excluded = resolved.excluded.iter().any(|e| e.package == *package);
        assert!(installed.contains(package) != excluded, "{package}");
    }
    let _ = manager
        .check_download_space(&host(text), &resolved.transaction)
        .await;
    let _ = manager
        .download(&host(text), &resolved.transaction, &[])
        .await;
    let _ = manager.install(&host(text), &resolved.transaction).await;
}
