//! Reads the key `firewall`, whose value is a mode or a mapping.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::keys::{
    config_keys, mapping_schema, merged_keys, optional, read_mapping, required, with_default,
};
use super::table::{ValueReader, parse_flag};
use super::tree::{YamlNode, YamlValue};
use super::value::{ConfigValue, choice_schema, remove_keyword, variable_schema};
use crate::{AllowedFrom, AllowedPort, FirewallMode, PortSpec};

const EXAMPLE: &str = "`firewall: {mode: auto, allow: [{port: 9100/tcp}]}`";
const ENTRY_EXAMPLE: &str = "`{port: 9100/tcp, from: anywhere}`";
const MODES: [&str; 3] = ["auto", "firewalld", "none"];

merged_keys! {
    /// The firewall mode and the additional open ports of a host.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
    #[serde(default)]
    pub struct FirewallSettings {
        /// Host firewall mode. `auto` adds rules to firewalld or ufw if one of them is active, and
        /// installs no firewall. `firewalld` installs and starts firewalld. `none` leaves the host
        /// firewall unchanged. In every mode, only nodes and pods can reach etcd and the kubelet.
        /// Defaults to `auto`.
        #[arg(long = "firewall")]
        pub mode: Option<FirewallMode> = optional("mode"),
        /// Additional ports to open. Entries of a host are added to the top-level list.
        #[arg(skip)]
        pub allow: Vec<AllowedPort> = optional("allow"),
    }
}

config_keys! {
    /// A port to open.
    struct AllowedPortKeys {
        /// Port or port range with its protocol, for example 9100/tcp or 30000-30010/udp.
        port: Option<PortSpec> =
            required("port", "set `port` to a value such as 9100/tcp or 30000-30010/udp"),
        /// Clients that can connect. `nodes` restricts the port to the nodes and pods of the cluster,
        /// even without a host firewall. Defaults to `nodes`.
        from: AllowedFrom = with_default("from", AllowedFrom::Nodes),
    }
}

impl ConfigValue for FirewallSettings {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        if matches!(node.value, YamlValue::Table(_)) {
            return read_mapping(reader, node, key, EXAMPLE);
        }
        Some(Self {
            mode: FirewallMode::read(reader, node, key),
            ..Self::default()
        })
    }

    fn schema() -> Value {
        let mut schema = mapping_schema::<Self>();
        remove_keyword(&mut schema, "type");
        schema["anyOf"] = json!([{ "enum": MODES }, variable_schema(), { "type": "object" }]);
        schema
    }
}

impl FirewallSettings {
    pub fn mode(&self) -> FirewallMode {
        self.mode.unwrap_or_default()
    }
}

impl ConfigValue for FirewallMode {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let text = reader.scalar_text(&node, key)?;
        match text.parse::<Self>() {
            Ok(mode) => return Some(mode),
            Err(error) if parse_flag(&text).is_ok() => reader.report_with_hint(
                node.at,
                error.to_string(),
                "use `auto` to add rules to the active firewall, or `none` to leave the firewall \
                 unchanged",
            ),
            Err(error) => reader.report_problem(node.at, error.to_string()),
        }
        None
    }

    fn schema() -> Value {
        choice_schema(&MODES)
    }
}

impl ConfigValue for AllowedPort {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, _: &'static str) -> Option<Self> {
        let keys: AllowedPortKeys =
            read_mapping(reader, node, "the entry of firewall.allow", ENTRY_EXAMPLE)?;
        Some(Self {
            port: keys.port?,
            from: keys.from,
        })
    }

    fn schema() -> Value {
        mapping_schema::<AllowedPortKeys>()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::ClusterSpec;
    use crate::file::FileProblems;

    /// Returns the settings of a host with the keys `own`.
    fn merged(top: &str, own: &str) -> Result<Value, FileProblems> {
        let text = format!("{top}\nvip: 10.0.0.10\nhosts: [{{{own} host: a, role: server}}]");
        ClusterSpec::parse(&text, |_| None).map(|cluster| json!(cluster.hosts[0].settings.firewall))
    }

    #[test]
    fn the_mode_of_a_host_replaces_and_its_ports_add() {
        assert_eq!(merged("", ""), Ok(json!({ "mode": null, "allow": [] })));

        let top = "firewall: {mode: firewalld, allow: [{port: 9100/tcp}]}";
        let shared = json!({ "port": "9100/tcp", "from": "nodes" });
        assert_eq!(
            merged(top, "firewall: {mode: none, allow: [{port: 9100/tcp}]},"),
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
