//! Templates of the keepalived configuration, the health check script and the related drop-ins.

use serde::Serialize;

use crate::{RenderError, render_template};

#[derive(Debug, Clone, Serialize)]
pub struct KeepalivedConfig<'a> {
    /// The keyword that declares a track file: `track_file`, or `vrrp_track_file` up to keepalived
    /// 2.0.
    pub track_file: &'a str,
    /// The keyword for the real-time CPU time limit: `vrrp_rlimit_rttime`, or `vrrp_rlimit_rtime`
    /// up to keepalived 2.0.
    pub realtime_limit: &'a str,
    /// The path of the keepalived track file to which the k3s unit writes 0 when k3s is ready, and
    /// 1 when k3s stops.
    pub state_file: &'a str,
    /// The path of the keepalived track file that lowers the VRRP priority while the API server is
    /// not ready.
    pub unready_file: &'a str,
    /// The path of the keepalived track file with which the node daemon or the health check
    /// script releases the VIP if the API server is unhealthy.
    pub unhealthy_file: &'a str,
    /// The path of the script that checks the health of the API server.
    pub check_script: &'a str,
    /// The network interface that carries the VIP and the VRRP advertisements.
    pub interface: &'a str,
    pub router_id: u8,
    /// The VRRP priority, from 1 to 254.
    pub priority: u8,
    /// The VRRP version, 2 or 3.
    pub version: u8,
    /// The interval between VRRP advertisements, in seconds.
    pub advert_interval: &'a str,
    /// The VRRPv2 password. `None` disables authentication.
    pub auth_pass: Option<&'a str>,
    /// The IP address of this node, which is the source address of VRRP advertisements.
    pub node: &'a str,
    /// The addresses of the other servers, for networks without multicast. If the list is empty,
    /// keepalived uses multicast.
    pub unicast_peers: &'a [String],
    /// The VIP with its prefix length, for example `10.0.0.10/24`.
    pub vip: &'a str,
    pub ipv6: bool,
}

impl KeepalivedConfig<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "keepalived/keepalived.conf",
            include_str!("../keepalived/keepalived.conf.tera"),
            self,
        )
    }
}

/// The script with which keepalived checks the health of the local API server.
#[derive(Debug, Clone, Serialize)]
pub struct CheckScript<'a> {
    /// The port of the local API server that the health check script probes.
    pub port: u16,
    /// The directory with the TLS certificates of the k3s server, escaped for use between single
    /// quotes in the health check script.
    pub tls_dir: &'a str,
    /// The path of the recorded CA of the cluster. If the file exists, the script fails on a
    /// server with an unrelated CA.
    pub cluster_ca_file: &'a str,
    /// The path of the heartbeat file, which the node daemon writes and keepalived's health
    /// check script truncates.
    pub heartbeat_file: &'a str,
    /// The path of the file that is not empty while this host is the only API server.
    pub only_server_file: &'a str,
    /// The path of the file that flannel writes at each start, after it has chosen the node's address.
    pub flannel_subnet_file: &'a str,
    /// The path of the keepalived track file that lowers the VRRP priority. The health check script
    /// writes 0 to the file if the node daemon has no heartbeat and the API server is live.
    pub unready_file: &'a str,
    /// The path of the keepalived track file that releases the VIP. The health check script writes
    /// the file if the node daemon has no heartbeat.
    pub unhealthy_file: &'a str,
}

impl CheckScript<'_> {
    /// Renders the script with which keepalived checks the health of the local API server.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "keepalived/check_apiserver.sh",
            include_str!("../keepalived/check_apiserver.sh.tera"),
            self,
        )
    }
}

/// The drop-in that makes systemd restart keepalived and create the state file.
#[derive(Debug, Clone, Serialize)]
pub struct KeepalivedDropIn<'a> {
    /// The directory of the k3s state file that keepalived tracks, relative to `/run`.
    pub runtime_directory: &'a str,
    /// The path of the track file to which the k3s unit writes the state of k3s.
    pub state_file: &'a str,
}

impl KeepalivedDropIn<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "keepalived/keepalived.service.conf",
            include_str!("../keepalived/keepalived.service.conf.tera"),
            self,
        )
    }
}

