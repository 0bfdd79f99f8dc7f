//! `smartup token`: the secrets of a running cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::JoinTicket;
use engine::Result;
use fleet::protocol::WireSecret;
use fleet::rolling::Outcome;
use lifecycle::job::secrets::{AdoptTokens, BeginRotation, FinishRotation, SurveyTokens};
use lifecycle::restart::RestartK3s;
use serde::Serialize;

use super::args::ReachArgs;
use crate::input::read_secret;
use crate::rollout::HostResult;
use crate::token_rotation::{Rotated, rotate_tokens};
use crate::{exit, local, output};

/// Change the secrets with which hosts join the cluster
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  smartup token rotate -f cluster.yaml")]
pub struct TokenCommand {
    #[command(subcommand)]
    action: TokenAction,
}

#[derive(Debug, Subcommand)]
enum TokenAction {
    Rotate(RotateCommand),
}

/// Give a running cluster new secrets: one for servers, and another one for agents
///
/// Whoever knew the old ones cannot join any more. k3s is restarted on all hosts, one server at a
/// time; pods go on. A snapshot that was taken before still needs the old token, which is kept
/// beside it. Cut off, or failed on a host: run it again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup token rotate -f cluster.yaml\n  \
    by hand, on one server first, then on each other one and on the agents:\n  \
    smartup token rotate\n  \
    ssh node1 smartup ticket --role server | smartup token rotate --yes --ticket -")]
struct RotateCommand {
    /// Take over the new secrets of a server where this has run, from its ticket; '-' for stdin
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    ticket: Option<PathBuf>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// The result for each host.
#[derive(Debug, Serialize)]
struct RotationReport {
    hosts: Vec<HostResult<Rotated>>,
    /// The servers on which the user must still run the command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending_servers: Vec<String>,
}

impl RotationReport {
    fn describe(&self) -> String {
        let hosts = HostResult::describe_all(&self.hosts, |_| "uses the new tokens".into());
        match self
            .hosts
            .first()
            .filter(|_| !self.pending_servers.is_empty())
        {
            Some(this) => format!(
                "{hosts}\nThe other servers ({}) cannot restart until they have the new tokens. \
                 Run this command on each of them:\n  \
                 ssh {} smartup ticket --role server | smartup token rotate --yes --ticket -",
                self.pending_servers.join(", "),
                this.host
            ),
            None => hosts,
        }
    }
}

impl TokenCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let TokenAction::Rotate(rotate) = self.action;
        rotate.run(verbose).await
    }
}

impl RotateCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        let ticket = match &self.ticket {
            Some(file) => Some(JoinTicket::parse(&read_secret(file, "ticket")?)?),
            None => None,
        };
        let remote = self.reach.load_remote()?;
        if !self.yes {
            output::require_consent(if remote.is_some() {
                "This gives the cluster new secrets, and restarts k3s on all its hosts, one \
                 server at a time.\n"
            } else {
                "This restarts k3s on this host with new secrets.\n"
            })?;
        }
        let report = match &remote {
            Some(remote) => rotate_tokens(remote).await.map(|hosts| RotationReport {
                hosts,
                pending_servers: Vec::new(),
            }),
            None => self.rotate_here(ticket, verbose).await,
        };
        let succeeded = report.iter().all(|r| HostResult::all_succeeded(&r.hosts));
        self.reach.output.print(report, RotationReport::describe)?;
        Ok(exit::report_code(succeeded))
    }

    async fn rotate_here(&self, ticket: Option<JoinTicket>, verbose: u8) -> Result<RotationReport> {
        let output = &self.reach.output;
        let survey = local::query(SurveyTokens).await?;
        let (recipients, mut pending_servers) = (Vec::new(), Vec::new());
        if let Some(ticket) = &ticket {
            let ticket = WireSecret(ticket.expose()?);
            local::run(AdoptTokens { ticket, recipients }, output, verbose).await?;
        } else {
            let token = None;
            local::run(BeginRotation { token, recipients }, output, verbose).await?;
            pending_servers.extend(
                survey
                    .servers
                    .into_iter()
                    .filter(|name| survey.node != *name),
            );
        }
        local::run(RestartK3s::IfChanged, output, verbose).await?;
        if ticket.is_none() {
            local::query(FinishRotation).await?;
        }
        let outcome = Outcome::Done(Rotated { role: survey.role });
        Ok(RotationReport {
            hosts: vec![HostResult::new(survey.node.as_str(), outcome)],
            pending_servers,
        })
    }
}
