//! The systemd unit of the node daemon, which runs on every host.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The name of the systemd unit that runs the node daemon.
pub const UNIT: &str = "smartup-node.service";

/// The template context of the systemd unit that runs the node daemon.
#[derive(Debug, Serialize)]
pub struct DaemonUnit<'a> {
    pub binary: &'a str,
    pub nft: &'a str,
    /// The path of the node filter's saved nftables ruleset, which the unit loads at its start.
    pub saved_rules: &'a str,
    /// The directory of the marker file that fails the health endpoint when k3s stops, relative to
    /// `/run`.
    pub runtime_directory: &'a str,
    /// The name of the k3s systemd unit, which starts after the node filter's ruleset is loaded.
    pub k3s_unit: &'a str,
}

impl DaemonUnit<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../daemon/node.service.tera");
        render_template("daemon/node.service", text, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit() {
        let unit = DaemonUnit {
            binary: "/usr/local/sbin/smartup-node",
            nft: "/usr/sbin/nft",
            saved_rules: "/var/lib/smartup/nodes.nft",
            runtime_directory: "smartup-node",
            k3s_unit: "k3s-server.service",
        };
        insta::assert_snapshot!("unit", unit.render().unwrap());
    }
}
