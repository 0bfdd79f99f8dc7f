//! `smartup updates set-stage`, `suspend` and `resume`.

use clap::Args;
use control::updates::client::REQUEST_TIMEOUT;
use control::updates::edits::{patch_manager, patch_node_labels};
use engine::Result;
use updates::NodePolicy;
use updates::edit::{ManagerEdit, NodeEdit};

use super::{parse_argument, print_line};
use crate::commands::api_target::ApiTargetArgs;

#[derive(Debug, Args)]
pub struct SetStageCommand {
    /// Names of the nodes
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Stage of the nodes: fast, slow, stable, or auto to let the operator choose
    #[arg(value_name = "STAGE", value_parser = parse_argument::<NodePolicy>)]
    policy: NodePolicy,
}

impl SetStageCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        patch_node_labels(
            &target.open_objects(REQUEST_TIMEOUT).await?,
            &self.nodes,
            NodeEdit::Policy(self.policy),
            print_line,
        )
        .await
    }
}

#[derive(Debug, Args)]
pub struct SuspendCommand {
    /// Names of the nodes to suspend [default: the whole cluster]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Emergency stop for the whole cluster: also abort the updates that have not modified their
    /// host yet
    #[arg(long, conflicts_with = "nodes")]
    abort: bool,
}

impl SuspendCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let edit = if self.abort {
            ManagerEdit::SuspendAndAbort
        } else {
            ManagerEdit::Suspend
        };
        edit_cluster_or_nodes(target, &self.nodes, edit, NodeEdit::Suspend).await
    }
}

#[derive(Debug, Args)]
pub struct ResumeCommand {
    /// Names of the nodes to resume [default: the whole cluster]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

impl ResumeCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        edit_cluster_or_nodes(target, &self.nodes, ManagerEdit::Resume, NodeEdit::Resume).await
    }
}

async fn edit_cluster_or_nodes(
    target: &ApiTargetArgs,
    nodes: &[String],
    cluster_edit: ManagerEdit,
    node_edit: NodeEdit,
) -> Result<()> {
    let objects = target.open_objects(REQUEST_TIMEOUT).await?;
    if nodes.is_empty() {
        patch_manager(&objects, &[cluster_edit], print_line).await
    } else {
        patch_node_labels(&objects, nodes, node_edit, print_line).await
    }
}
