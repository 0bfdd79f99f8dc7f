//! Reports the health of the local API server to keepalived.
//!
//! keepalived watches the track files. While the daemon keeps filling the heartbeat file,
//! keepalived's backstop script sends no requests. Otherwise, the script writes the result.
//!
//! The only API server of a cluster keeps the VIP whatever the checks find. No other server could
//! take over, so a release would turn a slow API into an unreachable API.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use config::{ApiHost, Role, TcpPort};
use k3s::K3sHost;
use keepalived::{ApiHealth, TrackFiles};
use system::{Context as _, Machine, Result};
use tokio::sync::watch;

use super::cluster_ca::check_cluster_ca;
use super::monitor::ApiMonitor;
use super::state::{Health, VIP_UNREADY_TIMEOUT};
use crate::Nodes;
use crate::error_log::ErrorLog;

/// Checks the API server, and updates keepalived's files. Logs errors, and never returns.
///
/// The address and the credentials are those of the backstop script, so that both reach the same
/// result. `nodes` is `None` until the API has responded.
pub(crate) async fn report_to_keepalived(
    k3s: K3sHost,
    node_ip: IpAddr,
    port: TcpPort,
    mut nodes: watch::Receiver<Option<Nodes>>,
) {
    let loopback = match node_ip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let mut files = KeepalivedFiles {
        machine: k3s.machine().clone(),
        track_files: TrackFiles::default(),
        heartbeat: keepalived::paths::HEARTBEAT.into(),
        only_server: keepalived::paths::ONLY_SERVER.into(),
        is_only_server: None,
        has_decided: false,
    };

    let mut monitor = ApiMonitor::new(
        k3s.clone(),
        ApiHost::Ip(loopback).url(port),
        VIP_UNREADY_TIMEOUT,
        files.initial_health(),
    );

    let mut errors = ErrorLog::default();
    loop {
        let health = monitor.next_check().await;
        if matches!(nodes.has_changed(), Ok(true)) {
            let has_one = nodes.borrow_and_update().as_ref().map(has_one_api_server);
            // A server that has lost its data can be the only server of another cluster.
            files.is_only_server = has_one.map(|one| one && check_cluster_ca(&k3s).is_ok());
        }

        // Without credentials, the result does not describe the API server. The backstop takes over.
        if monitor.has_credentials() {
            errors.record(files.publish(health).err());
        }
    }
}

/// Returns true if exactly one node can hold the VIP. A witness cannot hold the VIP.
fn has_one_api_server(nodes: &Nodes) -> bool {
    let labels = nodes
        .iter()
        .filter_map(|node| node.metadata.labels.as_ref());
    labels.filter(|labels| Role::runs_api(labels)).count() == 1
}

/// The files that the daemon shares with keepalived and its backstop script.
struct KeepalivedFiles {
    machine: Machine,
    track_files: TrackFiles,
    heartbeat: PathBuf,
    only_server: PathBuf,
    /// True if this host is the only API server. `None` until this process has listed the nodes.
    is_only_server: Option<bool>,
    /// True after this process has found the API server either healthy or unhealthy, and not merely
    /// suspect.
    has_decided: bool,
}

impl KeepalivedFiles {
    /// Returns the API server health that keepalived's track files record, so that a restart of
    /// the daemon never moves the VIP.
    fn initial_health(&self) -> Health {
        if self.track_files.read(&self.machine) == ApiHealth::Unhealthy {
            Health::Unhealthy
        } else {
            Health::Healthy
        }
    }

    /// Writes the result, and then the heartbeat.
    ///
    /// A suspect server stays unhealthy if the backstop wrote that result while this process was
    /// stalled. There is no heartbeat before the first definite result, so that a daemon in a crash
    /// loop cannot suppress the backstop.
    fn publish(&mut self, health: Health) -> Result<()> {
        // A restarted daemon continues with the marker of the previous process.
        let is_only_server = self.is_only_server.unwrap_or_else(|| {
            self.machine
                .fs
                .read(&self.only_server)
                .is_ok_and(|content| !content.is_empty())
        });

        let api_health = match health {
            Health::Healthy => ApiHealth::Healthy,
            _ if is_only_server => ApiHealth::Unready,
            Health::Suspect { .. }
                if self.track_files.read(&self.machine) != ApiHealth::Unhealthy =>
            {
                ApiHealth::Unready
            }
            Health::Suspect { .. } | Health::Unhealthy => ApiHealth::Unhealthy,
        };

        for (path, content) in self.track_files.contents(api_health) {
            write_if_different(&self.machine, path, content)?;
        }
        let marker = if is_only_server { "1\n" } else { "" };
        write_if_different(&self.machine, &self.only_server, marker)?;

        self.has_decided |= !matches!(health, Health::Suspect { .. });
        if self.has_decided {
            write_if_different(&self.machine, &self.heartbeat, "alive\n")?;
        }
        Ok(())
    }
}

