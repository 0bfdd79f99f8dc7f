//! Detects the administrator's own nftables and iptables rules, which smartup does not change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use config::json::{lenient, read_or_default};
use serde::Deserialize;
use serde_json::Value;
use system::Machine;

use crate::NodeFilter;

/// The name prefixes of chains that other software, such as Kubernetes, Docker or fail2ban,
/// creates. The drop rules in such a chain do not count as a host firewall.
const IGNORED_CHAINS: [&str; 9] = [
    "KUBE-", "CNI-", "FLANNEL", "DOCKER", "LIBVIRT_", "NETAVARK", "f2b-", "cali-", "CILIUM",
];
/// The name prefixes of nftables tables that do not count as the administrator's own firewall.
const IGNORED_TABLES: [&str; 9] = [
    "firewalld",
    NodeFilter::TABLE,
    "kube-proxy",
    "flannel",
    "docker",
    "libvirt",
    "netavark",
    "f2b-",
    "cali",
];

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a description of each nftables or iptables firewall that filters incoming traffic.
pub(crate) async fn active_firewalls(machine: &Machine) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(json) = command_output(machine, "nft", &["-j", "list", "ruleset"]).await {
        match nft_filters(&json) {
            Some(tables) => found.extend(
                tables
                    .iter()
                    .map(|table| format!("nftables table '{table}' filters incoming traffic")),
            ),
            None => found.push(
                "nftables may filter incoming traffic (cannot parse `nft -j list ruleset`)".into(),
            ),
        }
    }

    // `nft` may be missing, or the rules may be in the legacy iptables tables.
    for binary in [
        "iptables-legacy-save",
        "iptables-save",
        "ip6tables-legacy-save",
        "ip6tables-save",
    ] {
        if !found.is_empty() {
            break;
        }
        let Some(save) = command_output(machine, binary, &["-t", "filter"]).await else {
            continue;
        };

        let tool = binary.trim_end_matches("-save");
        if iptables_filters(&save) {
            found.push(format!("{tool} filters incoming traffic"));
        } else if let Some(line) = unrecognized_refusal(&save) {
            found.push(format!(
                "{tool} may filter incoming traffic (cannot parse '{line}')"
            ));
        }
    }

    found
}

/// Runs a binary and returns stdout. Returns `None` if the binary is missing or fails.
async fn command_output(machine: &Machine, binary: &str, args: &[&str]) -> Option<String> {
    machine
        .run(binary, args, COMMAND_TIMEOUT)
        .await
        .ok()
        .filter(system::CommandOutput::success)
        .map(|out| out.stdout)
}

/// A summary of a netfilter chain: whether the chain itself drops or rejects packets, and the
/// chains that the chain jumps to.
#[derive(Debug, Default)]
struct NftChain {
    refuses: bool,
    next: BTreeSet<String>,
}

/// Returns true if the chain `from`, or a chain that is reachable from that chain, can drop or
/// reject a packet.
fn may_refuse(chains: &BTreeMap<String, NftChain>, from: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(name) = pending.pop() {
        if !seen.insert(name) || IGNORED_CHAINS.iter().any(|o| name.starts_with(o)) {
            continue;
        }
        let Some(chain) = chains.get(name) else {
            continue;
        };
        if chain.refuses {
            return true;
        }
        pending.extend(chain.next.iter().map(String::as_str));
    }
    false
}

/// The output of `nft -j list ruleset` (libnftables-json(5)).
#[derive(Deserialize)]
struct Ruleset {
    nftables: Vec<RulesetEntry>,
}

/// An object in the JSON output of an nftables ruleset: a chain or a rule. Both fields are `None`
/// for other objects, such as tables and sets.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RulesetEntry {
    #[serde(deserialize_with = "lenient")]
    chain: Option<ChainOrRule>,
    #[serde(deserialize_with = "lenient")]
    rule: Option<ChainOrRule>,
}

/// An nftables chain or rule. A chain has `name`, `hook` and `policy`. A rule has `chain` and
/// `expr`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ChainOrRule {
    #[serde(deserialize_with = "lenient")]
    family: Option<String>,
    #[serde(deserialize_with = "lenient")]
    table: Option<String>,
    #[serde(deserialize_with = "lenient")]
    name: String,
    #[serde(deserialize_with = "lenient")]
    hook: String,
    #[serde(deserialize_with = "lenient")]
    policy: String,
    #[serde(deserialize_with = "lenient")]
    chain: String,
    expr: Value,
}

