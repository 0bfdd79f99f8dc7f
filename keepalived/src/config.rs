//! Settings of keepalived on a server.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use config::{InterfaceName, TcpPort, VrrpPriority, VrrpSettings, VrrpVersion};
use ipnet::IpNet;
use system::{Error, FileStep, Machine, Result};
use templates::keepalived::{CheckScript, K3sDropIn, KeepalivedConfig, KeepalivedDropIn};

use crate::paths;
use crate::track_files::TrackFiles;
use crate::version::KeepalivedRelease;

/// The keepalived settings of a server that can hold the VIP.
#[derive(Debug, Clone)]
pub struct KeepalivedSettings {
    pub vip: IpNet,
    /// The network interface to which keepalived assigns the VIP.
    pub interface: InterfaceName,
    /// The address of this node on the interface of the VIP.
    pub node: IpAddr,
    pub port: TcpPort,
    /// The VRRP settings, which must be the same on all servers.
    pub vrrp: VrrpSettings,
    /// The unit that runs the k3s server, for example `k3s-server.service`.
    pub k3s_unit: String,
    /// The directory `server/tls` in the data directory of k3s. The health check reads its client
    /// certificate from this directory.
    pub k3s_tls_dir: PathBuf,
}

impl KeepalivedSettings {
    /// Returns the path of the drop-in with which the k3s unit reports its state to keepalived.
    pub(crate) fn k3s_drop_in_path(&self) -> PathBuf {
        format!(
            "/etc/systemd/system/{}.d/10-smartup-vip.conf",
            self.k3s_unit
        )
        .into()
    }

    /// Renders `keepalived.conf` in the syntax of `release`.
    pub(crate) fn render_config(&self, release: KeepalivedRelease) -> Result<String> {
        self.render_config_with_paths(release, paths::CHECK, paths::STATE, &TrackFiles::default())
    }

    /// Writes the configuration and the health check into `directory` for
    /// `keepalived --config-test`, and returns the path of the configuration.
    ///
    /// The copy refers to no path outside `directory`, because validation runs before smartup has
    /// changed the host. keepalived 2.2.8 and later reject a track file in a missing directory.
    pub(crate) fn write_validation_copy(
        &self,
        machine: &Machine,
        release: KeepalivedRelease,
        directory: &Path,
    ) -> Result<PathBuf> {
        let [config, check, state] =
            ["keepalived.conf", "check", "state"].map(|name| directory.join(name));
        let text = self.render_config_with_paths(
            release,
            &check.to_string_lossy(),
            &state.to_string_lossy(),
            &TrackFiles::in_directory(directory),
        )?;
        machine
            .fs
            .write_atomically(&check, self.check_script()?.as_bytes(), 0o755)?;
        machine
            .fs
            .write_atomically(&config, text.as_bytes(), 0o600)?;
        Ok(config)
    }

    fn render_config_with_paths(
        &self,
        release: KeepalivedRelease,
        check_script: &str,
        state_file: &str,
        track_files: &TrackFiles,
    ) -> Result<String> {
        let peers: Vec<String> = self
            .vrrp
            .unicast
            .iter()
            .filter(|p| **p != self.node)
            .map(ToString::to_string)
            .collect();
        KeepalivedConfig {
            track_file: release.track_file(),
            realtime_limit: release.realtime_limit(),
            state_file,
            unready_file: &track_files.unready.to_string_lossy(),
            unhealthy_file: &track_files.unhealthy.to_string_lossy(),
            check_script,
            interface: self.interface.as_str(),
            router_id: self.vrrp.router_id.get(),
            priority: VrrpPriority::for_node(self.node).get(),
            version: self.vrrp.version.number(),
            advert_interval: &self.vrrp.advert_interval.to_string(),
            auth_pass: match &self.vrrp.version {
                VrrpVersion::V2(password) => Some(password.expose()),
                VrrpVersion::V3 => None,
            },
            node: &self.node.to_string(),
            unicast_peers: &peers,
            vip: &self.vip.to_string(),
            ipv6: self.vip.addr().is_ipv6(),
        }
        .render()
        .map_err(Error::from)
    }

    pub(crate) fn has_password(&self) -> bool {
        matches!(self.vrrp.version, VrrpVersion::V2(_))
    }

    /// Returns the step that writes the script [`paths::CHECK`].
    ///
    /// # Errors
    /// Fails if the template cannot be rendered.
    pub fn check_script_step(&self) -> Result<FileStep> {
        Ok(FileStep::new(paths::CHECK, self.check_script()?).with_mode(0o755))
    }

