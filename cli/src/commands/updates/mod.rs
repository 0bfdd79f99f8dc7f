//! `smartup updates …`: shows and manages the updates of the nodes.

mod bans;
mod check;
mod history;
pub(super) mod node_requests;
mod nodes;
mod plan;
mod report;
mod rollback;
mod run;
mod share;
mod status;
mod test_notification;
mod time_argument;

use std::process::ExitCode;
use std::str::FromStr;

use clap::{Args, Subcommand};
use config::InvalidInput;
use system::{Machine, Result};

use super::api_target::ApiTargetArgs;
use super::args::DryRunArgs;

/// Manage the automatic patching of the nodes
///
/// The smartup operator installs package updates and reboots the nodes. The update settings are
/// stored in a custom resource, the UpdateManager, which you can also edit with kubectl.
///
/// To get started, run `smartup enable-updates`. The subcommands need only the Kubernetes API, and
/// accept a kubeconfig or --server. With a cluster config, NODE can also be the name of a host in the config.
#[derive(Debug, Args)]
pub struct UpdatesCommand {
    #[command(subcommand)]
    command: UpdatesAction,
}

#[derive(Debug, Subcommand)]
enum UpdatesAction {
    /// Show the update status of each node
    ///
    /// With -o json or -o yaml, prints the UpdateManager, the custom resource that holds the update
    /// settings and the status of all nodes.
    #[command(after_help = "\
Examples:
  # Follow the progress of a rollout
  smartup updates status --watch

  # List all banned and suspect versions
  smartup updates status --bans

  # Print the UpdateManager of another kubeconfig context
  smartup updates status --context production -o yaml")]
    Status(WithTarget<status::UpdatesStatusCommand>),
    /// Prevent specific package versions or live patches from being installed
    ///
    /// A ban does not roll back nodes that have already installed the update. For those nodes, run
    /// `smartup updates rollback NODE`.
    #[command(after_help = "\
Examples:
  # Ban a version of a Debian package
  smartup updates ban bash=5.2.15-2+b8

  # Ban a build of an RPM package
  smartup updates ban bash-5.1.8-9.el9.x86_64")]
    Ban(WithDryRun<bans::BanCommand>),
    /// Allow banned or suspect versions again
    ///
    /// A ban lasts until you run this command. If VERSION is suspect, the command releases all
    /// versions of the failed update that are not banned. One node must then complete each released
    /// version before the other nodes start it.
    #[command(after_help = "\
Examples:
  # Remove the ban on a version of a Debian package
  smartup updates unban bash=5.2.15-2+b8

  # Try a kernel again that failed to boot on a node
  smartup updates unban kernel/6.12.2-amd64")]
    Unban(WithDryRun<bans::UnbanCommand>),
    /// Pause updates for the cluster or for specific nodes
    ///
    /// No new update starts until you run `smartup updates resume`. Updates in progress continue,
    /// unless you pass --abort. Then only a running installation ends, and the command lists the
    /// nodes that are still busy or cordoned.
    #[command(after_help = "\
Examples:
  # Pause updates for the whole cluster
  smartup updates suspend

  # Pause updates for one node
  smartup updates suspend node1

  # Stop a rollout in an emergency
  smartup updates suspend --abort")]
    Suspend(WithDryRun<nodes::SuspendCommand>),
    /// Resume updates for the cluster or for specific nodes
    ///
    /// Nodes that you suspended by name remain suspended until you resume those nodes by name.
    #[command(after_help = "\
Examples:
  # Resume updates for the cluster
  smartup updates resume

  # Resume updates for one node
  smartup updates resume node1")]
    Resume(WithDryRun<nodes::ResumeCommand>),
    /// Check for available updates on all nodes now
    ///
    /// The command does not wait for the results. Run `smartup updates status` to see them.
    #[command(after_help = "\
Examples:
  # Request a check, and watch the results
  smartup updates check
  smartup updates status --watch")]
    Check(WithDryRun<check::CheckCommand>),
    /// Preview the next updates, and show what would block a drain
    ///
    /// Shows when each node would be updated in the next seven days, which packages would be
    /// installed, and whether the node would be drained or rebooted. Also shows whether the node
    /// could undo a bad update. The times are estimates. A failed update or an unhealthy cluster can
    /// delay the remaining updates.
    ///
    /// If smart updates are not enabled, shows what would block the drain of each node, and which
    /// applications would be down. A read-only kubeconfig suffices for that.
    #[command(after_help = "\
Examples:
  # Show the plan
  smartup updates plan

