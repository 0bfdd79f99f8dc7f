//! `smartup token`: creates join tokens, and rotates the server token and the agent token.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::config::input::read_secret;
use cluster::hosts::prompt_target;
use cluster::hosts::rollout::HostResult;
use cluster::secrets::token_rotation::{RotationReport, rotate_tokens};
use cluster::target::Scope;
use config::JoinCredentials;
use system::{Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use super::token_create::CreateTokenCommand;
use crate::{exit, output};

/// Create join tokens, and rotate the server and agent tokens
#[derive(Debug, Args)]
pub struct TokenCommand {
    #[command(subcommand)]
    action: TokenAction,
}

#[derive(Debug, Subcommand)]
enum TokenAction {
    Create(CreateTokenCommand),
    Rotate(RotateCommand),
}

/// Rotate the server token and the agent token
///
/// k3s uses these two tokens to authenticate servers and agent nodes. After the rotation, no host
/// can join with the old tokens. k3s restarts on every host, one server at a time. Pods keep
/// running. Run the command again to resume an interrupted rotation.
///
/// To restore an etcd snapshot from before the rotation, you need the old server token. smartup
/// stores that token next to the snapshots on the servers. A rotation does not replace the CA keys
/// or revoke certificates.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Rotate the tokens on all hosts
  smartup token rotate -f cluster.yaml

  # Without SSH, start the rotation on one server, such as node1
  smartup token rotate --local

  # Then run this on every remaining server. On agent nodes, use --role agent
  ssh node1 smartup token create --role server | smartup token rotate --yes --join-token-file -")]
struct RotateCommand {
    /// Install the new tokens from this join token file, or '-' for stdin. To create the file, run
    /// `smartup token create --role ROLE` on a server that already has the new tokens. Implies
    /// --local
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    join_token_file: Option<PathBuf>,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    reach: ReachArgs,
}

fn describe_rotation(report: &RotationReport) -> String {
    let hosts = HostResult::describe_all(&report.hosts, |_| "uses the new tokens".into());
    if report.pending_servers.is_empty() {
        return hosts;
    }

    match report.hosts.first() {
        Some(this) => format!(
            "{hosts}\nThe other servers ({}) cannot restart until they have the new tokens. \
                 Run this command on each of them:\n  \
                 ssh {} smartup token create --role server | \
                 smartup token rotate --local --yes --join-token-file -",
            report.pending_servers.join(", "),
            this.host
        ),
        None => hosts,
    }
}

impl TokenCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        match self.action {
            TokenAction::Create(create) => create.run(machine).await,
            TokenAction::Rotate(rotate) => rotate.run(machine, verbose).await,
        }
    }
}

impl RotateCommand {
    async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let join_token = match &self.join_token_file {
            Some(file) => Some(JoinCredentials::parse(&read_secret(file, "join token")?)?),
            None => None,
        };
        let scope = Scope::local_if(join_token.is_some());
        let dry_run = self.dry_run.enabled;
        let hosts = self.reach.hosts(machine, scope, dry_run, verbose).await?;

        if !self.confirm.yes && !dry_run {
            output::require_confirmation(
                &prompt_target::hosts(&*hosts),
                if hosts.config().is_some() {
                    "This rotates the server token and the agent token, and restarts k3s on all \
                 hosts, one server at a time.\n"
                } else {
                    "This installs new tokens on this host and restarts k3s.\n"
                },
            )?;
        }

        let report = rotate_tokens(&*hosts, join_token).await;
        if dry_run {
            return self
                .reach
                .output
                .print_dry_run(report.map(|_| hosts.planned()));
        }
        let succeeded = report.iter().all(RotationReport::succeeded);
        self.reach.output.print(report, describe_rotation)?;
        Ok(exit::report_code(succeeded))
    }
}
