//! Whatever package managers print: a host answers each command with a part of the input.
#![no_main]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::LazyLock;
use std::task::{Context, Waker};

use engine::CommandOutput;
use fuzz::{round_trip, split_input};
use libfuzzer_sys::{Corpus, fuzz_target};
use packages::{HostAccess, ImageUpdater, PackageManager, ReadyKernel, needs_reboot};
use updates::{BannedPackages, PackageName};

fuzz_target!(|data: &[u8]| -> Corpus {
    let Some((parser, text)) = split_input(data) else {
        return Corpus::Reject;
    };
    let manager = match parser {
        b'a' => PackageManager::Apt,
        b'b' => PackageManager::Dnf4,
        b'c' => PackageManager::Dnf5,
        b'd' => PackageManager::Yum,
        b'e' => PackageManager::Zypper,
        b'f' => PackageManager::Pacman,
        b'g' => PackageManager::TransactionalUpdate,
        b'h' => PackageManager::Image(ImageUpdater::RpmOstree),
        b'i' => PackageManager::Image(ImageUpdater::Bootc),
        _ => return Corpus::Reject,
    };
    // nothing in it waits for anything
    let done = pin!(ask_all(manager, text)).poll(&mut Context::from_waker(Waker::noop()));
    assert!(done.is_ready());
    Corpus::Keep
});

/// Root of the host: nothing but what is written there.
static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
    tempfile::tempdir()
        .expect("cannot create a directory for the host's files")
        .keep()
});

/// A host whose answers stand between zero bytes; in each, what follows a byte of 1 is standard
/// error. An answer that begins with a byte of 2 to 9 ends with one of `CODES`, any other with 0.
fn host(text: &str) -> HostAccess {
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
    let answer = |part: &str| {
        let code = part.bytes().next().and_then(|b| b.checked_sub(2));
        let code = code.and_then(|n| CODES.get(usize::from(n)));
        let said = if code.is_some() { &part[1..] } else { part };
        let (stdout, stderr) = said.split_once('\u{1}').unwrap_or((said, ""));
        CommandOutput {
            code: code.copied().unwrap_or(Some(0)),
            stdout: stdout.into(),
            stderr: stderr.into(),
        }
    };
    HostAccess::answering(&*ROOT, text.split('\0').map(answer).collect())
}

async fn ask_all(manager: PackageManager, text: &str) {
    let _ = needs_reboot(&host(text), Some(manager), None).await;
    let _ = manager.unclean_packages(&host(text)).await;
    let _ = manager.successors(&host(text)).await;
    let _ = manager.recover(&host(text), None).await;
    let _ = ReadyKernel.available(&host(text)).await;
    for package in manager.installed(&host(text)).await.unwrap_or_default() {
        round_trip::<PackageName>(&package.to_string());
    }
    let mut wanted: BTreeSet<PackageName> = ["lab-good-2-1.noarch", "lab-good=2-1"]
        .iter()
        .filter_map(|name| name.parse().ok())
        .collect();
    if let Ok(found) = manager.available(&host(text)).await {
        wanted.extend(found.upgrades.into_iter().take(6).map(|u| u.package));
    }
    let _ = manager.left_behind(&host(text), &wanted).await;
    let banned = wanted.last().cloned();
    let bans: BannedPackages<'_> = banned.iter().collect();
    let Ok(resolved) = manager.resolve(&host(text), &wanted, &bans).await else {
        return;
    };
    let installed: BTreeSet<_> = resolved.transaction.packages().collect();
    assert!(!installed.iter().any(|package| bans.includes(package)));
    for package in &wanted {
        let excluded = resolved.excluded.iter().any(|e| e.package == *package);
        assert!(installed.contains(package) != excluded, "{package}");
    }
    let _ = manager
        .check_download_space(&host(text), &resolved.transaction)
        .await;
    let _ = manager.download(&host(text), &resolved.transaction).await;
    let _ = manager.install(&host(text), &resolved.transaction).await;
}
