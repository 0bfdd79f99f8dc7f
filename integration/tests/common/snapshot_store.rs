//! Sets up a lab host as a backup target for snapshots.

use anyhow::{Context as _, Result};
use integration::Host;

use super::in_parallel;

/// An age private key that was generated for the tests. [`RECIPIENT`] is the matching public key.
pub const IDENTITY: &str =
    "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
pub const RECIPIENT: &str = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
pub const BACKUP_DIR: &str = "/srv/snapshots";

/// Creates a user, a directory and an SSH key for backups on `host`. Returns the backup target as
/// an entry for cluster.yaml.
pub fn create_backup_target(host: &Host) -> Result<String> {
    host.sh(&format!(
        "useradd -m -s /bin/sh keeper && install -d -o keeper {BACKUP_DIR} \
         && ssh-keygen -q -t ed25519 -N '' -f /root/backup_key \
         && install -d -m 700 -o keeper ~keeper/.ssh \
         && install -m 600 -o keeper /root/backup_key.pub ~keeper/.ssh/authorized_keys"
    ))?;
    let key = host.sh("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub")?;
    let key = key
        .split(' ')
        .nth(1)
        .context("ssh-keygen printed no fingerprint")?;
    let address = host.ipv4();
    Ok(format!(
        "{{url: \"ssh://keeper@{address}{BACKUP_DIR}\", keyFile: backup_key, hostKey: \"{key}\"}}"
    ))
}

pub fn stored(store: &Host) -> Result<Vec<String>> {
    let names = store.sh(&format!("ls {BACKUP_DIR}"))?;
    Ok(names.lines().map(str::to_owned).collect())
}

/// Starts `smartup-snapshot.service` on all servers in parallel, as the snapshot timer would.
pub fn run_schedule(servers: &[&Host]) -> Result<()> {
    in_parallel(servers.iter().map(|host| {
        move || host.sh("systemctl start smartup-snapshot.service || { journalctl -u smartup-snapshot -n 20; exit 1; }")
    }))
    .map(drop)
}
