//! `smartup token`: the secrets of a running cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::JoinTicket;
use cluster::file::HostSpec;
use engine::{Error, Host, Result};
use fleet::protocol::{NodeJob, WireSecret};
use fleet::token::TokenJob;
use lifecycle::token_rotation;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::args::ReachArgs;
use crate::input::read_secret;
use crate::output::{self, ProgressDisplay};
use crate::remote::RemoteHosts;
use crate::server_rounds::{self, AGAIN, restart_servers, survey_servers};
use crate::signals::stop_on_signal;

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

/// Report of what was done, host by host.
#[derive(Debug, Serialize)]
struct RotationReport {
    done: Vec<String>,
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
        let done = match &remote {
            Some(remote) => rotate_all(remote).await,
            None => self.rotate_here(ticket, verbose).await,
        };
        self.reach
            .output
            .print(done.map(|done| RotationReport { done }), |report| {
                report.done.join("\n")
            })?;
        Ok(ExitCode::SUCCESS)
    }

    async fn rotate_here(&self, ticket: Option<JoinTicket>, verbose: u8) -> Result<Vec<String>> {
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let mut host = Host::open(
            progress.reporter(),
            stop_on_signal()?,
            token_rotation::LIMIT,
        )
        .await?;
        let done = rotate_on(&mut host, ticket).await;
        drop(host);
        progress.finish().await;
        done
    }
}

async fn rotate_on(host: &mut Host, ticket: Option<JoinTicket>) -> Result<Vec<String>> {
    let survey = token_rotation::survey_host(host).await?;
    let name = &survey.node;
    if let Some(ticket) = ticket {
        token_rotation::adopt_ticket(host, &ticket, &[]).await?;
        token_rotation::restart_k3s(host).await?;
        return Ok(vec![format!("{name} has the cluster's new secrets.")]);
    }
    token_rotation::begin_rotation(host, None, &[]).await?;
    token_rotation::restart_k3s(host).await?;
    token_rotation::finish_rotation()?;
    let mut done = vec![format!("{name} has given the cluster new secrets.")];
    let others: Vec<&str> = survey
        .servers
        .iter()
        .filter(|server| *server != name)
        .map(String::as_str)
        .collect();
    if !others.is_empty() {
        done.push(format!(
            "Now on the other servers ({}), which would not start again without them:\n  \
             ssh {name} smartup ticket --role server | smartup token rotate --yes --ticket -",
            others.join(", ")
        ));
    }
    Ok(done)
}

async fn ask<T: DeserializeOwned>(
    remote: &RemoteHosts,
    spec: &HostSpec,
    job: TokenJob,
) -> Result<T> {
    server_rounds::ask(remote, spec, NodeJob::Token(job)).await
}

async fn rotate_all(remote: &RemoteHosts) -> Result<Vec<String>> {
    let otherwise = "a server that does not get the new secrets would not start again";
    let servers = survey_servers(remote, otherwise).await?;
    let begins = servers
        .iter()
        .find(|server| server.survey.begun)
        .or(servers.iter().find(|server| !server.spec.witness))
        .ok_or_else(|| Error::invalid("the file has no server"))?
        .spec;
    anstream::eprintln!("{}: giving the cluster new secrets", begins.host);
    let token = remote.token.clone();
    let recipients = remote.snapshot_recipients();
    let begin = TokenJob::Begin {
        token,
        recipients: recipients.clone(),
    };
    let ticket: WireSecret = ask(remote, begins, begin).await?;
    // at once, and before anybody restarts: until then a server that stops does not start again
    let adopt = servers
        .iter()
        .filter(|s| s.spec.host != begins.host)
        .map(|server| {
            let adopt = TokenJob::Adopt {
                ticket: ticket.clone(),
                recipients: recipients.clone(),
            };
            ask::<()>(remote, server.spec, adopt)
        });
    let adopted = futures::future::join_all(adopt).await;
    adopted
        .into_iter()
        .collect::<Result<Vec<()>>>()
        .map_err(|e| e.hint(AGAIN))?;
    restart_servers(remote, &servers).await?;
    let mut done: Vec<String> = servers
        .iter()
        .map(|server| format!("{} has the new secrets.", server.spec.host))
        .collect();
    done.extend(rotate_agents(remote, begins).await?);
    ask::<()>(remote, begins, TokenJob::Finish).await?;
    Ok(done)
}

/// An agent goes on with its certificate, so one that is away now holds up nobody.
async fn rotate_agents(remote: &RemoteHosts, server: &HostSpec) -> Result<Vec<String>> {
    let agents: Vec<&HostSpec> = remote
        .cluster
        .hosts
        .iter()
        .filter(|host| host.role == cluster::Role::Agent)
        .collect();
    if agents.is_empty() {
        return Ok(Vec::new());
    }
    let ticket: WireSecret = ask(remote, server, TokenJob::AgentTicket).await?;
    let adopted = agents.into_iter().map(async |agent| {
        let adopt = TokenJob::Adopt {
            ticket: ticket.clone(),
            recipients: Vec::new(),
        };
        let done = async {
            ask::<()>(remote, agent, adopt).await?;
            ask::<()>(remote, agent, TokenJob::Restart).await
        };
        match done.await {
            Ok(()) => format!("{} has a new token.", agent.host),
            Err(e) => format!(
                "{} goes on with its certificate, and has no new token: {}",
                agent.host,
                e.chain()
            ),
        }
    });
    Ok(futures::future::join_all(adopted).await)
}