/// Writes a file unless the file already has `content`, because each write wakes keepalived. A
/// missing directory is not an error, because keepalived's unit creates the directory when
/// keepalived starts.
fn write_if_different(machine: &Machine, path: &Path, content: &str) -> Result<()> {
    if machine
        .fs
        .read(path)
        .is_ok_and(|current| current == content.as_bytes())
    {
        return Ok(());
    }
    match machine.fs.write(path, content) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome.context(format!("cannot write {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use tokio::time::Instant;

    use super::*;

    fn files_in(directory: &Path) -> KeepalivedFiles {
        KeepalivedFiles {
            machine: Machine::local(),
            track_files: TrackFiles::in_directory(directory),
            heartbeat: directory.join("heartbeat"),
            only_server: directory.join("only-server"),
            is_only_server: None,
            has_decided: false,
        }
    }

    fn suspect() -> Health {
        Health::Suspect {
            since: Instant::now(),
            was_down: true,
        }
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn a_restarted_daemon_continues_with_the_last_result() {
        let directory = tempfile::tempdir().unwrap();
        let files = files_in(directory.path());
        assert_eq!(files.initial_health(), Health::Healthy);
        for (text, expected) in [
            ("", Health::Healthy),
            ("0\n", Health::Healthy),
            ("1\n", Health::Unhealthy),
        ] {
            fs::write(&files.track_files.unready, "1\n").unwrap();
            fs::write(&files.track_files.unhealthy, text).unwrap();
            assert_eq!(files.initial_health(), expected, "{text:?}");
        }
    }

    #[test]
    fn the_result_follows_the_health_and_the_heartbeat_is_refilled() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = files_in(directory.path());
        for (health, expected) in [
            (Health::Healthy, ["0\n", "0\n"]),
            (suspect(), ["1\n", "0\n"]),
            (Health::Unhealthy, ["1\n", "1\n"]),
            (Health::Healthy, ["0\n", "0\n"]),
        ] {
            files.publish(health).unwrap();
            let contents = [
                read(&files.track_files.unready),
                read(&files.track_files.unhealthy),
            ];
            assert_eq!(contents, expected, "{health:?}");
            assert!(!read(&files.heartbeat).is_empty(), "{health:?}");
            fs::write(&files.heartbeat, "").unwrap();
        }
    }

    #[test]
    fn only_a_successful_check_overrides_the_backstop() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = files_in(directory.path());
        files.publish(Health::Healthy).unwrap();
        fs::write(&files.track_files.unhealthy, "1\n").unwrap();
        files.publish(suspect()).unwrap();
        assert_eq!(files.track_files.read(&files.machine), ApiHealth::Unhealthy);
        files.publish(Health::Healthy).unwrap();
        assert_eq!(files.track_files.read(&files.machine), ApiHealth::Healthy);
    }

    #[test]
    fn an_unchanged_result_is_not_written() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = files_in(directory.path());
        files.publish(Health::Healthy).unwrap();
        let file = fs::File::open(&files.track_files.unhealthy).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        files.publish(Health::Healthy).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        assert_eq!(modified, SystemTime::UNIX_EPOCH);
    }

    #[test]
    fn there_is_no_heartbeat_without_a_result() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = files_in(directory.path());
        files.publish(suspect()).unwrap();
        fs::remove_file(&files.track_files.unhealthy).unwrap();
        fs::create_dir(&files.track_files.unhealthy).unwrap();
        assert!(files.publish(Health::Healthy).is_err());
        assert!(!files.heartbeat.exists());
    }

    #[test]
    fn a_missing_directory_is_not_created() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        files_in(&missing).publish(Health::Unhealthy).unwrap();
        assert!(!missing.exists());
    }

    #[test]
    fn the_only_server_keeps_the_vip_until_another_server_joins() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = files_in(directory.path());
        for (is_only_server, expected) in [
            (None, ApiHealth::Unhealthy),
            (Some(true), ApiHealth::Unready),
            (None, ApiHealth::Unready),
            (Some(false), ApiHealth::Unhealthy),
        ] {
            files.is_only_server = is_only_server;
            files.publish(Health::Unhealthy).unwrap();
            assert_eq!(files.track_files.read(&files.machine), expected);
        }
    }

    #[test]
    fn a_witness_cannot_take_over_the_vip() {
        let has_one = |roles: &[&str]| {
            let nodes = roles.iter().map(|role| {
                let mut node = k8s_openapi::api::core::v1::Node::default();
                let label = (format!("node-role.kubernetes.io/{role}"), "true".into());
                node.metadata.labels = Some([label].into());
                std::sync::Arc::new(node)
            });
            has_one_api_server(&nodes.collect())
        };
        assert!(has_one(&["control-plane", "etcd", "worker"]));
        assert!(!has_one(&["control-plane", "control-plane"]));
        assert!(!has_one(&[]));
    }
}
