//! Templates of the systemd units that back up etcd snapshots to locations outside the servers.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The systemd service that takes and uploads an etcd snapshot if a snapshot is due.
#[derive(Debug, Serialize)]
pub struct BackupService<'a> {
    /// The path of the smartup binary that the etcd backup service runs.
    pub binary: &'a str,
    /// The path of the file with the etcd snapshot schedule. The backup service does nothing if the
    /// file does not exist.
    pub schedule: &'a str,
    /// The name of the k3s server's systemd unit, after which the etcd backup service starts.
    pub k3s_unit: &'a str,
}

impl BackupService<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../snapshot/backup.service.tera");
        render_template("snapshot/backup.service", text, self)
    }
}

/// The systemd timer that starts [`BackupService`].
#[derive(Debug, Serialize)]
pub struct BackupTimer {}

impl BackupTimer {
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../snapshot/backup.timer.tera");
        render_template("snapshot/backup.timer", text, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units() {
        let service = BackupService {
            binary: "/usr/local/sbin/smartup-node",
            schedule: "/etc/smartup/snapshots.json",
            k3s_unit: "k3s-server.service",
        };
        insta::assert_snapshot!("backup_service", service.render().unwrap());
        insta::assert_snapshot!("backup_timer", BackupTimer {}.render().unwrap());
    }
}
