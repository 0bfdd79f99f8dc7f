//! Parsers of what firewalls and sshd print, for the fuzz targets.

use crate::other_firewalls::{iptables_filters, nft_filters};
use crate::settings::parse_network;
use crate::ssh::configured_ports;
use crate::ufw::is_yes;
use crate::ufw_command::AddedRules;
use crate::zone_file::xml_tags;
use crate::{FirewallRule, PortRange};

/// Reads rules, zones and ports.
pub fn read_output(text: &str) {
    nft_filters(text);
    iptables_filters(text);
    is_yes(text, "ENABLED");
    AddedRules::parse(text);
    configured_ports(text);
    xml_tags(text.as_bytes());
    if let Ok(ports) = text.parse::<PortRange>() {
        assert_eq!(ports.to_string().parse(), Ok(ports));
    }
    if let Some(net) = parse_network(text) {
        let rule = FirewallRule::Source { net: net.trunc() };
        let json = serde_json::to_string(&rule).expect("it can be written");
        assert_eq!(serde_json::from_str::<FirewallRule>(&json).ok(), Some(rule));
    }
}