/// The argument of an nftables `jump` or `goto` verdict, which names the target chain.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Jump {
    #[serde(deserialize_with = "lenient")]
    target: Option<String>,
}

/// An iptables match or target in an nftables rule.
#[derive(Default, Deserialize)]
#[serde(default)]
struct XtExtension {
    #[serde(rename = "type", deserialize_with = "lenient")]
    kind: String,
    #[serde(deserialize_with = "lenient")]
    name: String,
}

/// Returns the tables that filter incoming traffic, such as `inet filter`, from the output of
/// `nft -j list ruleset`. Returns `None` if the output is not a ruleset.
pub(crate) fn nft_filters(json: &str) -> Option<BTreeSet<String>> {
    if json.trim().is_empty() {
        return Some(BTreeSet::new());
    }
    let all: Ruleset = serde_json::from_str(json).ok()?;

    let mut tables: BTreeMap<String, BTreeMap<String, NftChain>> = BTreeMap::new();
    let mut input_chains: Vec<(String, String)> = Vec::new();

    for object in &all.nftables {
        let (o, chain) = match (&object.chain, &object.rule) {
            (Some(chain), _) => (chain, chain.name.clone()),
            (None, Some(rule)) => (rule, rule.chain.clone()),
            (None, None) => continue,
        };
        let (Some(family), Some(name)) = (&o.family, &o.table) else {
            continue;
        };
        if IGNORED_TABLES.iter().any(|t| name.starts_with(t)) {
            continue;
        }

        let id = format!("{family} {name}");
        let entry = tables
            .entry(id.clone())
            .or_default()
            .entry(chain.clone())
            .or_default();
        if o.hook == "input" {
            input_chains.push((id, chain));
        }
        entry.refuses |= o.policy == "drop";
        collect_verdicts(&o.expr, entry);
    }

    input_chains.retain(|(table, chain)| may_refuse(&tables[table], chain));
    Some(input_chains.into_iter().map(|(table, _)| table).collect())
}

/// Records all verdicts of a rule expression in `chain`, including verdicts in maps and iptables
/// targets.
fn collect_verdicts(expr: &Value, chain: &mut NftChain) {
    match expr {
        Value::Array(all) => all.iter().for_each(|e| collect_verdicts(e, chain)),
        Value::Object(all) => {
            for (key, value) in all {
                match key.as_str() {
                    "drop" | "reject" => chain.refuses = true,
                    "jump" | "goto" => chain.next.extend(read_or_default::<Jump>(value).target),
                    "xt" => {
                        let XtExtension { kind, name } = read_or_default(value);
                        chain.refuses |= kind == "target" && (name == "REJECT" || name == "DROP");
                    }
                    _ => collect_verdicts(value, chain),
                }
            }
        }
        _ => {}
    }
}

/// Returns true if the output of `iptables-save` shows that the INPUT chain filters incoming
/// traffic.
pub(crate) fn iptables_filters(save: &str) -> bool {
    let mut chains: BTreeMap<String, NftChain> = BTreeMap::new();
    for line in save.lines() {
        if let Some((name, rest)) = line.strip_prefix(':').and_then(|l| l.split_once(' ')) {
            chains.entry(name.into()).or_default().refuses |= rest.starts_with("DROP");
        } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|l| l.split_once(' '))
        {
            let words: Vec<&str> = rule.split(' ').collect();
            let target = words
                .windows(2)
                .find(|w| matches!(w[0], "-j" | "-g"))
                .map(|w| w[1]);
            let chain = chains.entry(name.into()).or_default();
            match target {
                Some("DROP" | "REJECT") => chain.refuses = true,
                Some(other) => _ = chain.next.insert(other.to_owned()),
                None => {}
            }
        }
    }

    may_refuse(&chains, "INPUT")
}

