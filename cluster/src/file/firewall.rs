//! Reads the key `firewall`, whose value is a mode or a mapping.

use super::table::{Located, ValueReader, YamlTable, parse_flag};
use super::tree::YamlNode;
use crate::{AllowedFrom, AllowedPort, FirewallMode, FirewallSettings, PortSpec};

const EXAMPLE: &str = "`firewall: {mode: auto, allow: [{port: 9100/tcp}]}`";
const ENTRY_EXAMPLE: &str = "`{port: 9100/tcp, from: anywhere}`";

/// The value of `firewall` at the top level or in one host entry.
#[derive(Default)]
pub(super) struct FirewallKeys {
    mode: Option<FirewallMode>,
    allow: Vec<AllowedPort>,
}

impl FirewallKeys {
    /// Takes the key `firewall` from `outer`.
    pub fn read(reader: &mut ValueReader<'_>, outer: &mut YamlTable) -> Self {
        if !outer.has_table("firewall") {
            return Self {
                mode: read_mode(reader, outer, "firewall"),
                allow: Vec::new(),
            };
        }
        let Some(mut table) = outer.take_table(reader, "firewall", EXAMPLE) else {
            return Self::default();
        };
        let mode = read_mode(reader, &mut table, "mode");
        let allow = table
            .take_nodes(reader, "allow")
            .into_iter()
            .flat_map(|nodes| nodes.value)
            .filter_map(|node| read_entry(reader, node))
            .collect();
        table.report_unknown_keys(reader);
        Self { mode, allow }
    }

    /// Returns the settings of a host. The mode of the host replaces the top-level mode, and the
    /// ports of the host are added to the top-level ports.
    pub fn merge(&self, host: &Self) -> FirewallSettings {
        FirewallSettings {
            mode: host.mode.or(self.mode).unwrap_or_default(),
            allow: self.allow.iter().chain(&host.allow).copied().collect(),
        }
    }
}

fn read_mode(
    reader: &mut ValueReader<'_>,
    table: &mut YamlTable,
    key: &'static str,
) -> Option<FirewallMode> {
    let text: Located<String> = table.take_value(reader, key)?;
    match text.value.parse::<FirewallMode>() {
        Ok(mode) => return Some(mode),
        Err(error) if parse_flag(&text.value).is_ok() => reader.wrong_with_hint(
            text.at,
            error.to_string(),
            "use `auto` to add rules to the active firewall, or `none` to leave the firewall \
             unchanged",
        ),
        Err(error) => reader.report_problem(text.at, error.to_string()),
    }
    None
}

fn read_entry(reader: &mut ValueReader<'_>, node: YamlNode) -> Option<AllowedPort> {
    let mut table = YamlTable::new(reader, node, "the entry of firewall.allow", ENTRY_EXAMPLE)?;
    let port: Option<Located<PortSpec>> = table.take_required(
        reader,
        "port",
        "set `port` to a value such as 9100/tcp or 30000-30010/udp",
    );
    let from: Option<Located<AllowedFrom>> = table.take_value(reader, "from");
    table.report_unknown_keys(reader);
    Some(AllowedPort {
        port: port?.value,
        from: from.map(|from| from.value).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::ClusterSpec;
    use crate::file::FileProblems;

    /// Returns the settings of a host with the keys `own`.
    fn merged(top: &str, own: &str) -> Result<Value, FileProblems> {
        let text = format!("{top}\nvip: 10.0.0.10\nhosts: [{{{own} host: a, role: server}}]");
        ClusterSpec::parse(&text, |_| None).map(|cluster| json!(cluster.hosts[0].firewall))
    }

    #[test]
    fn the_mode_of_a_host_replaces_and_its_ports_add() {
        assert_eq!(merged("", ""), Ok(json!({ "mode": "auto", "allow": [] })));

        let top = "firewall: {mode: firewalld, allow: [{port: 9100/tcp}]}";
        let shared = json!({ "port": "9100/tcp", "from": "nodes" });
        assert_eq!(
            merged(top, "firewall: none,"),
            Ok(json!({ "mode": "none", "allow": [shared] }))
        );
        let own = json!({ "port": "53-54/udp", "from": "anywhere" });
        assert_eq!(
            merged(
                top,
                "firewall: {allow: [{port: 53-54/udp, from: anywhere}]},"
            ),
            Ok(json!({ "mode": "firewalld", "allow": [shared, own] }))
        );
    }

    #[test]
    fn the_hint_for_a_boolean_names_the_modes() {
        for top in ["firewall: true", "firewall: {mode: false}"] {
            let hint = merged(top, "").unwrap_err().0.remove(0).hint.unwrap();
            assert!(hint.contains("`auto`") && hint.contains("`none`"), "{hint}");
        }
    }

    #[test]
    fn each_invalid_value_is_reported_once() {
        for value in [
            "",
            "ufw",
            "[auto]",
            "{open: []}",
            "{allow: 9100/tcp}",
            "{allow: [9100/tcp]}",
            "{allow: [{from: nodes}]}",
            "{allow: [{port: 9100}]}",
            "{allow: [{port: 9100/tcp, from: 10.0.0.0/8}]}",
        ] {
            let problems = merged(&format!("firewall: {value}"), "").unwrap_err();
            assert_eq!(problems.0.len(), 1, "{problems}");
        }
    }
}
