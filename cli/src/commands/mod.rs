//! The command line: one file for each command, with its arguments and what it does.

mod adopt;
mod apply;
mod apply_watch;
mod args;
mod certificates;
mod completions;
mod config;
mod disable;
#[cfg(test)]
mod docs_tests;
mod doctor;
mod drain;
mod drill;
mod enable_updates;
mod image;
mod init;
mod join;
mod kubeconfig;
mod leave;
mod local_run;
mod man;
mod node;
mod node_filter;
mod operator;
mod plan_markdown;
mod reboot;
mod remove;
mod replace;
mod reset;
mod run;
mod snapshot;
mod status;
mod support;
mod ticket;
mod token;
mod ui;
mod updates;
mod upgrade;
mod usage_tip;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use engine::Result;

pub use usage_tip::parse_command_line;

/// Makes a highly available k3s cluster out of Linux hosts, behind a floating address.
#[derive(Debug, Parser)]
#[command(
    name = "smartup",
    version,
    propagate_version = true,
    max_term_width = 110
)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Say more on stderr; twice or three times for more still (the variable `SMARTUP_LOG` takes
    /// filters)
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// How diagnostics on stderr look
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub log_format: LogFormat,
}

/// Format of diagnostics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    Apply(Box<apply::ApplyCommand>),
    Plan(Box<apply::PlanCommand>),
    Adopt(Box<adopt::AdoptCommand>),
    Init(Box<init::InitCommand>),
    Join(Box<join::JoinCommand>),
    Ticket(ticket::TicketCommand),
    Token(token::TokenCommand),
    Certificates(certificates::CertificatesCommand),
    Status(status::StatusCommand),
    Doctor(doctor::DoctorCommand),
    Support(support::SupportCommand),
    Drill(drill::DrillCommand),
    Kubeconfig(kubeconfig::KubeconfigCommand),
    Upgrade(Box<upgrade::UpgradeCommand>),
    Run(Box<run::RunCommand>),
    Drain(drain::DrainCommand),
    Uncordon(drain::UncordonCommand),
    Reboot(reboot::RebootCommand),
    Leave(leave::LeaveCommand),
    Remove(remove::RemoveCommand),
    Replace(Box<replace::ReplaceCommand>),
    Reset(reset::ResetCommand),
    Snapshot(snapshot::SnapshotCommand),
    EnableUpdates(enable_updates::EnableUpdatesCommand),
    Disable(disable::DisableCommand),
    Config(config::ConfigCommand),
    Image(image::ImageCommand),
    Operator(operator::OperatorCommand),
    Updates(Box<updates::UpdatesCommand>),
    Ui(ui::UiCommand),
    Completions(completions::CompletionsCommand),
    #[command(hide = true)]
    Node(node::NodeCommand),
    #[command(hide = true)]
    NodeFilter(node_filter::NodeFilterCommand),
    #[command(hide = true)]
    Man(man::ManCommand),
}

/// Runs the command.
pub async fn run_command(cli: Cli) -> Result<ExitCode> {
    match cli.command {
        Command::Apply(c) => c.run(cli.verbose).await,
        Command::Plan(c) => c.run(cli.verbose).await,
        Command::Adopt(c) => c.run(cli.verbose).await,
        Command::Init(c) => c.run(cli.verbose).await,
        Command::Join(c) => c.run(cli.verbose).await,
        Command::Ticket(c) => c.run().await,
        Command::Token(c) => c.run(cli.verbose).await,
        Command::Certificates(c) => c.run(cli.verbose).await,
        Command::Status(c) => c.run().await,
        Command::Doctor(c) => c.run(cli.verbose).await,
        Command::Support(c) => Box::pin(c.run()).await,
        Command::Drill(c) => c.run(cli.verbose).await,
        Command::Kubeconfig(c) => c.run().await,
        Command::Upgrade(c) => c.run(cli.verbose).await,
        Command::Run(c) => Box::pin(c.run()).await,
        Command::Drain(c) => c.run().await,
        Command::Uncordon(c) => c.run().await,
        Command::Reboot(c) => Box::pin(c.run()).await,
        Command::Leave(c) => c.run(cli.verbose).await,
        Command::Remove(c) => c.run(cli.verbose).await,
        Command::Replace(c) => Box::pin(c.run(cli.verbose)).await,
        Command::Reset(c) => c.run(cli.verbose).await,
        Command::Snapshot(c) => c.run(cli.verbose).await,
        Command::EnableUpdates(c) => c.run(cli.verbose).await,
        Command::Disable(c) => c.run(cli.verbose).await,
        Command::Config(c) => c.run(),
        Command::Image(c) => c.run(),
        Command::Operator(c) => Box::pin(c.run()).await,
        Command::Updates(c) => c.run().await,
        Command::Ui(c) => c.run().await,
        Command::Completions(c) => c.run(),
        Command::Node(c) => Ok(c.run().await),
        Command::NodeFilter(c) => c.run().await,
        Command::Man(c) => c.run(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example() {
        for command in Cli::command()
            .get_subcommands()
            .filter(|c| !c.is_hide_set())
        {
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                help.contains(&format!("smartup {}", command.get_name())),
                "{}",
                command.get_name()
            );
        }
    }
}
