//! `smartup updates rollback`: restores the package versions from before an update.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::prompt_target;
use serde::Serialize;
use system::platform::require_linux;
use system::{BasicConsole as _, Machine, Result};
use updates_agent::LocalRollback;
use updates_api::PackageId;
use updates_client::node_requests::format_results;
use updates_client::rollback::RollbackPlan;
use updates_packages::detect;

use super::{EditArgs, parse_argument};
use crate::commands::args::ConfirmArgs;
use crate::exit;
use crate::local::undiscovered_host;
use crate::output::{FormatArgs, Terminal, print_data, print_dry_run, require_confirmation};
use crate::signals::stop_on_signal;

#[derive(Debug, Args)]
pub struct RollbackCommand {
    /// Names of the nodes to roll back [default with --package: all nodes]
    #[arg(value_name = "NODE", required_unless_present_any = ["package", "offline"])]
    nodes: Vec<String>,
    /// Roll back the update that installed this package version, and ban only this version, e.g.
    /// bash=5.2.15-2+b8 or bash-5.1.8-9.el9.x86_64
    #[arg(long, value_name = "NAME=VERSION", value_parser = parse_argument::<PackageId>)]
    package: Option<PackageId>,
    /// Roll back this host without the Kubernetes API, and therefore without a drain, health checks
    /// or a reboot
    #[arg(long, conflicts_with_all = ["nodes", "file", "kubeconfig", "context", "server"])]
    offline: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    format: FormatArgs,
}

impl RollbackCommand {
    pub(super) async fn run(self, machine: &Machine, api: EditArgs) -> Result<ExitCode> {
        let dry_run = api.dry_run.enabled;
        let target = api.into_target();
        if self.offline {
            return self.run_offline(machine, dry_run).await;
        }

        let (objects, nodes) = match target.open_nodes(&self.nodes).await {
            Ok(opened) => opened,
            Err(error) if target.is_local() && self.names_only_this_host(machine).await => {
                Terminal.warn(&format!(
                    "continuing without the Kubernetes API: {}",
                    error.chain()
                ));
                return self.run_offline(machine, dry_run).await;
            }
            Err(error) => {
                Terminal.notice(
                    "To roll back without the Kubernetes API, run `smartup updates rollback \
                     --offline` on the host.",
                );
                return Err(error);
            }
        };

        let plan = RollbackPlan::read(&objects, &nodes, self.package.as_ref()).await?;
        if dry_run {
            return print_dry_run(plan.preview().await?, self.format.output);
        }

        let effect = "This drains and rolls back one node at a time, and may reboot the hosts";
        self.announce(&target.describe_target()?, effect, &plan.describe())?;
        let results = plan.run(&stop_on_signal()?, &Terminal).await?;

        print_data(&results, self.format.output, |all| format_results(all))?;
        Terminal.notice(
            "The versions stay banned on all nodes. To allow a version again, run `smartup updates \
             unban VERSION`.",
        );
        Ok(exit::report_code(
            results.iter().all(|result| result.failure.is_none()),
        ))
    }

    async fn names_only_this_host(&self, machine: &Machine) -> bool {
        let host = Box::pin(undiscovered_host(machine).rediscover()).await;
        host.and_then(|host| host.node_name())
            .is_ok_and(|name| self.nodes == [name.to_string()])
    }

    async fn run_offline(&self, machine: &Machine, dry_run: bool) -> Result<ExitCode> {
        require_linux("an offline rollback")?;
        let host = crate::local::undiscovered_host(machine);
        let rollback = LocalRollback::find(&host, &detect, self.package.as_ref()).await?;
        if dry_run {
            return print_dry_run(rollback.changes(), self.format.output);
        }

        let effect = "This rolls back the host without a drain";
        self.announce(&prompt_target::this_host(), effect, &rollback.changes())?;
        let result = OfflineResult {
            packages: rollback.packages(),
            reboot_reason: rollback.execute(&host, &detect).await?,
        };

        print_data(&result, self.format.output, OfflineResult::describe)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Shows the changes, and prompts for confirmation unless `--yes` is set.
    fn announce(&self, target: &str, effect: &str, changes: &[String]) -> Result<()> {
        let text = format!("{effect}:\n  {}\n", changes.join("\n  "));
        if self.confirm.yes {
            Terminal.notice(text.trim_end());
            return Ok(());
        }

        require_confirmation(target, &text)
    }
}

/// The result of a rollback without the Kubernetes API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct OfflineResult {
    packages: Vec<PackageId>,
    /// The reason why the host requires a reboot, if any.
    reboot_reason: Option<String>,
}

impl OfflineResult {
    fn describe(&self) -> String {
        let done = "The previous packages are restored. When the node reaches the Kubernetes API, \
                    the operator stops the removed versions on all nodes.";
        match &self.reboot_reason {
            Some(reason) => format!("{done}\nReboot the host to complete the rollback: {reason}"),
            None => done.into(),
        }
    }
}
