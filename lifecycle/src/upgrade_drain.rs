//! Pods of a node whose k3s changes its minor version: they go elsewhere before it, and may come
//! back after it. Kubernetes asks for that
//! (kubernetes.io/docs/tasks/administer-cluster/cluster-upgrade): a kubelet of another minor
//! version may restart every container of its node.

use std::cell::Cell;
use std::time::Instant;

use async_trait::async_trait;
use cluster::{Role, shorten_list};
use engine::{Error, Host, Result, Step, StepState};
use k3s::{DrainOptions, DrainRules};
use kube::Client;

use crate::membership::Membership;

/// Value of the annotation of a node that is cordoned for its upgrade.
const CORDONED_FOR: &str = "k3s upgrade";
/// Number of pods that a message names.
const NAMED: usize = 5;

/// Drain of this host's own node around its upgrade. An agent does it with the kubelet's own
/// credential, which may cordon its node and evict the pods there.
#[derive(Debug, Clone)]
pub(crate) struct UpgradeDrain {
    node: String,
    role: Role,
    url: String,
}

impl UpgradeDrain {
    pub fn new(host: &Host, membership: &Membership) -> Result<Self> {
        Ok(Self {
            node: k3s::node_name(&host.facts)?.to_string(),
            role: membership.role,
            url: membership.api_url(),
        })
    }

    async fn client(&self) -> Result<Client> {
        let kubeconfig = match self.role {
            Role::Server => k3s::paths::kubeconfig(Role::Server),
            Role::Agent => k3s::paths::kubelet_kubeconfig(),
        };
        k3s::api_client(&kubeconfig, Some(&self.url)).await
    }

    /// The step that takes the pods off the node.
    pub fn drain_step(&self) -> impl Step + 'static {
        DrainStep {
            drain: self.clone(),
            done: Cell::new(false),
        }
    }

    /// The step that lets pods onto the node again.
    pub fn uncordon_step(&self) -> impl Step + 'static {
        UncordonStep {
            drain: self.clone(),
        }
    }

    /// Lets pods onto the node again where the upgrade has failed: `why`, with what could not be
    /// done.
    pub async fn uncordon_after(&self, mut why: Error) -> Error {
        if let Err(stuck) = self.uncordon().await {
            why.what = format!(
                "{} (node {} is still cordoned: {})",
                why.what, self.node, stuck.what
            );
        }
        why
    }

    async fn uncordon(&self) -> Result<()> {
        k3s::uncordon_for(&self.client().await?, &self.node, None, CORDONED_FOR).await?;
        Ok(())
    }

    /// False on the only node that takes pods: evicted, they could start nowhere. An agent may not
    /// ask for other nodes; it has a server beside it.
    async fn has_other_nodes(&self, client: &Client) -> Result<bool> {
        if self.role == Role::Agent {
            return Ok(true);
        }
        let nodes = k3s::list_nodes(client).await?;
        Ok(nodes
            .iter()
            .any(|n| n.name != self.node && n.ready == "True" && !n.cordoned))
    }
}

/// The node is cordoned, and its pods are elsewhere.
struct DrainStep {
    drain: UpgradeDrain,
    /// Set when it was done: what has come since tolerates the cordon.
    done: Cell<bool>,
}

#[async_trait(?Send)]
impl Step for DrainStep {
    fn name(&self) -> String {
        format!("drain {}", self.drain.node)
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        if self.done.get() {
            return Ok(StepState::InSync);
        }
        let node = &self.drain.node;
        let client = self.drain.client().await?;
        if !self.drain.has_other_nodes(&client).await? {
            return Ok(StepState::InSync);
        }
        let found = k3s::find_obstacles(&client, node, &DrainRules::default()).await;
        let found = found.map_err(|e| {
            Error::failed(format!(
                "cannot list the pods on {node}: {}",
                k3s::describe_api_error(&e)
            ))
        })?;
        if !found.blocked.is_empty() {
            return Err(Error::refused(format!(
                "cannot drain {node} before the minor version upgrade: {}",
                shorten_list(&found.blocked, NAMED, "; ")
            ))
            .hint(
                "move or delete these pods, or run `smartup upgrade` again with --no-drain added. \
                 Without a drain, the upgrade can restart the containers on the node",
            ));
        }
        Ok(StepState::drifted(format!(
            "cordon the node and evict its pods ({})",
            found.left
        )))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let options = DrainOptions {
            timeout: host.deadline.saturating_duration_since(Instant::now()),
            rules: DrainRules::default(),
            why: CORDONED_FOR.into(),
            stop: host.stop.clone(),
        };
        let (client, name) = (self.drain.client().await?, self.name());
        k3s::drain_node(&client, &self.drain.node, &options, |what| {
            host.report_waiting(&name, what);
        })
        .await?;
        self.done.set(true);
        Ok(())
    }
}

/// Pods may come to the node again, unless somebody else has cordoned it.
struct UncordonStep {
    drain: UpgradeDrain,
}

#[async_trait(?Send)]
impl Step for UncordonStep {
    fn name(&self) -> String {
        format!("uncordon {}", self.drain.node)
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let client = self.drain.client().await?;
        let cordoned = k3s::is_cordoned_for(&client, &self.drain.node, CORDONED_FOR).await?;
        Ok(if cordoned {
            StepState::drifted("uncordon the node")
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        self.drain.uncordon().await
    }
}
