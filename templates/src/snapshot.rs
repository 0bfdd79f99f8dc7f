//! The units that keep snapshots of etcd away from the servers.

use serde::Serialize;

use crate::{RenderError, render_template};

/// Unit that takes a snapshot if one is due.
#[derive(Debug, Serialize)]
pub struct BackupService<'a> {
    /// Path of the program.
    pub program: &'a str,
    /// Path of the schedule, without which nothing is done.
    pub schedule: &'a str,
    /// The unit of the k3s server, after which the backup starts.
    pub k3s_unit: &'a str,
}

impl BackupService<'_> {
    /// The unit file.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../snapshot/backup.service.tera");
        render_template("snapshot/backup.service", text, self)
    }
}

/// Timer of that unit.
#[derive(Debug, Serialize)]
pub struct BackupTimer {}

impl BackupTimer {
    /// The unit file.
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
            program: "/usr/local/sbin/smartup-snapshot",
            schedule: "/etc/smartup/snapshots.json",
            k3s_unit: "k3s-server.service",
        };
        insta::assert_snapshot!("backup_service", service.render().unwrap());
        insta::assert_snapshot!("backup_timer", BackupTimer {}.render().unwrap());
    }
}
