//! Drains a node before its k3s minor version changes, and uncordons the node afterwards.
//!
//! Kubernetes requires the drain (kubernetes.io/docs/tasks/administer-cluster/cluster-upgrade),
//! because a kubelet with another minor version can restart every container on its node.

use std::cell::Cell;

use async_trait::async_trait;
use config::{Role, shorten_list};
use k3s::K3sHost;
use kube::Client;
use kubernetes::{DrainOptions, DrainRules};
use system::{Error, Host, Result, Step, StepState};
use tokio::time::Instant;

use crate::membership::Membership;

/// The annotation value that marks a node as cordoned for a k3s upgrade.
pub const CORDON_REASON: &str = "k3s upgrade";
/// The maximum number of pods that an error message lists.
const MAX_LISTED_PODS: usize = 5;

/// The node name and API access for draining and uncordoning this host's node during a k3s upgrade.
/// An agent node uses the kubelet's credentials, which permit cordoning that node and evicting its
/// pods, but no surge. A rolling upgrade therefore drains an agent node before the job starts.
#[derive(Debug, Clone)]
pub(crate) struct UpgradeDrain {
    k3s: K3sHost,
    node: String,
    role: Role,
    url: String,
}

impl UpgradeDrain {
    pub fn new(k3s: &K3sHost, membership: &Membership) -> Result<Self> {
        Ok(Self {
            k3s: k3s.clone(),
            node: k3s.node_name()?.to_string(),
            role: membership.role,
            url: membership.api_url(),
        })
    }

    async fn client(&self) -> Result<Client> {
        let kubeconfig = match self.role {
            Role::Server => k3s::paths::kubeconfig(&self.k3s, Role::Server),
            Role::Agent => k3s::paths::kubelet_kubeconfig(&self.k3s),
        };
        k3s::api_client(&self.k3s, &kubeconfig, Some(&self.url)).await
    }

    /// Returns the step that drains this host's node before a k3s upgrade.
    pub fn drain_step(&self) -> impl Step + 'static {
        DrainStep {
            drain: self.clone(),
            done: Cell::new(false),
        }
    }

    /// Returns the step that uncordons this host's node after a k3s upgrade.
    pub fn uncordon_step(&self) -> impl Step + 'static {
        UncordonStep {
            drain: self.clone(),
        }
    }

    /// Uncordons the node after a failed upgrade, and returns `error`. If the node cannot be
    /// uncordoned, appends the reason to `error`.
    pub async fn uncordon_after(&self, mut error: Error) -> Error {
        if let Err(uncordon_error) = self.uncordon().await {
            error.message = format!(
                "{} (node {} is still cordoned: {})",
                error.message, self.node, uncordon_error.message
            );
        }
        error
    }

    async fn uncordon(&self) -> Result<()> {
        kubernetes::uncordon_for(&self.client().await?, &self.node, None, CORDON_REASON).await?;
        Ok(())
    }

    /// Returns false if no other node is Ready and schedulable, in which case evicted pods could
    /// not start anywhere. Always returns true on an agent node, which is not allowed to list nodes
    /// and whose cluster has at least one server.
    async fn has_other_nodes(&self, client: &Client) -> Result<bool> {
        if self.role == Role::Agent {
            return Ok(true);
        }
        let nodes = kubernetes::list_nodes(client).await?;
        Ok(nodes
            .iter()
            .any(|n| n.name != self.node && n.is_ready() && !n.cordoned))
    }
}

/// The step that cordons this host's node and evicts its pods before a k3s upgrade.
struct DrainStep {
    drain: UpgradeDrain,
    /// True after the drain has finished. Any pod that has started on the node since then tolerates
    /// the cordon.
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

        let found = kubernetes::find_obstacles(&client, node, &DrainRules::default())
            .await
            .map_err(|e| {
                Error::failed(format!(
                    "cannot check the pods on {node}: {}",
                    kubernetes::describe_api_error(&e)
                ))
            })?;

        if !found.blocked.is_empty() {
            return Err(Error::refused(format!(
                "cannot drain {node} before the minor version upgrade: {}",
                shorten_list(&found.blocked, MAX_LISTED_PODS, "; ")
            ))
            .hint(
                "move or delete these pods, or run `smartup upgrade` again with --no-drain added. \
                 Without a drain, the upgrade can restart the containers on the node",
            ));
        }

        let mut parts = vec![format!(
            "cordon the node and evict its pods ({})",
            found.left
        )];
        parts.extend(found.waits().map(|wait| format!("wait: {wait}")));
        Ok(StepState::drifted(shorten_list(
            &parts,
            MAX_LISTED_PODS,
            "; ",
        )))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let options = DrainOptions {
            timeout: host.deadline.saturating_duration_since(Instant::now()),
            rules: DrainRules::default(),
            reason: CORDON_REASON.into(),
            stop: host.stop.clone(),
        };

        let client = self.drain.client().await?;
        let name = self.name();
        kubernetes::drain_node(&client, &self.drain.node, &options, |message| {
            host.report_waiting(&name, message);
        })
        .await?;

        self.done.set(true);
        Ok(())
    }
}

/// The step that uncordons this host's node after a k3s upgrade, unless the node was cordoned for
/// another reason.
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
        let cordoned =
            kubernetes::is_cordoned_for(&client, &self.drain.node, CORDON_REASON).await?;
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
