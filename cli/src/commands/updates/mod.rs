//! `smartup updates …`: how the nodes' updates stand, and how they are steered.

mod apply_edit;
mod bans;
mod check;
pub(super) mod client;
mod group_view;
mod halt;
mod history;
pub(super) mod node_requests;
mod nodes;
mod plan;
mod reports;
mod run;
mod share;
mod status;
mod view;
mod windows;

use std::process::ExitCode;
use std::str::FromStr;

use clap::{Args, Subcommand};
use cluster::InvalidInput;
use engine::Result;

use client::ApiReach;

/// See how the nodes' updates stand, and steer them
///
/// Run as root on a server, or from anywhere with a cluster's file or a kubeconfig. Everything can
/// be done with kubectl as well.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup updates status\n  \
    smartup updates window add '0 1 * * 1-5' 1h30m --time-zone Europe/Berlin\n  \
    smartup updates ban bash-4.2.46-34.vl7.x86_64 123-4-r5\n  \
    smartup updates policy node1 node2 fast\n  \
    smartup updates suspend node1 -f cluster.yaml")]
pub struct UpdatesCommand {
    #[command(subcommand)]
    command: UpdatesAction,
}

#[derive(Debug, Subcommand)]
enum UpdatesAction {
    /// Show how the updates of each node stand
    Status(WithReach<status::UpdatesStatusCommand>),
    /// Say when updates may start
    Window(Box<windows::WindowCommand>),
    /// Keep builds of packages, and live patches, from being installed
    Ban(WithReach<bans::BanCommand>),
    /// Let them be installed again
    Unban(WithReach<bans::UnbanCommand>),
    /// List what is banned
    Bans(WithReach<bans::ListBansCommand>),
    /// Say how soon after their publication updates are installed on nodes
    Policy(WithReach<nodes::PolicyCommand>),
    /// Let no update start any more, on some nodes or on all
    Suspend(WithReach<nodes::SuspendCommand>),
    /// Let updates start again, on some nodes or on all
    ///
    /// Without nodes it ends what `suspend` without nodes began; nodes that were suspended by their
    /// names stay so.
    Resume(WithReach<nodes::ResumeCommand>),
    /// Let all nodes look for updates now
    Check(WithReach<check::CheckCommand>),
    /// Show what would happen to which nodes, when, and with which packages
    ///
    /// It is what the controller would decide if everything went well, every server and every alert
    /// included.
    Plan(WithReach<plan::PlanUpdatesCommand>),
    /// Let what a plan has be installed, where that has to be approved
    Approve(WithReach<plan::ApproveCommand>),
    /// Show the updates that came to an end
    History(WithReach<history::HistoryCommand>),
    /// Let nodes be updated now, first of all and outside of windows
    ///
    /// Everything else still holds: bans, suspension, budgets, alerts, quorum, and how many at a
    /// time.
    Run(WithReach<run::RunUpdateCommand>),
    /// Print a kubeconfig with which another cluster sees how this one stands (a secret)
    ///
    /// That cluster then gets its updates after this one. The kubeconfig is good for nothing else.
    Share(WithReach<share::ShareCommand>),
    /// Let no update start, and give back what has touched nothing yet
    Halt(WithReach<halt::HaltCommand>),
    /// End what `halt` began
    Continue(WithReach<halt::ContinueCommand>),
}

/// A command's own arguments, and how it gets to the cluster.
#[derive(Debug, Args)]
struct WithReach<T: Args> {
    #[command(flatten)]
    what: T,
    #[command(flatten)]
    reach: ApiReach,
}

impl UpdatesCommand {
    pub async fn run(self) -> Result<ExitCode> {
        match self.command {
            UpdatesAction::Status(c) => return c.what.run(&c.reach).await,
            UpdatesAction::Window(c) => c.run().await,
            UpdatesAction::Ban(c) => c.what.run(&c.reach).await,
            UpdatesAction::Unban(c) => c.what.run(&c.reach).await,
            UpdatesAction::Bans(c) => c.what.run(&c.reach).await,
            UpdatesAction::Policy(c) => c.what.run(&c.reach).await,
            UpdatesAction::Suspend(c) => c.what.run(&c.reach).await,
            UpdatesAction::Resume(c) => c.what.run(&c.reach).await,
            UpdatesAction::Check(c) => c.what.run(&c.reach).await,
            UpdatesAction::Plan(c) => c.what.run(&c.reach).await,
            UpdatesAction::Approve(c) => c.what.run(&c.reach).await,
            UpdatesAction::History(c) => c.what.run(&c.reach).await,
            UpdatesAction::Run(c) => c.what.run(&c.reach).await,
            UpdatesAction::Share(c) => c.what.run(&c.reach).await,
            UpdatesAction::Halt(c) => c.what.run(&c.reach).await,
            UpdatesAction::Continue(c) => c.what.run(&c.reach).await,
        }
        .map(|()| ExitCode::SUCCESS)
    }
}

/// For clap, which says the name and the value itself.
fn parse_argument<T: FromStr<Err = InvalidInput>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|e: InvalidInput| e.why)
}