  # Print the packages of each node as YAML
  smartup updates plan -o yaml")]
    Plan(WithTarget<plan::PlanUpdatesCommand>),
    /// Approve the planned updates
    ///
    /// If the UpdateManager resource sets `approval: manual`, updates wait for your approval. This
    /// command approves the packages, kernel live patches and reboots that `smartup updates plan`
    /// shows. If the plan has changed since you reviewed it, the command fails and approves
    /// nothing. In that case, review the new plan and approve its ID.
    #[command(after_help = "\
Examples:
  # Review the plan, and then approve the plan by its ID
  smartup updates plan
  smartup updates approve 3f9a0c1b7d2e")]
    Approve(WithDryRun<plan::ApproveCommand>),
    /// Show the past updates of each node, with old and new versions
    ///
    /// For the latest failed update of each node, also shows the end of the package manager's
    /// output.
    ///
    /// Each host keeps its history, even after `smartup disable`. To read the history from
    /// the hosts, use a cluster config or --local. A kubeconfig provides only the last ten updates
    /// and the last 100 package changes of each node.
    #[command(after_help = "\
Examples:
  # Show the history of all nodes
  smartup updates history

  # Show what happened last night
  smartup updates history --since 12h

  # Print the history of one node as JSON
  smartup updates history node1 -o json")]
    History(WithTarget<history::HistoryCommand>),
    /// Report the missing security fixes, or whether the nodes are affected by a CVE
    ///
    /// Shows one row for each source package, with its CVEs, its severity and the date of the fix.
    /// Also reports the end of support for the Linux distribution. On k3s, also reports a newer patch
    /// release and the end of support for Kubernetes. JSON, YAML and CSV add the versions and the
    /// installed fixes.
    ///
    /// With --host, --local or a cluster config, the command works without the operator and without
    /// a cluster. Each host then refreshes its package lists. The command installs nothing.
    ///
    /// The exit code is 1 if the fixes of a node are unknown, for example after a failed check.
    #[command(after_help = "\
Examples:
  # Find out which nodes are affected by a vulnerability
  smartup updates report --cve CVE-2026-12345

  # Check two hosts over SSH
  smartup updates report --host admin@node1,admin@node2

  # Export the report of all hosts
  smartup updates report -f cluster.yaml -o csv > fixes.csv

  # Check whether this host lacks a security fix
  sudo smartup updates report --local --exit-code")]
    Report(WithTarget<report::ReportCommand>),
    /// Update nodes now, without waiting for a maintenance window
    ///
    /// The command shows which nodes may be drained and rebooted, and prompts for confirmation. The
    /// nodes are updated before any other waiting node. The request expires if the update cannot
    /// start within one hour.
    ///
    /// Bans and exclusions still apply, and so does the delay of the node's stage. A node also still
    /// waits while updates are suspended, or while a safety check blocks the update, such as
    /// PodDisruptionBudgets or the etcd quorum check.
    ///
    /// With --security, --package or --cve, the nodes install only those fixes and their
    /// dependencies, regardless of delays and soak times. A canary goes first, and every safety
    /// check applies. A second such command joins the first. The command waits for the result. The
    /// command fails if a node may still lack a fix, or if there is nothing to install for a
    /// package or an ID.
    #[command(after_help = "\
Examples:
  # Update two nodes now
  smartup updates run node1 node2

  # Update all nodes now
  smartup updates run --all

  # Install all missing security fixes on all nodes now
  smartup updates run --all --security

  # Install the newest OpenSSL on one node now
  smartup updates run node1 --package openssl

  # Install the newest OpenSSL on all nodes now
  smartup updates run --all --package openssl

