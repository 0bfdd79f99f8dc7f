//! The status of this host, and of the cluster as this host sees it.

use std::time::Duration;

use config::{Role, format_table};
use firewall::RuleState;
use k3s::K3sHost;
use kubernetes::NodeInfo;
use remote::apply_status::ApplyStatus;
use remote::protocol::VrrpWire;
use serde::{Deserialize, Serialize};
use system::{
    ActiveState, Error, EventReporter, FileDrift, Host, Result, WrittenFile, written_files,
};
use tokio_util::sync::CancellationToken;
use updates_api::api::Overview;
use updates_installer::life_cycle::overview::read_overview;

use crate::apply_status::read_apply_status;
use crate::doctor::on_link_vip;
use crate::membership::Membership;

/// The complete status of the host and its cluster, in the format of `-o json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusReport {
    host: ThisHost,
    /// The address and the current holder of the VIP. `None` if the cluster has an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    vip: Option<VipState>,
    api: ApiState,
    nodes: MaybeKnown<Vec<NodeInfo>>,
    /// The states of the etcd members, or the reason why the states are unknown. `None` on a server
    /// whose datastore is SQLite.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd: Option<MaybeKnown<Vec<kubernetes::MemberState>>>,
    /// The status of the last config change that `apply --watch` handled. `None` on an agent node,
    /// or if `apply --watch` is not in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    apply: Option<MaybeKnown<ApplyStatus>>,
    /// The operator's verdict on the patch status. `None` on an agent node, or without the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    updates: Option<MaybeKnown<Overview>>,
}

impl StatusReport {
    /// Ranks the host's view of the cluster, with the best view first. A witness or an agent node
    /// can be outside the subnet of the VIP, and a server whose k3s is down knows no etcd members.
    pub fn view_rank(&self) -> impl Ord + use<> {
        let lacks_members = matches!(self.etcd, Some(MaybeKnown::No { .. }));
        let lacks_nodes = matches!(self.nodes, MaybeKnown::No { .. });
        let is_agent = self.host.role == Role::Agent;
        (is_agent, lacks_members, lacks_nodes, self.host.witness)
    }

    pub fn is_api_reachable(&self) -> bool {
        self.api.reachable
    }
}

/// The part of a [`StatusReport`] that needs only the Kubernetes API.
#[derive(Debug, Serialize)]
pub struct ApiReport {
    nodes: Vec<NodeInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    updates: Option<MaybeKnown<Overview>>,
}

impl ApiReport {
    /// Reads the Nodes and the operator's verdict.
    ///
    /// # Errors
    /// Fails if the Nodes cannot be listed.
    pub async fn read(client: &kube::Client, now: jiff::Timestamp) -> Result<Self> {
        let nodes = kubernetes::list_nodes(client).await?;
        let updates = read_overview(client, now).await;
        Ok(Self {
            nodes,
            updates: updates.transpose().map(MaybeKnown::of),
        })
    }

    /// Formats the report as human-readable text.
    pub fn render(&self) -> String {
        let mut text = Vec::from_iter(self.updates.as_ref().map(format_updates));
        text.push(format_nodes(&self.nodes));
        let hint = if NodeInfo::show_other_distribution(&self.nodes) {
            "To also check etcd, run `smartup doctor`."
        } else {
            "To also see etcd and the hosts, pass `-f FILE` or `--local`."
        };
        text.push(format!("\n{hint}"));
        text.join("\n")
    }
}

/// A value, or the reason why the value could not be determined.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum MaybeKnown<T> {
    Yes(T),
    No { unknown: String },
}

