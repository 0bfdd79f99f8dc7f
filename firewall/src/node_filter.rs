//! The node filter: an nftables table that restricts cluster-internal ports to nodes and pods.
//!
//! The table is independent of the host firewall. A packet must pass both.

use std::collections::BTreeSet;
use std::net::IpAddr;

use async_trait::async_trait;
use config::PortSpec;
use ipnet::IpNet;
use system::{
    Context as _, FileStep, Host, Machine, PackageStep, ProbeResult, Result, Step, StepPlan,
    StepState, UndoneChange,
};
use templates::daemon::UNIT;
use templates::firewall::{NodeFilterRules, RestrictedPorts, SourceNetwork};

use crate::RulesetWatch;
use crate::binaries::{has_nft, list_table, run_nft};
use crate::change::{ChangeHistory, FirewallChange};

/// The path of the empty file that allows the node daemon to load the node filter.
const ENABLED_MARKER: &str = "/var/lib/smartup/node-filter.enabled";
/// The path of the temporary file for a new ruleset of the node filter, until nft accepts the
/// ruleset.
const NEW_RULES: &str = "/var/lib/smartup/nodes.nft.new";

/// The configuration of the nftables node filter: the restricted ports, and the sources that can
/// reach those ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFilter {
    /// The IP addresses of the cluster's nodes, which can reach the restricted ports.
    pub nodes: BTreeSet<IpAddr>,
    /// The pod and service networks, which can reach the restricted ports.
    pub pods: Vec<IpNet>,
    /// The source networks that the node filter admits only to the etcd ports. A joining server
    /// connects to etcd before its Node exists.
    pub servers: Vec<IpNet>,
    /// The ports that the node filter blocks for every source that is not explicitly allowed.
    pub ports: Vec<PortSpec>,
}

impl NodeFilter {
    pub(crate) const TABLE: &'static str = "smartup_nodes";
    /// The path of the last ruleset that nft accepted. The node daemon's unit loads this file at
    /// boot.
    pub const SAVED_RULES: &'static str = "/var/lib/smartup/nodes.nft";

    /// Returns true if a setup has enabled the node filter. `smartup adopt` does not.
    ///
    /// # Errors
    /// Fails if smartup's state directory cannot be read.
    pub fn is_enabled(machine: &Machine) -> Result<bool> {
        machine.fs.exists(ENABLED_MARKER)
    }

    /// Returns the step that installs `nft`. The step does not enable `nftables.service`.
    pub fn package_step() -> PackageStep {
        PackageStep {
            package: "nftables",
            binary: "nft",
            unit: None,
        }
    }

    /// Returns the steps that enable the node filter. The first step records the filter in the
    /// journal, so that `reset` deletes the nftables table.
    pub fn enable_plan() -> StepPlan {
        let mut plan = StepPlan::default();
        plan.push(RecordStep);
        plan.push(FileStep::new(ENABLED_MARKER, ""));
        plan
    }

