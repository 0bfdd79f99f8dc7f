//! Verifies a snapshot with a test restore into a temporary, isolated etcd.

use std::path::Path;
use std::time::Duration;

use config::{JoinToken, Role};
use system::{Context as _, Error, Host, Machine, Result};

use super::cluster_reset::cluster_reset_flags;
use crate::config_plan::role_flags::unknown_flags;
use crate::{EnvFile, K3sFlags, K3sHost, SnapshotFile, effective_settings, host_binary};

/// Timeout for a test restore. The value allows for a large database on a slow disk.
const TEST_RESTORE_TIMEOUT: Duration = Duration::from_mins(15);
/// The name of the transient systemd unit that runs a test restore. The fixed name prevents two
/// concurrent test restores.
const UNIT: &str = "smartup-snapshot-verify.service";
/// The number of journal lines that are searched for the error of k3s.
const LOG_LINES: usize = 50;
/// Disk space for etcd's write-ahead log in addition to the database, in bytes: two files of 64 MB
/// (`wal.go` in etcd).
const WAL_BYTES: u64 = 128 << 20;
/// The fixed part of the memory limit of a test restore, in bytes. Twice the size of the snapshot
/// is added. The limit does not depend on the host, so a small host can still complete a test restore.
const BASE_MEMORY: u64 = 1 << 30;
/// The flags of the k3s server unit that a test restore omits, including their short forms.
const OMITTED_FLAGS: &[&str] = &[
    // The test restore's network has only a loopback interface.
    "node-ip",
    "i",
    "bind-address",
    "flannel-iface",
    "server",
    "s",
    "vpn-auth",
    "vpn-auth-file",
    // These addresses can belong to another IP family than the test restore's node IP, 127.0.0.1.
    "advertise-address",
    "node-external-ip",
    "cluster-cidr",
    "service-cidr",
    "cluster-dns",
    // The test restore can write only to its own directory.
    "data-dir",
    "d",
    "write-kubeconfig",
    "o",
    "log",
    "l",
    // The test restore reads no config file of the host.
    "config",
    // The test restore uses the snapshot's token.
    "token",
    "t",
    "token-file",
    "agent-token",
    "agent-token-file",
];

/// Verifies a snapshot by letting k3s restore the snapshot as in a disaster recovery. The restore
/// runs in a temporary directory and a private network namespace, and takes a few seconds. A
/// successful restore proves that etcd can read the data and that `token` decrypts the cluster's
/// keys.
///
/// # Errors
/// Returns `Invalid` if the file is not an intact snapshot. Returns `Refused` if the disk has too
/// little free space. Fails with the error message of k3s if the restore fails.
pub async fn try_snapshot(k3s: &K3sHost, snapshot: &Path, token: &JoinToken) -> Result<()> {
    let file = SnapshotFile::read(k3s, snapshot)?;
    let directory = Path::new(Host::STATE).join("snapshot-verify");
    // An interrupted test restore may have left the directory behind.
    k3s.fs.remove_tree(&directory)?;

    let context = format!("cannot read {}", snapshot.display());
    let size = k3s.fs.metadata(snapshot).context(context)?.len();
    check_disk_space(k3s, size)?;

    let mut flags = server_flags(k3s).await?;
    flags.set_secrets_encryption(file.encrypted_secrets);

    k3s.fs.create_private_dir_all(&directory).context(format!(
        "cannot create the directory {}",
        directory.display()
    ))?;
    let result = restore_into(k3s, &directory, snapshot, size, token, &flags).await;
    k3s.fs.remove_tree(&directory)?;
    result
}

/// Returns the k3s settings of this server that a real restore inherits, as flags. Omits the flags
/// that the k3s binary does not support, because k3s skips an unknown key in a config file but
/// exits on an unknown flag.
async fn server_flags(k3s: &K3sHost) -> Result<K3sFlags> {
    let mut flags = effective_settings(k3s, Role::Server)?.flags();
    let unknown = unknown_flags(k3s, &host_binary(k3s)?, Role::Server, &flags).await?;
    flags.remove_all(&unknown);
    Ok(flags)
}

/// Returns true if a flag of the k3s server unit works in the private network and the temporary
/// directory of a test restore.
fn works_in_test_restore(flag: &str) -> bool {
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
    k3s: &K3sHost,
    directory: &Path,
    snapshot: &Path,
    size: u64,
    token: &JoinToken,
    flags: &K3sFlags,
) -> Result<()> {
    // A cluster reset does not accept `--token-file`, and `--token` would be visible in the process
    // list.
    let mut environment = EnvFile::parse("");
    environment.set("K3S_TOKEN", token.password());
    // Old k3s releases exit if the config file that a variable names does not exist.
    let config_file = directory.join("none.yaml");
    k3s.fs.write_atomically(&config_file, b"", 0o600)?;
    environment.set("K3S_CONFIG_FILE", &config_file.to_string_lossy());
    k3s.fs
        .write_atomically(directory.join("env"), environment.text().as_bytes(), 0o600)?;
    let binary = host_binary(k3s)?;
    let arguments = test_restore_arguments(directory, &binary, snapshot, size, flags);

    let since = k3s.now();
    let out = k3s
        .run("systemd-run", &arguments, TEST_RESTORE_TIMEOUT)
        .await?;
    if out.success() {
        return Ok(());
    }

    let log = system::last_lines(k3s, UNIT, LOG_LINES, Some(since)).await;
    Err(Error::failed(format!(
        "the test restore of {} failed: {}",
        snapshot.display(),
        fatal_message(&log.join("\n"), &out.stderr)
    ))
    .hint(format!(
        "read `journalctl -u {UNIT}` on this server, fix the cause, and run `smartup snapshot save \
         --local --upload`"
    )))
}

