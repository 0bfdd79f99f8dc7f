//! Templates of the k3s unit, and of the drop-ins for that unit, the kubelet and NetworkManager.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The systemd unit of a k3s server or agent, for hosts on which no package provides the unit.
#[derive(Debug, Serialize)]
pub struct K3sUnit<'a> {
    /// The k3s role: `server` or `agent`.
    pub role: &'a str,
    pub binary: &'a str,
    /// The path of the environment file of the k3s systemd unit.
    pub env: &'a str,
    pub docker: bool,
}

impl K3sUnit<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "k3s/unit.service",
            include_str!("../k3s/unit.service.tera"),
            self,
        )
    }
}

/// The drop-in that prevents NetworkManager from managing the pod network interfaces. The template
/// has no variables.
#[derive(Debug, Serialize)]
pub struct NetworkManagerDropIn {}

impl NetworkManagerDropIn {
    /// Renders the drop-in that prevents `NetworkManager` from managing the pod network interfaces.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "k3s/networkmanager.conf",
            include_str!("../k3s/networkmanager.conf.tera"),
            self,
        )
    }
}

/// The kubelet drop-in that enables the graceful node shutdown. The template has no variables.
#[derive(Debug, Serialize)]
pub struct KubeletShutdown {}

impl KubeletShutdown {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "k3s/kubelet-shutdown.conf",
            include_str!("../k3s/kubelet-shutdown.conf.tera"),
            self,
        )
    }
}

/// The systemd drop-in that prevents a server from starting without its datastore.
#[derive(Debug, Serialize)]
pub struct DataGuard<'a> {
    /// The data directory of k3s, with each `%` doubled.
    pub data_dir: &'a str,
}

impl DataGuard<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "k3s/data-guard.conf",
            include_str!("../k3s/data-guard.conf.tera"),
            self,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit() {
        let unit = K3sUnit {
            role: "server",
            binary: "/usr/local/bin/k3s",
            env: "/etc/k3s/k3s-server.env",
            docker: false,
        };
        insta::assert_snapshot!("server_unit", unit.render().unwrap());
        let unit = K3sUnit {
            role: "agent",
            env: "/etc/k3s/k3s-agent.env",
            docker: true,
            ..unit
        };
        insta::assert_snapshot!("agent_unit_with_docker", unit.render().unwrap());
    }

    #[test]
    fn network_manager() {
        insta::assert_snapshot!(NetworkManagerDropIn {}.render().unwrap());
    }
}