    /// Returns the step that waits until the node daemon has loaded the nftables table.
    pub fn rules_step() -> impl Step + 'static {
        RulesStep
    }

    /// Returns true if the kernel has the table of the node filter with its drop rules. Returns
    /// false if `nft` is not installed.
    ///
    /// # Errors
    /// Fails if `nft` cannot read the ruleset, for example without root privileges.
    pub async fn is_loaded(machine: &Machine) -> Result<bool> {
        Ok(has_nft(machine)? && loaded_rules(machine).await?.is_some())
    }

    /// Returns the node addresses in the saved ruleset, which are available while k3s is down. The
    /// set is empty if the node daemon has saved no ruleset.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn saved_nodes(machine: &Machine) -> Result<BTreeSet<IpAddr>> {
        let rules = machine.fs.read_text(Self::SAVED_RULES)?;
        Ok(rules.as_deref().map_or_default(parse_nodes))
    }

    /// Replaces the node filter's nftables table atomically, and saves the ruleset for the next
    /// boot. An identical saved ruleset is not written again.
    async fn load(&self, machine: &Machine) -> Result<()> {
        let rules = self.rules().render()?;
        if machine
            .fs
            .read_to_string(Self::SAVED_RULES)
            .is_ok_and(|saved| saved == rules)
        {
            return run_nft(machine, &["-f", Self::SAVED_RULES]).await.map(drop);
        }
        machine
            .fs
            .write_atomically(NEW_RULES, rules.as_bytes(), 0o644)?;
        run_nft(machine, &["-f", NEW_RULES]).await?;
        machine
            .fs
            .rename(NEW_RULES, Self::SAVED_RULES)
            .context(format!("cannot write {}", Self::SAVED_RULES))
    }

    fn rules(&self) -> NodeFilterRules<'static> {
        let (nodes4, nodes6) = self.nodes.iter().partition(|a| a.is_ipv4());
        let ports = self.ports.iter().map(|spec| RestrictedPorts {
            protocol: spec.protocol.as_str(),
            ports: spec.ports.to_string(),
        });
        NodeFilterRules {
            table: Self::TABLE,
            nodes4,
            nodes6,
            pods: self.pods.iter().map(source_network).collect(),
            servers: self.servers.iter().map(source_network).collect(),
            restricted: ports.collect(),
        }
    }
}

/// Returns the elements of the address sets in a rendered ruleset.
fn parse_nodes(rules: &str) -> BTreeSet<IpAddr> {
    rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("elements ="))
        .flat_map(|set| set.split([' ', ',']))
        .filter_map(|element| element.parse().ok())
        .collect()
}

fn source_network(network: &IpNet) -> SourceNetwork {
    SourceNetwork {
        family: if network.addr().is_ipv4() {
            "ip"
        } else {
            "ip6"
        },
        network: network.trunc().to_string(),
    }
}

/// Returns the `nft` listing of the node filter's table, or `None` if the table is missing or was
/// flushed.
async fn loaded_rules(machine: &Machine) -> Result<Option<String>> {
    let listing = list_table(machine, NodeFilter::TABLE).await?;
    Ok(listing.filter(|listing| has_final_rules(listing)))
}

/// Returns true if the `nft` listing of the node filter has a drop rule, or the `return` of a
/// filter without restricted ports.
fn has_final_rules(listing: &str) -> bool {
    listing
        .lines()
        .any(|line| line.ends_with(" drop") || line.trim() == "return")
}

/// A loader that keeps the nftables table in the kernel equal to the desired node filter.
#[derive(Debug, Default)]
pub struct NodeFilterLoader {
    /// The node filter that was loaded last. `None` if the saved ruleset was loaded instead, or if
    /// nothing was loaded yet.
    filter: Option<NodeFilter>,
    /// The `nft` listing of the node filter's table after the last load, which reveals later
    /// external changes. `None` before the first load.
    listing: Option<String>,
    /// True if the last load of the node filter opened the etcd ports to every source.
    etcd_is_open: bool,
    /// The watch on the kernel's nftables ruleset, which determines when the node filter's table
    /// must be listed again.
    ruleset: RulesetWatch,
}

impl NodeFilterLoader {
    /// Loads `desired` if the filter or the table in the kernel has changed since the last load.
    /// If the nodes are unknown, pass `None` to load the saved ruleset, if the file exists. Returns
    /// true after a load. Runs `nft` at most once per minute while nothing changes.
    ///
    /// With `open_etcd`, every source can reach etcd, which still requires a client certificate.
    /// The saved ruleset never contains that exception.
    ///
    /// # Errors
    /// Fails if nft rejects the ruleset. The previous table and the saved ruleset then remain.
    pub async fn enforce(
        &mut self,
        machine: &Machine,
        desired: Option<NodeFilter>,
        open_etcd: bool,
    ) -> Result<bool> {
        let outcome = self.load_if_changed(machine, desired, open_etcd).await;
        if outcome.is_err() {
            self.ruleset = RulesetWatch::default();
        }
        outcome
    }

