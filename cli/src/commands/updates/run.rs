//! `smartup updates run`: updates nodes now.

use clap::{ArgGroup, Args};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{BasicConsole as _, Result};
use updates_api::api::{FixRequest, FixRollout};
use updates_api::{CveId, NamePattern};
use updates_client::fix::{check_outcomes, run_fix};
use updates_client::immediate::request_update;
use updates_client::node_requests::select_nodes;
use updates_client::objects::UpdateObjects;
use updates_client::plan::run_preview::preview_run;

use super::parse_argument;
use crate::commands::api_target::ApiTargetArgs;
use crate::commands::args::ConfirmArgs;
use crate::output::{self, StatusLines, Terminal, require_confirmation};
use crate::signals::stop_on_signal;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("fix").args(["security", "package", "cve"]).multiple(true))]
#[command(group = ArgGroup::new("selection").args(["nodes", "all"]).required(true))]
pub struct RunUpdateCommand {
    /// Names of the nodes to update
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Update all nodes, or all nodes of the pilot
    #[arg(long)]
    all: bool,
    /// Install only the missing security fixes, regardless of their delay, with at most one reboot per node
    #[arg(long)]
    security: bool,
    /// Install only the newest version of this package, regardless of its delay (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = parse_argument::<NamePattern>)]
    package: Vec<NamePattern>,
    /// Install only the fix for this vulnerability, regardless of its delay (repeatable)
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    #[arg(value_parser = |id: &str| parse_argument::<CveId>(&id.to_uppercase()))]
    cve: Vec<CveId>,
    /// Evict the pods of running Jobs without waiting (requires --security, --package or --cve)
    #[arg(long, requires = "fix")]
    evict_jobs: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl RunUpdateCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let (objects, nodes) = target.open_nodes(&self.nodes).await?;
        if self.security || !self.package.is_empty() || !self.cve.is_empty() {
            return self.install_fix(target, &objects, nodes).await;
        }

        let effect = "This updates these nodes now, without waiting for a maintenance window";
        let confirm = |preview: &str| self.announce(target, &objects, effect, preview);
        request_update(&objects, &nodes, confirm, output::print_progress).await?;
        if !objects.dry_run {
            output::print_line("Run `smartup updates status --watch` to follow the progress.")?;
        }
        Ok(())
    }

    /// Installs the requested fixes on `nodes`, or on all nodes if `nodes` is empty.
    async fn install_fix(
        &self,
        target: &ApiTargetArgs,
        objects: &UpdateObjects,
        nodes: Vec<String>,
    ) -> Result<()> {
        let mut request = FixRequest {
            packages: self.package.clone(),
            cves: self.cve.clone(),
            security: self.security,
            evict_jobs: self.evict_jobs,
            ..FixRequest::new(objects.api_time().await?)
        };

        let selected = select_nodes(objects, &nodes).await?;
        let preview = Box::pin(preview_run(objects, &selected, Some(&request))).await?;
        let targets = request.targets().collect::<Vec<_>>().join(", ");
        let effect = if self.security {
            let mut fixes = vec!["all missing security fixes".to_owned()];
            let others = request
                .targets()
                .filter(|t| *t != FixRequest::SECURITY_TARGET);
            fixes.extend(others.map(|target| format!("the fix for {target}")));
            let fixes = fixes.join(" and ");
            format!("This installs {fixes} now, with at most one reboot per node")
        } else {
            format!("This installs the fix for {targets} now, on each node that lacks it")
        };
        self.announce(target, objects, &effect, &preview)?;

        // An empty list would also select the nodes that keep their own updater.
        let manager = objects.read_manager().await?;
        let nodes = if !manager.spec.valid.pilot_nodes.is_empty() {
            Terminal.warn("the nodes outside the pilot do not get this fix from smartup");
            selected
        } else if nodes.is_empty() && selected.len() < objects.node_labels().await?.len() {
            Terminal.warn("the nodes that keep their own updater do not get this fix from smartup");
            selected
        } else {
            nodes
        };

        // The request must not age during the prompt.
        request.at = Time(objects.api_time().await?);
        let rollout = FixRollout {
            nodes: nodes.into_iter().collect(),
            request: request.clone(),
        };
        let mut display = StatusLines::start();
        let show = move |lines| display.show(lines);
        let outcomes = run_fix(objects, rollout, &stop_on_signal()?, &Terminal, show).await?;
        if objects.dry_run {
            return output::print_line(format!("requested {targets} (dry run)"));
        }

        let printed = outcomes.iter().try_for_each(output::print_line);
        check_outcomes(&request, &outcomes).and(printed)
    }

    /// Shows the drains and reboots. Prompts for confirmation, except with `--yes` or `--dry-run`.
    fn announce(
        &self,
        target: &ApiTargetArgs,
        objects: &UpdateObjects,
        effect: &str,
        preview: &str,
    ) -> Result<()> {
        let text = format!("{effect}:\n{preview}\n");
        if objects.dry_run {
            output::print_text(&text)?;
        } else if self.confirm.yes {
            anstream::eprint!("{text}");
        } else {
            require_confirmation(&target.describe_target()?, &text)?;
        }
        Ok(())
    }
}
