//! The fuzzing entry point for the parsers of firewall and sshd output.

use crate::firewalld::zone_file::xml_tags;
use crate::other_firewalls::{iptables_filters, nft_filters};
use crate::restrictions::{of_rich_rule, of_ufw_rules};
use crate::settings::{Services, parse_network};
use crate::ssh::configured_ports;
use crate::ufw::command::AddedRules;
use crate::ufw::is_yes;
use crate::{FirewallRule, PortRange};

/// Passes `text` to each parser for firewall rules, zone files, ports and networks.
pub fn read_output(text: &str) {
    nft_filters(text);
    iptables_filters(text);
    is_yes(text, "ENABLED");
    let _ = AddedRules::parse(text);
    of_rich_rule(text, &Services::new());
    of_ufw_rules(text);
    let _ = configured_ports(text);
    xml_tags(text.as_bytes());
    if let Ok(ports) = text.parse::<PortRange>() {
        assert_eq!(ports.to_string().parse(), Ok(ports));
    }
    if let Some(net) = parse_network(text) {
        let rule = FirewallRule::Source { net: net.trunc() };
        let json = serde_json::to_string(&rule).expect("a rule is serializable");
        assert_eq!(serde_json::from_str::<FirewallRule>(&json).ok(), Some(rule));
    }
}