    async fn load_if_changed(
        &mut self,
        machine: &Machine,
        desired: Option<NodeFilter>,
        open_etcd: bool,
    ) -> Result<bool> {
        if self.filter == desired
            && self.etcd_is_open == open_etcd
            && self.listing.is_some()
            && (!self.ruleset.needs_check() || self.listing == loaded_rules(machine).await?)
        {
            return Ok(false);
        }

        match &desired {
            Some(filter) => filter.load(machine).await?,
            None if machine.fs.exists(NodeFilter::SAVED_RULES)? => {
                run_nft(machine, &["-f", NodeFilter::SAVED_RULES]).await?;
            }
            None => return Ok(false),
        }

        if open_etcd {
            let table = NodeFilter::TABLE;
            let rule = format!("insert rule inet {table} input tcp dport 2379-2380 accept");
            run_nft(machine, &[&rule]).await?;
        }

        self.etcd_is_open = open_etcd;
        self.listing = loaded_rules(machine).await?;
        self.filter = desired;
        Ok(true)
    }
}

/// Stops the node daemon, and deletes the node filter's nftables table and saved ruleset.
pub(crate) async fn remove_filter(machine: &Machine) -> Result<UndoneChange> {
    // A running daemon would load the table again.
    if machine.systemd.is_running(UNIT).await? {
        machine.systemd.stop_unit(UNIT).await?;
    }

    let description = format!("nftables table {}", NodeFilter::TABLE);
    machine.fs.remove_file(NEW_RULES)?;
    machine.fs.remove_file(NodeFilter::SAVED_RULES)?;

    if !has_nft(machine)? || list_table(machine, NodeFilter::TABLE).await?.is_none() {
        return Ok(UndoneChange::already_gone(description));
    }
    run_nft(machine, &["delete", "table", "inet", NodeFilter::TABLE]).await?;
    Ok(UndoneChange::reverted(format!("{description} removed")))
}

struct RecordStep;

#[async_trait(?Send)]
impl Step for RecordStep {
    fn name(&self) -> String {
        "node filter".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let history = ChangeHistory::of(host)?;
        Ok(if history.0.contains(&FirewallChange::NodeFilter) {
            StepState::InSync
        } else {
            StepState::drifted("restrict the cluster-internal ports to nodes and pods")
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.journal.record(FirewallChange::NodeFilter.to_record()?)
    }
}

struct RulesStep;

#[async_trait(?Send)]
impl Step for RulesStep {
    fn name(&self) -> String {
        "node filter rules".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(if NodeFilter::is_loaded(host).await? {
            StepState::InSync
        } else {
            StepState::drifted(format!("load the nftables table {}", NodeFilter::TABLE))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.wait_for(&self.name(), "the node filter", async || {
            Ok(if NodeFilter::is_loaded(host).await? {
                ProbeResult::Done(())
            } else {
                ProbeResult::still_missing(format!(
                    "the nftables table {} is not loaded",
                    NodeFilter::TABLE
                ))
            })
        })
        .await
        .map_err(|error| {
            error.hint(format!(
                "check `journalctl -u {UNIT}`, then run the same command again"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_nodes_from_a_rendered_ruleset() {
        let nodes = ["10.0.0.11", "10.0.0.12", "fd00::11"];
        let filter = NodeFilter {
            nodes: nodes.map(|node| node.parse().unwrap()).into(),
            pods: vec!["10.42.0.0/16".parse().unwrap()],
            servers: vec!["10.0.0.13/32".parse().unwrap()],
            ports: Vec::new(),
        };

        assert_eq!(parse_nodes(&filter.rules().render().unwrap()), filter.nodes);
    }

    #[test]
    fn a_flushed_table_does_not_count_as_loaded() {
        let listing = |rules: &str| {
            format!(
                "table inet smartup_nodes {{\n\tchain input {{\n\t\ttype filter hook input \
                 priority filter - 5; policy accept;\n{rules}\t}}\n}}\n"
            )
        };
        assert!(has_final_rules(&listing("\t\ttcp dport 10250 drop\n")));
        assert!(has_final_rules(&listing("\t\treturn\n")));
        assert!(!has_final_rules(&listing("\t\tiif \"lo\" accept\n")));
        assert!(!has_final_rules(&listing("")));
    }
}
