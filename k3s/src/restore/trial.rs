//! A snapshot tried: restored into an etcd of its own, which nobody else reaches.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use cluster::JoinToken;
use engine::{Context as _, Error, Host, Result, remove_tree, run_command, write_atomically};

use crate::{EnvFile, SnapshotFile, host_binary};

/// Time limit: as long as a big database on a slow disk takes.
const LIMIT: Duration = Duration::from_secs(900);
/// Name of the unit, so that a second trial does not begin beside a first.
const UNIT: &str = "smartup-snapshot-trial.service";
/// Room that etcd's log takes beside the database, in bytes: two files of 64 MB (its wal.go).
const LOG: u64 = 128 << 20;

/// Restores a snapshot with its token as a disaster would have it done, by k3s itself, in a folder
/// and a network of its own, and removes that again. So it proves that etcd can read the data, and
/// that the token opens the cluster's keys in it. Takes some seconds.
///
/// # Errors
/// Invalid when the file is no whole snapshot; refused when the disk has no room for it; failed, in
/// k3s's own words, when it cannot be restored.
pub async fn try_snapshot(snapshot: &Path, token: &JoinToken) -> Result<()> {
    let file = SnapshotFile::read(snapshot)?;
    let folder = Path::new(Host::STATE).join("snapshot-trial");
    // one that was cut off
    remove_tree(&folder)?;
    refuse_without_room(snapshot)?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)
        .context(format!("cannot make {}", folder.display()))?;
    let tried = restore_into(&folder, snapshot, token, file.encrypted_secrets).await;
    remove_tree(&folder)?;
    tried
}

async fn restore_into(
    folder: &Path,
    snapshot: &Path,
    token: &JoinToken,
    encrypted_secrets: bool,
) -> Result<()> {
    // a reset takes no `--token-file`, and `--token` would be for all to see
    let mut environment = EnvFile::parse("");
    environment.set("K3S_TOKEN", token.password());
    write_atomically(&folder.join("env"), environment.text().as_bytes(), 0o600)?;
    let program = host_binary()?;
    let arguments = trial_arguments(folder, &program, snapshot, encrypted_secrets);
    let out = run_command("systemd-run", &arguments, LIMIT).await?;
    if out.success() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "{} cannot be restored: {}",
        snapshot.display(),
        fatal_words(&out.stdout, &out.stderr)
    ))
    .hint(
        "this was only a trial: the cluster and the snapshots in the stores are untouched; check \
         this server's disk (dmesg), then try again: smartup snapshot backup",
    ))
}

/// Arguments for `systemd-run`. k3s wants a default route.
fn trial_arguments(
    folder: &Path,
    program: &Path,
    snapshot: &Path,
    encrypted_secrets: bool,
) -> Vec<String> {
    let folder = folder.display();
    let mut arguments: Vec<String> = [
        "--quiet",
        "--wait",
        "--pipe",
        "--collect",
        &format!("--unit={UNIT}"),
        "--property=PrivateNetwork=yes",
        "--property=ProtectSystem=strict",
        &format!("--property=ReadWritePaths={folder}"),
        &format!("--property=EnvironmentFile={folder}/env"),
        "--property=PrivateTmp=yes",
        "--property=Nice=10",
        "sh",
        "-c",
        "ip route add default dev lo && exec \"$@\"",
        "sh",
        &program.display().to_string(),
        "server",
        "--disable-agent",
        "--node-ip=127.0.0.1",
        &format!("--data-dir={folder}"),
        &format!("--write-kubeconfig={folder}/kubeconfig"),
        "--cluster-reset",
        &format!("--cluster-reset-restore-path={}", snapshot.display()),
    ]
    .map(str::to_owned)
    .into();
    if encrypted_secrets {
        arguments.push("--secrets-encryption".into());
    }
    arguments
}

/// The fatal line that k3s ended with, or the last that was said.
fn fatal_words(stdout: &str, stderr: &str) -> String {
    let lines = || stdout.lines().chain(stderr.lines());
    let fatal = lines().rfind(|line| line.contains("level=fatal"));
    fatal
        .or_else(|| lines().rfind(|line| !line.trim().is_empty()))
        .unwrap_or("it does not say why")
        .into()
}

fn refuse_without_room(snapshot: &Path) -> Result<()> {
    let what = format!("cannot tell how much room {} has", Host::STATE);
    let size = fs::metadata(snapshot).context(&what)?.len();
    let disk = rustix::fs::statvfs(Host::STATE).context(&what)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    // etcd of the cluster goes on writing meanwhile
    let needed = size.saturating_mul(3).saturating_add(2 * LOG);
    if free >= needed {
        return Ok(());
    }
    Err(Error::refused(format!(
        "the snapshot is not tried: {} has {} MB left, and that takes {} MB",
        Host::STATE,
        free >> 20,
        needed >> 20
    ))
    .hint("make room there: etcd needs it as well"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trial_can_write_nowhere_else() {
        let arguments = trial_arguments(
            Path::new("/var/lib/smartup/snapshot-trial"),
            Path::new("/usr/local/bin/k3s"),
            Path::new("/var/lib/rancher/k3s/server/db/snapshots/s"),
            true,
        );
        insta::assert_snapshot!(arguments.join("\n"));
    }

    #[test]
    fn k3ss_own_reason_is_told() {
        let said = "time=1 level=info msg=x\ntime=2 level=fatal msg=\"expected sha256\"\ntime=3 level=info msg=y\n";
        assert!(fatal_words("", said).contains("expected sha256"));
        assert_eq!(fatal_words("", "Failed to start\n\n"), "Failed to start");
    }
}