  # Fix one vulnerability on all nodes now, without a prompt
  smartup updates run --all --cve CVE-2026-12345 --yes")]
    Run(WithDryRun<run::RunUpdateCommand>),
    /// Restore the package versions from before an update
    ///
    /// Bans the versions of the latest update of each NODE. The operator then drains one node at a
    /// time, restores the previous packages, reboots the host if required, and checks the node. The
    /// command also works on a Broken node, outside maintenance windows, and while updates are
    /// suspended.
    ///
    /// If you run the command on NODE itself and that host has no access to the Kubernetes API, the
    /// command acts like --offline. An agent node has no access unless you pass a kubeconfig.
    ///
    /// A rollback cannot undo the effects of package scripts, such as the migration of a database.
    #[command(after_help = "\
Examples:
  # Preview the rollback of the latest update of a node
  smartup updates rollback node2 --dry-run

  # Roll back all nodes that have installed a version
  smartup updates rollback --package bash=5.2.15-2+b8

  # Roll back this host without the Kubernetes API
  sudo smartup updates rollback --offline")]
    Rollback(WithDryRun<rollback::RollbackCommand>),
    /// Send a test notification to the webhook
    ///
    /// The operator sends the notification with the URL, template and CAs of real notifications.
    /// The command waits for the result, and fails if the webhook does not accept the notification.
    #[command(after_help = "\
Examples:
  # Check that notifications arrive
  smartup updates test-notification")]
    TestNotification(WithDryRun<test_notification::TestNotificationCommand>),
    /// Let another cluster see which updates this cluster has installed
    ///
    /// Use this command to make a production cluster install each update only after a staging
    /// cluster has installed it.
    ///
    /// Run the command against the staging cluster. It prints a kubeconfig that can read only the
    /// staging cluster's rollout status. Keep the output secret. In the production cluster, store
    /// the kubeconfig in a Secret, and add the staging cluster to `rollout.upstreamClusters` in the
    /// UpdateManager resource.
    #[command(after_help = "\
Examples:
  # Create a kubeconfig that lets production read the rollout status of staging
  (umask 077; smartup updates share -f staging.yaml > staging.kubeconfig)")]
    Share(WithDryRun<share::ShareCommand>),
}

/// The arguments of a read-only command, combined with the flags that select the cluster.
#[derive(Debug, Args)]
struct WithTarget<T: Args> {
    #[command(flatten)]
    command: T,
    #[command(flatten)]
    target: ApiTargetArgs,
}

/// The arguments of a command that changes objects in the cluster.
#[derive(Debug, Args)]
struct WithDryRun<T: Args> {
    #[command(flatten)]
    command: T,
    #[command(flatten)]
    api: EditArgs,
}

/// The `--dry-run` flag and the target flags.
#[derive(Debug, Args)]
struct EditArgs {
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    target: ApiTargetArgs,
}

impl EditArgs {
    fn into_target(self) -> ApiTargetArgs {
        self.target.with_dry_run(self.dry_run.enabled)
    }
}

impl UpdatesCommand {
    pub async fn run(self, machine: &Machine) -> Result<ExitCode> {
        match self.command {
            UpdatesAction::Status(c) => c.command.run(&c.target).await,
            UpdatesAction::Ban(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Unban(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Suspend(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Resume(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Check(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Plan(c) => c.command.run(&c.target).await,
            UpdatesAction::Approve(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::History(c) => c.command.run(&c.target).await,
            UpdatesAction::Report(c) => return c.command.run(&c.target).await,
            UpdatesAction::TestNotification(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Rollback(c) => return Box::pin(c.command.run(machine, c.api)).await,
            UpdatesAction::Run(c) => c.command.run(&c.api.into_target()).await,
            UpdatesAction::Share(c) => c.command.run(&c.api.into_target()).await,
        }
        .map(|()| ExitCode::SUCCESS)
    }
}

/// Parses a command-line value. The error contains only the reason, because clap prints the
/// argument name and the value.
fn parse_argument<T: FromStr<Err = InvalidInput>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|e: InvalidInput| e.reason)
}
