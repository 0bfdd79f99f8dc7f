//! `smartup ticket`: prints the line that a new host joins with.

use std::process::ExitCode;

use clap::Args;
use cluster::{JoinTicket, Role};
use engine::{Error, Result};
use lifecycle::Membership;
use lifecycle::ticket::{HINT, issue_ticket};

use super::join::RoleArg;

/// Print the line that a new host joins with (a secret)
///
/// It holds the floating address, the API's port, the token that pins the cluster's CA and, for a
/// server, the VRRP settings. An agent's ticket runs out after a day. A server's holds the
/// cluster's secret: make it for one join, and delete it then.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    (umask 077; smartup ticket --role server > server.ticket)\n  \
    smartup ticket --role agent | ssh node4 smartup join --role agent --ticket -")]
pub struct TicketCommand {
    /// What the new host shall be
    #[arg(long, value_enum)]
    role: RoleArg,
}

impl TicketCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let membership = Membership::load()?
            .filter(|m| m.role == Role::Server)
            .ok_or_else(|| {
                Error::refused("this host is not a server of a cluster that smartup set up")
                    .hint(HINT)
            })?;
        let ticket = issue_ticket(&membership, self.role.into()).await?;
        println!("{}", ticket.expose()?);
        anstream::eprintln!("{}", describe_ticket(&ticket));
        Ok(ExitCode::SUCCESS)
    }
}

/// Describes what the ticket lets its holder do, and how that ends.
fn describe_ticket(ticket: &JoinTicket) -> String {
    match (ticket.role(), ticket.token.bootstrap_id()) {
        (Role::Agent, Some(id)) => {
            format!("It lets in agents for a day; to end that before: k3s token delete {id}")
        }
        (Role::Agent, None) => {
            "This k3s is too old for tickets that run out: delete it after the join.".to_owned()
        }
        (Role::Server, _) => {
            "It holds the cluster's secret, which does not run out: whoever has it has the whole \
             cluster. Delete it after the join."
                .to_owned()
        }
    }
}