/// The drop-in with which the k3s unit notifies keepalived when k3s becomes ready or stops.
#[derive(Debug, Clone, Serialize)]
pub struct K3sDropIn<'a> {
    /// The directory of the k3s state file that keepalived tracks, relative to `/run`.
    pub runtime_directory: &'a str,
    /// The path of the file to which the k3s unit writes the state of k3s, and which keepalived
    /// tracks.
    pub state_file: &'a str,
    /// The path of the [`CheckScript`].
    pub check_script: &'a str,
}

impl K3sDropIn<'_> {
    /// Renders the systemd drop-in with which the k3s unit notifies keepalived.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "keepalived/k3s-server.service.conf",
            include_str!("../keepalived/k3s-server.service.conf.tera"),
            self,
        )
    }
}

/// The drop-in that keeps systemd-networkd from removing the VIP. The file has no variables.
#[derive(Debug, Clone, Serialize)]
pub struct NetworkdDropIn {}

impl NetworkdDropIn {
    /// Renders the drop-in that keeps systemd-networkd from removing the VIP.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "keepalived/networkd.conf",
            include_str!("../keepalived/networkd.conf.tera"),
            self,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V3: KeepalivedConfig<'_> = KeepalivedConfig {
        track_file: "track_file",
        realtime_limit: "vrrp_rlimit_rttime",
        state_file: "/run/keepalived-smartup/api-down",
        unready_file: "/run/keepalived-smartup/api-unready",
        unhealthy_file: "/run/keepalived-smartup/api-unhealthy",
        check_script: "/usr/libexec/keepalived/check_apiserver.sh",
        interface: "eth0",
        router_id: 10,
        priority: 12,
        version: 3,
        advert_interval: "0.1",
        auth_pass: None,
        node: "10.0.0.11",
        unicast_peers: &[],
        vip: "10.0.0.10/24",
        ipv6: false,
    };

    #[test]
    fn version_3() {
        insta::assert_snapshot!(V3.render().unwrap());
    }

    #[test]
    fn version_2_with_a_password_on_an_old_keepalived() {
        let config = KeepalivedConfig {
            track_file: "vrrp_track_file",
            realtime_limit: "vrrp_rlimit_rtime",
            version: 2,
            advert_interval: "1",
            auth_pass: Some("mypasswd"),
            ..V3
        };
        insta::assert_snapshot!(config.render().unwrap());
    }

    #[test]
    fn unicast() {
        let peers = ["10.0.0.12".to_owned(), "10.0.0.13".to_owned()];
        insta::assert_snapshot!(
            KeepalivedConfig {
                unicast_peers: &peers,
                ..V3
            }
            .render()
            .unwrap()
        );
    }

    #[test]
    fn ipv6() {
        insta::assert_snapshot!(
            KeepalivedConfig {
                node: "fd00::11",
                vip: "fd00::10/64",
                ipv6: true,
                ..V3
            }
            .render()
            .unwrap()
        );
    }

    #[test]
    fn check_script() {
        let script = CheckScript {
            port: 9443,
            tls_dir: "/var/lib/rancher/k3s/server/tls",
            cluster_ca_file: "/var/lib/smartup/server-ca.crt",
            heartbeat_file: "/run/keepalived-smartup/heartbeat",
            only_server_file: "/run/keepalived-smartup/only-server",
            flannel_subnet_file: "/run/flannel/subnet.env",
            unready_file: "/run/keepalived-smartup/api-unready",
            unhealthy_file: "/run/keepalived-smartup/api-unhealthy",
        };
        insta::assert_snapshot!(script.render().unwrap());
    }

    #[test]
    fn drop_ins() {
        let state_file = "/run/keepalived-smartup/api-down";
        insta::assert_snapshot!(
            "keepalived_drop_in",
            KeepalivedDropIn {
                runtime_directory: "keepalived-smartup",
                state_file
            }
            .render()
            .unwrap()
        );
        insta::assert_snapshot!(
            "k3s_drop_in",
            K3sDropIn {
                check_script: "/usr/libexec/keepalived/check_apiserver.sh",
                runtime_directory: "keepalived-smartup",
                state_file
            }
            .render()
            .unwrap()
        );
    }
}