    pub(crate) fn check_script(&self) -> Result<String> {
        CheckScript {
            port: self.port.get(),
            tls_dir: &self.k3s_tls_dir.to_string_lossy().replace('\'', r"'\''"),
            cluster_ca_file: paths::CLUSTER_CA,
            heartbeat_file: paths::HEARTBEAT,
            only_server_file: paths::ONLY_SERVER,
            flannel_subnet_file: "/run/flannel/subnet.env",
            unready_file: paths::UNREADY,
            unhealthy_file: paths::UNHEALTHY,
        }
        .render()
        .map_err(Error::from)
    }
}

fn runtime_directory() -> &'static str {
    paths::STATE_DIRECTORY.trim_start_matches("/run/")
}

pub(crate) fn drop_in() -> Result<String> {
    KeepalivedDropIn {
        runtime_directory: runtime_directory(),
        state_file: paths::STATE,
    }
    .render()
    .map_err(Error::from)
}

pub(crate) fn k3s_drop_in() -> Result<String> {
    K3sDropIn {
        check_script: paths::CHECK,
        runtime_directory: runtime_directory(),
        state_file: paths::STATE,
    }
    .render()
    .map_err(Error::from)
}

#[cfg(test)]
pub(crate) mod tests {
    use config::AuthPass;

    use super::*;

    /// Returns the settings of the server 10.0.0.11 for the VIP 10.0.0.10. With `ipv6`, the
    /// addresses are `fd00::11` and `fd00::10`.
    pub(crate) fn settings(
        ipv6: bool,
        password: Option<&str>,
        unicast: &[&str],
    ) -> KeepalivedSettings {
        let (vip, node): (IpNet, IpAddr) = if ipv6 {
            ("fd00::10/64".parse().unwrap(), "fd00::11".parse().unwrap())
        } else {
            (
                "10.0.0.10/24".parse().unwrap(),
                "10.0.0.11".parse().unwrap(),
            )
        };
        let password = password.map(|p| AuthPass::parse(p).unwrap());
        let unicast = unicast.iter().map(|a| a.parse().unwrap()).collect();
        let vrrp = VrrpSettings::for_vip(vip.addr(), password, unicast).unwrap();
        KeepalivedSettings {
            vip,
            interface: "eth0".parse().unwrap(),
            node,
            port: TcpPort::API,
            vrrp,
            k3s_unit: "k3s-server.service".into(),
            k3s_tls_dir: "/var/lib/rancher/k3s/server/tls".into(),
        }
    }

    #[test]
    fn unicast_peers_exclude_the_local_node() {
        let text = settings(false, None, &["10.0.0.11", "10.0.0.12"])
            .render_config(KeepalivedRelease::NEWEST)
            .unwrap();
        assert!(
            text.contains("unicast_src_ip 10.0.0.11") && text.contains("        10.0.0.12\n"),
            "{text}"
        );
        assert!(
            !text.contains("        10.0.0.11\n") && !text.contains("mcast_src_ip"),
            "{text}"
        );
    }

    #[test]
    fn a_password_selects_vrrp_version_2() {
        let with_password = settings(false, Some("mypasswd"), &[]);
        assert!(with_password.has_password());
        let text = with_password
            .render_config(KeepalivedRelease::NEWEST)
            .unwrap();
        assert!(
            text.contains("version 2")
                && text.contains("auth_pass mypasswd")
                && text.contains("advert_int 1\n"),
            "{text}"
        );
    }

    #[test]
    fn systemd_creates_and_keeps_the_state_directory_for_both_units() {
        let settings = "RuntimeDirectory=keepalived-smartup\nRuntimeDirectoryPreserve=yes\n";
        for text in [drop_in().unwrap(), k3s_drop_in().unwrap()] {
            assert!(text.contains(settings), "{text}");
        }
    }

    #[test]
    fn the_validation_copy_refers_only_to_its_own_directory() {
        let directory = tempfile::tempdir().unwrap();
        let config = settings(false, None, &[])
            .write_validation_copy(
                &Machine::local(),
                KeepalivedRelease::NEWEST,
                directory.path(),
            )
            .unwrap();
        let text = Machine::local().fs.read_to_string(config).unwrap();
        let paths: Vec<_> = text
            .split(['"', ' '])
            .filter(|word| word.starts_with('/'))
            .map(Path::new)
            .collect();
        assert_eq!(paths.len(), 4, "the script and three track files: {text}");
        for path in paths {
            assert_eq!(path.parent(), Some(directory.path()), "{text}");
        }
    }
}
