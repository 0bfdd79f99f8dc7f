//! A snapshot tried: restored into an etcd of its own, which nobody else reaches.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use cluster::{JoinToken, Role};
use engine::{Context as _, Error, Host, Result, remove_tree, run_command, write_atomically};

use super::cluster_reset::cluster_reset_flags;
use crate::role_flags::unknown_flags;
use crate::{EnvFile, K3sFlags, SnapshotFile, effective_settings, host_binary};

/// Time limit: as long as a big database on a slow disk takes.
const LIMIT: Duration = Duration::from_secs(900);
/// Name of the unit, so that a second trial does not begin beside a first.
const UNIT: &str = "smartup-snapshot-verify.service";
/// Room that etcd's log takes beside the database, in bytes: two files of 64 MB (its wal.go).
const LOG: u64 = 128 << 20;
/// The memory limit of a trial is this number of bytes plus twice the size of the snapshot. The
/// limit does not depend on the host, so a small host can still complete a trial.
const BASE_MEMORY: u64 = 1 << 30;
/// Flags of the server unit that the trial omits, including their short forms.
const OMITTED_FLAGS: &[&str] = &[
    // The trial's network has only a loopback interface.
    "node-ip",
    "i",
    "bind-address",
    "flannel-iface",
    "server",
    "s",
    "vpn-auth",
    "vpn-auth-file",
    // These addresses can belong to another IP family than the trial's node IP, 127.0.0.1.
    "advertise-address",
    "node-external-ip",
    "cluster-cidr",
    "service-cidr",
    "cluster-dns",
    // The trial can write only to its own directory.
    "data-dir",
    "d",
    "write-kubeconfig",
    "o",
    "log",
    "l",
    // The trial reads no config file of the host.
    "config",
    // The trial uses the snapshot's token.
    "token",
    "t",
    "token-file",
    "agent-token",
    "agent-token-file",
];

/// Restores a snapshot with its token as a disaster would have it done, by k3s itself, in a folder
/// and a network of its own, and removes that again. So it proves that etcd can read the data, and
/// that the token opens the cluster's keys in it. Takes some seconds.
///
/// # Errors
/// Invalid when the file is no whole snapshot; refused when the disk has no room for it; failed, in
/// k3s's own words, when it cannot be restored.
pub async fn try_snapshot(snapshot: &Path, token: &JoinToken) -> Result<()> {
    let file = SnapshotFile::read(snapshot)?;
    let folder = Path::new(Host::STATE).join("snapshot-verify");
    // one that was cut off
    remove_tree(&folder)?;
    let what = format!("cannot read {}", snapshot.display());
    let size = fs::metadata(snapshot).context(what)?.len();
    refuse_without_room(size)?;
    let mut flags = server_flags().await?;
    flags.set_secrets_encryption(file.encrypted_secrets);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)
        .context(format!("cannot create the directory {}", folder.display()))?;
    let tried = restore_into(&folder, snapshot, size, token, &flags).await;
    remove_tree(&folder)?;
    tried
}

/// Returns the settings that a real restore inherits, as flags. k3s skips an unknown key in a
/// config file, but exits on an unknown flag.
async fn server_flags() -> Result<K3sFlags> {
    let mut flags = effective_settings(Role::Server)?.flags();
    let unknown = unknown_flags(&host_binary()?, Role::Server, &flags).await?;
    flags.remove_all(&unknown);
    Ok(flags)
}

/// Returns true if a flag of the server unit works in the trial's network and directory.
fn works_in_trial(flag: &str) -> bool {
    let mut parts = flag.split('=').map(|part| part.trim_start_matches('-'));
    match (parts.next().unwrap_or_default(), parts.next()) {
        ("etcd-arg", Some(option)) => {
            !(option.ends_with("-urls") || option.ends_with("-dir") || option == "log-outputs")
        }
        // The S3 settings have no effect with `--etcd-s3=false`, and can contain credentials.
        (name, _) => !OMITTED_FLAGS.contains(&name) && !name.starts_with("etcd-s3-"),
    }
}