/// Returns the `systemd-run` arguments for a test restore. The command adds a default route, which
/// k3s requires. The output goes to the journal, because `SELinux` can forbid a service to pass
/// its pipes to systemd (`--pipe`).
fn test_restore_arguments(
    directory: &Path,
    binary: &Path,
    snapshot: &Path,
    size: u64,
    flags: &K3sFlags,
) -> Vec<String> {
    let directory = directory.display();
    let memory = size.saturating_mul(2).saturating_add(BASE_MEMORY);
    let mut arguments: Vec<String> = [
        "--quiet",
        "--wait",
        "--collect",
        &format!("--unit={UNIT}"),
        "--property=PrivateNetwork=yes",
        "--property=ProtectSystem=strict",
        &format!("--property=ReadWritePaths={directory}"),
        &format!("--property=EnvironmentFile={directory}/env"),
        "--property=PrivateTmp=yes",
        "--property=Nice=10",
        // Weights slow the test restore down only while other units need the CPU or the disk.
        "--property=CPUWeight=20",
        "--property=IOWeight=20",
        &format!("--property=MemoryMax={memory}"),
        // If the host has no free memory, the kernel kills the test restore instead of the live etcd.
        "--property=OOMScoreAdjust=1000",
        &format!(
            "--property=RuntimeMaxSec={}",
            TEST_RESTORE_TIMEOUT.as_secs()
        ),
        "sh",
        "-c",
        "ip route add default dev lo && exec \"$@\"",
        "sh",
        &binary.display().to_string(),
        "server",
        "--disable-agent",
        "--node-ip=127.0.0.1",
        &format!("--data-dir={directory}"),
        &format!("--write-kubeconfig={directory}/kubeconfig"),
    ]
    .map(str::to_owned)
    .into();

    let inherited = flags.iter().filter(|flag| works_in_test_restore(flag));
    arguments.extend(inherited.map(str::to_owned));
    arguments.extend(cluster_reset_flags(snapshot));
    arguments
}

/// Returns the last fatal log line of k3s, or else the last non-empty line of output.
fn fatal_message(log: &str, stderr: &str) -> String {
    let lines = || log.lines().chain(stderr.lines());
    let fatal = lines().rfind(|line| line.contains("level=fatal"));
    fatal
        .or_else(|| lines().rfind(|line| !line.trim().is_empty()))
        .unwrap_or("k3s printed no error message")
        .into()
}

fn check_disk_space(machine: &Machine, size: u64) -> Result<()> {
    let context = format!("cannot determine the free disk space in {}", Host::STATE);
    let free = machine
        .free_space(Path::new(Host::STATE))
        .context(&context)?;
    // Reserve extra space, because the live etcd keeps writing during the test restore.
    let needed = size.saturating_mul(3).saturating_add(2 * WAL_BYTES);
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
    fn the_test_restore_can_write_nowhere_else() {
        let arguments = test_restore_arguments(
            Path::new("/var/lib/smartup/snapshot-verify"),
            Path::new("/usr/local/bin/k3s"),
            Path::new("/var/lib/rancher/k3s/server/db/snapshots/s"),
            512 << 20,
            &K3sFlags::parse("--node-ip=10.0.0.11 --etcd-s3 --secrets-encryption"),
        );
        insta::assert_snapshot!(arguments.join("\n"));
    }

    #[test]
    fn the_test_restore_omits_only_flags_that_cannot_work() {
        for flag in [
            "--etcd-s3",
            "--https-listen-port=9443",
            "--secrets-encryption-provider=secretbox",
            "--etcd-arg=quota-backend-bytes=8589934592",
        ] {
            assert!(works_in_test_restore(flag), "{flag}");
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
            assert!(!works_in_test_restore(flag), "{flag}");
        }
    }

    #[test]
    fn reports_the_fatal_log_line_of_k3s() {
        let stderr = "time=1 level=info msg=x\ntime=2 level=fatal msg=\"expected sha256\"\ntime=3 level=info msg=y\n";
        assert!(fatal_message("", stderr).contains("expected sha256"));
        assert_eq!(fatal_message("", "Failed to start\n\n"), "Failed to start");
    }
}