impl<T> MaybeKnown<T> {
    fn of(result: Result<T>) -> Self {
        result.map_or_else(|e| Self::No { unknown: e.chain() }, Self::Yes)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ThisHost {
    name: String,
    role: Role,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
    address: std::net::IpAddr,
    units: Vec<UnitReport>,
    files: Vec<WrittenFile>,
    firewall: MaybeKnown<Vec<RuleReport>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct UnitReport {
    unit: String,
    active: ActiveState,
    sub: String,
    enabled: bool,
    restarts: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct RuleReport {
    rule: String,
    zone: Option<String>,
    runtime: Option<bool>,
    permanent: Option<bool>,
}

impl From<RuleState> for RuleReport {
    fn from(state: RuleState) -> Self {
        Self {
            rule: state.rule.to_string(),
            zone: state.zone,
            runtime: state.runtime,
            permanent: state.permanent,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct VipState {
    address: String,
    /// True if this host holds the VIP.
    local: bool,
    /// The address of the host that advertises the VIP, or `None` if no host was detected.
    node_ip: MaybeKnown<Option<std::net::IpAddr>>,
    /// The name of the node that holds the VIP.
    node: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ApiState {
    url: String,
    reachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Collects the status of this host and of its cluster.
///
/// # Errors
/// Fails if smartup has not set up this host, or if the host cannot be inspected. Other failures
/// appear in the report as unknown values.
pub async fn gather_status(k3s: &K3sHost, stop: CancellationToken) -> Result<StatusReport> {
    let membership = Membership::load(k3s)?.ok_or_else(|| {
        Error::failed("smartup has not set up this host").hint(
            "pass `-f cluster.yaml` to show the status of a cluster. To make this host a node, \
             run `smartup init` or `smartup join --role ROLE --join-token-file FILE`",
        )
    })?;
    let host = Host::open(k3s, EventReporter::default(), stop, Duration::from_secs(30)).await?;

    let settings = membership
        .vrrp
        .as_ref()
        .map(VrrpWire::to_settings)
        .transpose()?;
    let url = membership.api_url();
    let kubeconfig = &k3s::paths::kubeconfig(k3s, membership.role);
    let uses_sqlite = k3s.uses_sqlite()?;

    let (nodes, api, etcd, apply, updates, firewall, holder) = tokio::join!(
        async { kubernetes::list_nodes(&k3s::api_client(k3s, kubeconfig, None).await?).await },
        k3s::check_api(k3s, kubeconfig, &url),
        async {
            match membership.role {
                Role::Server if uses_sqlite => None,
                Role::Server => Some(k3s::etcd_members_for_display(k3s).await),
                Role::Agent => Some(Err(Error::failed(
                    "the etcd status is available only on servers",
                ))),
            }
        },
        async {
            match membership.role {
                Role::Server => read_apply_status(k3s).await,
                Role::Agent => Ok(None),
            }
        },
        update_overview(k3s, &membership),
        rule_reports(&host, &membership),
        async {
            match on_link_vip(&membership, &host.facts) {
                Some(vip) => {
                    keepalived::find_vip_holder(k3s, &membership.interface, vip, settings.as_ref())
                        .await
                }
                None => Err(Error::failed("this host is not in the subnet of the VIP")),
            }
        },
    );

    let is_local = membership.holds_vip(&host.facts);
    let holder = if is_local {
        Ok(Some(membership.node_ip))
    } else {
        holder
    };
    let node = match (&holder, &nodes) {
        (Ok(Some(addr)), Ok(nodes)) => nodes
            .iter()
            .find(|n| n.address == addr.to_string())
            .map(|n| n.name.clone()),
        _ => None,
    };

    let mut units = Vec::new();
    for unit in [
        Some(k3s::paths::unit(k3s, membership.role)),
        membership.api_unit().map(str::to_owned),
    ]
    .into_iter()
    .flatten()
    {
        let state = host.systemd.unit_state(&unit).await?;
        let enabled = state.is_enabled();
        units.push(UnitReport {
            unit,
            active: state.active,
            sub: state.sub,
            enabled,
            restarts: state.restarts,
        });
    }

    Ok(StatusReport {
        host: ThisHost {
            name: k3s.node_name()?.to_string(),
            role: membership.role,
            witness: membership.witness,
            address: membership.node_ip,
            units,
            files: written_files(&host, &host.journal)?,
            firewall: MaybeKnown::of(firewall),
        },
        vip: membership.vip().map(|vip| VipState {
            address: vip.to_string(),
            local: is_local,
            node_ip: MaybeKnown::of(holder),
            node,
        }),
        api: match api {
            Ok(()) => ApiState {
                url,
                reachable: true,
                error: None,
            },
            Err(e) => ApiState {
                url,
                reachable: false,
                error: Some(e.chain()),
            },
        },
        nodes: MaybeKnown::of(nodes),
        etcd: etcd.map(MaybeKnown::of),
        apply: apply.transpose().map(MaybeKnown::of),
        updates: updates.transpose().map(MaybeKnown::of),
    })
}

async fn update_overview(k3s: &K3sHost, membership: &Membership) -> Result<Option<Overview>> {
    if membership.role == Role::Agent {
        return Ok(None);
    }
    let kubeconfig = k3s::paths::kubeconfig(k3s, membership.role);
    let client = k3s::api_client(k3s, &kubeconfig, None).await?;
    read_overview(&client, k3s.now()).await
}

async fn rule_reports(host: &Host, membership: &Membership) -> Result<Vec<RuleReport>> {
    Ok(
        firewall::firewall_state(host, &membership.firewall_rules(host))
            .await?
            .rules
            .into_iter()
            .map(RuleReport::from)
            .collect(),
    )
}

/// Formats a status report as human-readable text.
pub fn render_status(report: &StatusReport) -> String {
    format!(
        "{}\n\n{}",
        format_cluster(report),
        format_host(report, "THIS HOST  ")
    )
}

pub fn format_cluster(report: &StatusReport) -> String {
    let StatusReport {
        vip,
        api,
        nodes,
        etcd,
        apply,
        updates,
        ..
    } = report;

    let mut text = Vec::from_iter(updates.as_ref().map(format_updates));
    text.push(match &api.error {
        None => format!("API     {} is reachable", api.url),
        Some(reason) => format!("API     {} is UNREACHABLE: {reason}", api.url),
    });
    text.extend(vip.as_ref().map(|vip| match (&vip.node_ip, &vip.node) {
        (MaybeKnown::Yes(Some(_)), Some(node)) => {
            format!("VIP     {} is held by {node}", vip.address)
        }
        (MaybeKnown::Yes(Some(addr)), None) => format!("VIP     {} is held by {addr}", vip.address),
        (MaybeKnown::Yes(None), _) => format!("VIP     {} is NOT held by any server", vip.address),
        (MaybeKnown::No { unknown }, _) => {
            format!(
                "VIP     cannot determine which server holds {}: {unknown}",
                vip.address
            )
        }
    }));

    if let Some(MaybeKnown::Yes(status)) = apply {
        text.push(format!("CONFIG  {status}"));
    }

    text.push(String::new());
    text.push(match nodes {
        MaybeKnown::No { unknown } => format!("NODES   unknown: {unknown}"),
        MaybeKnown::Yes(nodes) => format_nodes(nodes),
    });

    match etcd {
        None => text.extend([
            String::new(),
            "ETCD    not used (the datastore is SQLite)".to_owned(),
        ]),
        Some(MaybeKnown::No { unknown }) => {
            text.extend([String::new(), format!("ETCD    unknown: {unknown}")]);
        }
        Some(MaybeKnown::Yes(members)) => {
            let rows = members
                .iter()
                .map(|m| {
                    vec![
                        m.name.clone(),
                        m.kind().into(),
                        m.health(),
                        m.address.clone(),
                    ]
                })
                .collect();
            text.extend([
                String::new(),
                format_table(&["etcd member", "role", "health", "address"], rows),
            ]);
        }
    }

    text.join("\n")
}

/// Formats the status of the reporting host. The first line starts with `title`.
pub fn format_host(report: &StatusReport, title: &str) -> String {
    let host = &report.host;
    let mut text = vec![format!(
        "{title} {} ({}, {})",
        host.name,
        host.role.config_name(host.witness),
        host.address
    )];

    for unit in &host.units {
        let boot = if unit.enabled {
            "enabled"
        } else {
            "NOT enabled"
        };
        text.push(format!(
            "  {:<20} {} ({}), {boot}, {}",
            unit.unit,
            unit.active,
            unit.sub,
            config::pluralize(unit.restarts, "restart")
        ));
    }

    text.extend(format_files(&host.files));
    text.extend(format_firewall(&host.firewall));
    text.join("\n")
}

fn format_updates(updates: &MaybeKnown<Overview>) -> String {
    match updates {
        MaybeKnown::Yes(overview) => format!("{}\n", overview.headline()),
        MaybeKnown::No { unknown } => format!("The patch status is unknown: {unknown}\n"),
    }
}

fn format_nodes(nodes: &[NodeInfo]) -> String {
    format_table(
        &["node", "role", "status", "version", "address"],
        nodes.iter().map(node_row).collect(),
    )
}

fn node_row(n: &NodeInfo) -> Vec<String> {
    let ready = match (n.ready, n.cordoned) {
        (kubernetes::Readiness::Ready, false) => "Ready".to_owned(),
        (kubernetes::Readiness::Ready, true) => "Ready,SchedulingDisabled".to_owned(),
        (kubernetes::Readiness::NotReady, _) => format!(
            "NotReady: {}",
            n.reason.as_deref().unwrap_or("no reason reported")
        ),
        (kubernetes::Readiness::Unknown, _) => {
            "Unknown: the kubelet is not posting node status".to_owned()
        }
    };
    vec![
        n.name.clone(),
        n.role.config_name(n.witness).to_owned(),
        ready,
        n.version.clone(),
        n.address.clone(),
    ]
}

fn format_files(files: &[WrittenFile]) -> Vec<String> {
    let unchanged = files
        .iter()
        .filter(|f| f.state == FileDrift::Unchanged)
        .count();
    let mut text = vec![format!(
        "  managed files        {unchanged} of {} unchanged since smartup wrote them",
        files.len()
    )];
    text.extend(
        files
            .iter()
            .filter(|f| f.state != FileDrift::Unchanged)
            .map(|f| {
                let label = if f.state == FileDrift::Modified {
                    "modified"
                } else {
                    "MISSING "
                };
                format!("    {label} {}", f.path.display())
            }),
    );
    text
}

fn format_firewall(firewall: &MaybeKnown<Vec<RuleReport>>) -> Vec<String> {
    let rules = match firewall {
        MaybeKnown::No { unknown } => {
            return vec![format!("  firewall             unknown: {unknown}")];
        }
        MaybeKnown::Yes(rules) if rules.is_empty() => {
            return vec!["  firewall             not managed by smartup".to_owned()];
        }
        MaybeKnown::Yes(rules) => rules,
    };

    let present = rules
        .iter()
        .filter(|r| r.runtime == Some(true) && r.permanent == Some(true))
        .count();
    let mut text = vec![format!(
        "  firewall             {present} of {} rules present",
        rules.len()
    )];

    for rule in rules {
        let label = match (rule.runtime, rule.permanent) {
            (Some(true), Some(true)) => continue,
            (None, _) | (_, None) => "unknown (firewalld is not running)",
            (Some(false), Some(true)) => "MISSING from the runtime configuration",
            (Some(true), Some(false)) => "MISSING from the permanent configuration",
            (Some(false), Some(false)) => "MISSING",
        };
        text.push(format!("    {label}: {}", rule.rule));
    }
    text
}