async fn restore_into(
    folder: &Path,
    snapshot: &Path,
    size: u64,
    token: &JoinToken,
    flags: &K3sFlags,
) -> Result<()> {
    // a reset takes no `--token-file`, and `--token` would be for all to see
    let mut environment = EnvFile::parse("");
    environment.set("K3S_TOKEN", token.password());
    // Old k3s releases exit if the config file that a variable names does not exist.
    let config_file = folder.join("none.yaml");
    write_atomically(&config_file, b"", 0o600)?;
    environment.set("K3S_CONFIG_FILE", &config_file.to_string_lossy());
    write_atomically(&folder.join("env"), environment.text().as_bytes(), 0o600)?;
    let program = host_binary()?;
    let arguments = trial_arguments(folder, &program, snapshot, size, flags);
    let out = run_command("systemd-run", &arguments, LIMIT).await?;
    if out.success() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "the test restore of {} failed: {}",
        snapshot.display(),
        fatal_words(&out.stdout, &out.stderr)
    ))
    .hint(
        "check the disk of this server with `dmesg`, then run `smartup snapshot save --local \
         --upload` there. The test restore did not change the cluster or the backup targets",
    ))
}

/// Arguments for `systemd-run`. k3s wants a default route.
fn trial_arguments(
    folder: &Path,
    program: &Path,
    snapshot: &Path,
    size: u64,
    flags: &K3sFlags,
) -> Vec<String> {
    let folder = folder.display();
    let memory = size.saturating_mul(2).saturating_add(BASE_MEMORY);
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
        // Weights slow the trial down only while other units need the CPU or the disk.
        "--property=CPUWeight=20",
        "--property=IOWeight=20",
        &format!("--property=MemoryMax={memory}"),
        // If the host has no free memory, the kernel kills the trial instead of the live etcd.
        "--property=OOMScoreAdjust=1000",
        &format!("--property=RuntimeMaxSec={}", LIMIT.as_secs()),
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
    ]
    .map(str::to_owned)
    .into();
    let inherited = flags.iter().filter(|flag| works_in_trial(flag));
    arguments.extend(inherited.map(str::to_owned));
    arguments.extend(cluster_reset_flags(snapshot));
    arguments
}

/// The fatal line that k3s ended with, or the last that was said.
fn fatal_words(stdout: &str, stderr: &str) -> String {
    let lines = || stdout.lines().chain(stderr.lines());
    let fatal = lines().rfind(|line| line.contains("level=fatal"));
    fatal
        .or_else(|| lines().rfind(|line| !line.trim().is_empty()))
        .unwrap_or("k3s printed no error message")
        .into()
}

fn refuse_without_room(size: u64) -> Result<()> {
    let what = format!("cannot determine the free disk space in {}", Host::STATE);
    let disk = rustix::fs::statvfs(Host::STATE).context(&what)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    // etcd of the cluster goes on writing meanwhile
    let needed = size.saturating_mul(3).saturating_add(2 * LOG);
    if free >= needed {
        return Ok(());
    }
    Err(Error::refused(format!(
        "not enough disk space for a test restore: {} has {} MiB free, {} MiB required",
        Host::STATE,
        free >> 20,
        needed >> 20
    ))
    .hint("free up disk space on this server. A full disk can also stop etcd"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trial_can_write_nowhere_else() {
        let arguments = trial_arguments(
            Path::new("/var/lib/smartup/snapshot-verify"),
            Path::new("/usr/local/bin/k3s"),
            Path::new("/var/lib/rancher/k3s/server/db/snapshots/s"),
            512 << 20,
            &K3sFlags::parse("--node-ip=10.0.0.11 --etcd-s3 --secrets-encryption"),
        );
        insta::assert_snapshot!(arguments.join("\n"));
    }

    #[test]
    fn the_trial_omits_only_flags_that_cannot_work() {
        for flag in [
            "--etcd-s3",
            "--https-listen-port=9443",
            "--secrets-encryption-provider=secretbox",
            "--etcd-arg=quota-backend-bytes=8589934592",
        ] {
            assert!(works_in_trial(flag), "{flag}");
        }
        for flag in [
            "--flannel-iface=eth0",
            "-i=10.0.0.11",
            "--service-cidr=fd00:43::/112",
            "--log=/var/log/k3s.log",
            "--config=/etc/k3s.yaml",
            "--token-file=/etc/token",
            "--etcd-s3-bucket=backups",
            "--etcd-arg=--wal-dir=/mnt/wal",
            "--etcd-arg=listen-metrics-urls=http://10.0.0.11:2381",
        ] {
            assert!(!works_in_trial(flag), "{flag}");
        }
    }

    #[test]
    fn k3ss_own_reason_is_told() {
        let said = "time=1 level=info msg=x\ntime=2 level=fatal msg=\"expected sha256\"\ntime=3 level=info msg=y\n";
        assert!(fatal_words("", said).contains("expected sha256"));
        assert_eq!(fatal_words("", "Failed to start\n\n"), "Failed to start");
    }
}
