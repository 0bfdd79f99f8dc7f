//! Tests the recognition of the administrator's rules.

use super::*;
use crate::requirements::tests::port;

fn omits_api(restrictions: &[Restriction]) -> bool {
    OmittedRules::select(vec![port("9443/tcp")], restrictions).contains(&port("9443/tcp"))
}

#[test]
fn a_rich_rule_that_an_open_port_would_bypass_is_a_restriction() {
    for (priority, rest, expected) in [
        ("", "port port='9443' protocol='tcp' accept", true),
        ("", "port port='9000-9500' protocol='tcp' log accept", true),
        ("", "port port='9443' protocol='udp' accept", false),
        ("", "port port='22' protocol='tcp' accept", false),
        ("", "source-port port='9443' protocol='tcp' accept", false),
        ("", "port port='9443' protocol='tcp' drop", false),
        (
            "priority='-1' ",
            "port port='9443' protocol='tcp' drop",
            false,
        ),
        (
            "priority='10' ",
            "port port='9443' protocol='tcp' drop",
            true,
        ),
        ("", "accept", false),
    ] {
        let rule = format!("rule {priority}family='ipv4' source address='10.0.0.0/28' {rest}");
        let found = of_rich_rule(&rule.replace('\'', "\""), &Services::new());
        assert_eq!(omits_api(&found), expected, "{rule}");
    }
}

#[test]
fn a_ufw_rule_for_some_clients_is_a_restriction() {
    for (rule, expected) in [
        ("input -p tcp --dport 9443 -s 10.0.0.0/28 -j ACCEPT", true),
        ("input -i wg0 -p tcp --dport 9443 -j ACCEPT", true),
        (
            "input -p tcp -m multiport --dports 22,9440:9450 -s fd00::/64 -j ACCEPT",
            true,
        ),
        (
            "input -p tcp --dport 9443 -s 10.0.0.1 -j ufw-user-limit-accept",
            true,
        ),
        ("input -p tcp --dport 9443 -j ACCEPT", false),
        ("input -p tcp --dport 9443 -s 10.0.0.1 -j DROP", false),
        ("input -s 10.42.0.0/16 -j ACCEPT", false),
        ("forward -p tcp --dport 9443 -s 10.0.0.1 -j ACCEPT", false),
    ] {
        let found = of_ufw_rules(&format!("*filter\n-A ufw-user-{rule}\nCOMMIT\n"));
        assert_eq!(omits_api(&found), expected, "{rule}");
    }
}