/// Returns a line of `iptables-save` that has an unknown format and may drop or reject packets.
fn unrecognized_refusal(save: &str) -> Option<&str> {
    save.lines()
        .filter(|line| !line.starts_with(['#', ':']) && !line.starts_with("-A "))
        .find(|line| {
            let line = line.to_uppercase();
            line.contains("DROP") || line.contains("REJECT")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nft(objects: &str) -> BTreeSet<String> {
        nft_filters(&format!(
            r#"{{"nftables": [{{"metainfo": {{"version": "1.0.6"}}}}, {objects}]}}"#
        ))
        .unwrap()
    }

    const ACCEPTING: &str = r#"{"table": {"family": "inet", "name": "filter", "handle": 1}},
        {"chain": {"family": "inet", "table": "filter", "name": "input", "type": "filter", "hook": "input", "prio": 0, "policy": "accept"}}"#;

    #[test]
    fn a_table_with_nothing_but_empty_chains_is_no_firewall() {
        assert!(nft(ACCEPTING).is_empty());
        assert!(nft_filters("").unwrap().is_empty());
    }

    #[test]
    fn an_unrecognized_ruleset_is_not_empty() {
        for text in ["{}", r#"{"nftables": {}}"#, "table inet filter {\n}"] {
            assert_eq!(nft_filters(text), None, "{text}");
        }
    }

    #[test]
    fn a_policy_a_verdict_a_map_or_a_jump_may_refuse() {
        let dropping = ACCEPTING.replace("accept", "drop");
        let rule = |chain: &str, expr: &str| {
            format!(
                r#"{{"rule": {{"family": "inet", "table": "filter", "chain": "{chain}", "handle": 9, "expr": [{expr}]}}}}"#
            )
        };
        let with = |chain: &str, expr: &str| format!("{ACCEPTING}, {}", rule(chain, expr));
        let jump = with("input", r#"{"jump": {"target": "inner"}}"#);
        for closed in [
            dropping,
            with(
                "input",
                r#"{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}"#,
            ),
            with(
                "input",
                r#"{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [["invalid", {"drop": null}]]}}}"#,
            ),
            with(
                "input",
                r#"{"counter": {"packets": 0, "bytes": 0}}, {"xt": {"type": "target", "name": "REJECT"}}"#,
            ),
            format!("{jump}, {}", rule("inner", r#"{"drop": null}"#)),
        ] {
            assert_eq!(
                nft(&closed),
                BTreeSet::from(["inet filter".to_owned()]),
                "{closed}"
            );
        }
        for open in [
            jump.clone(),
            with("elsewhere", r#"{"drop": null}"#),
            with(
                "input",
                r#"{"xt": {"type": "match", "name": "comment"}}, {"accept": null}"#,
            ),
            format!(
                "{}, {}",
                with("input", r#"{"jump": {"target": "KUBE-FIREWALL"}}"#),
                rule("KUBE-FIREWALL", r#"{"drop": null}"#)
            ),
            // A cycle of chains is a configuration error, but must not cause an infinite loop.
            format!(
                "{jump}, {}",
                rule("inner", r#"{"goto": {"target": "inner"}}"#)
            ),
            ACCEPTING
                .replace("\"filter\"", "\"firewalld\"")
                .replace("accept", "drop"),
            ACCEPTING
                .replace("\"input\", \"prio\"", "\"forward\", \"prio\"")
                .replace("accept", "drop"),
        ] {
            assert!(nft(&open).is_empty(), "{open}");
        }
    }

    /// The output of `iptables-save` on a k3s node that has the chains of kube-proxy and flannel,
    /// but no host firewall.
    const K3S: &str = "\
*filter
:INPUT ACCEPT [0:0]
:FORWARD DROP [0:0]
:KUBE-FIREWALL - [0:0]
-A INPUT -m comment --comment \"kubernetes health check service ports\" -j KUBE-NODEPORTS
-A INPUT -j KUBE-FIREWALL
-A KUBE-FIREWALL -m mark --mark 0x8000/0x8000 -j DROP
COMMIT
";

    #[test]
    fn iptables() {
        assert!(!iptables_filters(K3S) && !iptables_filters(""));
        assert!(iptables_filters(
            &K3S.replace(":INPUT ACCEPT", ":INPUT DROP")
        ));
        assert!(iptables_filters(&K3S.replace(
            "-A INPUT -j KUBE-FIREWALL",
            "-A INPUT -p tcp -j REJECT --reject-with tcp-reset"
        )));
        assert!(iptables_filters(&format!(
            "{K3S}-A INPUT -j mine\n-A mine -s 10.0.0.1/32 -j DROP\n"
        )));
    }

    #[test]
    fn an_unrecognized_iptables_rule_may_filter() {
        assert_eq!(unrecognized_refusal(&format!("# drop\n\n{K3S}")), None);
        for line in ["--append INPUT --jump REJECT", "chain INPUT policy drop"] {
            assert_eq!(unrecognized_refusal(&format!("{K3S}{line}\n")), Some(line));
        }
    }
}
