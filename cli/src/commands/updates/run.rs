//! `smartup updates run`: updates nodes now.

use clap::{ArgGroup, Args};
use cluster::updates::client::{REQUEST_TIMEOUT, UpdateObjects};
use cluster::updates::fix::{check_outcomes, run_fix};
use cluster::updates::immediate::request_update;
use cluster::updates::node_requests::select_nodes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::Result;
use updates_api::api::{FixRequest, FixRollout, NodeUpdate};
use updates_api::{CveId, NamePattern};

use super::{parse_argument, print_line};
use crate::commands::api_target::ApiTargetArgs;
use crate::output::Terminal;
use crate::signals::stop_on_signal;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("fix").multiple(true)))]
pub struct RunUpdateCommand {
    /// Names of the nodes to update
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
    /// Install the fix from --package or --cve on all nodes
    #[arg(long, conflicts_with = "nodes", requires = "fix")]
    all: bool,
    /// Install only the newest version of this package, regardless of its delay (repeatable)
    #[arg(long, value_name = "NAME", group = "fix", value_delimiter = ',')]
    #[arg(value_parser = parse_argument::<NamePattern>)]
    package: Vec<NamePattern>,
    /// Install only the fix for this vulnerability, regardless of its delay (repeatable)
    #[arg(long, value_name = "ID", group = "fix", value_delimiter = ',')]
    #[arg(value_parser = |id: &str| parse_argument::<CveId>(&id.to_uppercase()))]
    cve: Vec<CveId>,
}

impl RunUpdateCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        if !self.package.is_empty() || !self.cve.is_empty() {
            return self.install_fix(&objects).await;
        }

        request_update(&objects, &self.nodes, print_line).await?;
        if !objects.dry_run {
            anstream::println!("Run `smartup updates status --watch` to follow the progress.");
        }
        Ok(())
    }

    async fn install_fix(self, objects: &UpdateObjects) -> Result<()> {
        let nodes = select_nodes(objects, &self.nodes).await?;
        let request = FixRequest {
            at: Time(objects.api_time().await?),
            packages: self.package,
            cves: self.cve,
            install: false,
        };
        let rollout = FixRollout {
            nodes: self.nodes.into_iter().collect(),
            request: request.clone(),
        };

        let outcomes = run_fix(objects, rollout, &stop_on_signal()?, &Terminal).await?;
        if objects.dry_run {
            let targets = request.targets().collect::<Vec<_>>().join(", ");
            let reports = objects.read_node_updates().await?;
            for node in nodes {
                let found = describe_available(&reports, &node, &request).unwrap_or_default();
                anstream::println!("{node}: look up and install {targets}{found} (dry run)");
            }
            return Ok(());
        }

        for outcome in &outcomes {
            anstream::println!("{outcome}");
        }
        check_outcomes(&request, &outcomes)
    }
}

/// Names the versions of the requested packages that the last check of `node` found, if any.
fn describe_available(reports: &[NodeUpdate], node: &str, request: &FixRequest) -> Option<String> {
    let is_of_node = |report: &&NodeUpdate| report.metadata.name.as_deref() == Some(node);
    let status = reports.iter().find(is_of_node)?.status.as_ref()?;
    let available = status.packages.as_ref()?.available.iter();
    let builds: Vec<_> = available
        .filter(|u| request.packages.iter().any(|p| p.matches(u.name.name())))
        .map(|u| u.name.to_string())
        .collect();
    (!builds.is_empty()).then(|| format!("; the last check found {}", builds.join(", ")))
}
