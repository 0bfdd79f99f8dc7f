//! The command-line interface. Each submodule defines the arguments and the behavior of a command.

mod adopt;
mod api_target;
mod apply;
mod args;
mod audited_hosts;
mod certificates;
mod completion;
mod config;
mod connect;
mod daemon;
mod disable;
#[cfg(test)]
mod docs_tests;
mod doctor;
mod drill;
mod enable_updates;
mod handover;
mod help;
mod init;
mod join;
mod kubeconfig;
mod local_run;
mod man;
mod node;
mod operator;
mod reboot;
mod remove;
mod reset;
mod run;
mod snapshot;
mod status;
mod support;
mod target;
mod token;
mod token_create;
mod ui;
mod updates;
mod upgrade;
mod usage_tip;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use system::platform::require_linux;
use system::{Machine, Result};

pub use usage_tip::parse_command_line;

/// The help heading of the flags that every command accepts.
const GLOBAL_OPTIONS: &str = "Global options";

/// smartup patches the hosts of a Kubernetes cluster, one node at a time. If an update breaks a node,
/// smartup rolls the node back, bans the bad version, and installs the rest.
///
/// Patching works on kubeadm, kubespray, RKE2 and k3s. To see what would block an update, run
/// `smartup updates plan`. To patch one node first, run `smartup enable-updates --pilot NODE`. Both
/// commands accept a kubeconfig, or SSH access to a control plane node with --server.
///
/// smartup can also build, upgrade and back up a highly available k3s cluster. Run `smartup init` on
/// the first server, or write a config with `smartup config example`, and then run `smartup apply`.
///
/// Commands for hosts connect over SSH to the hosts in a cluster config, a YAML file that describes
/// the cluster. smartup takes the path of the config from -f or `$SMARTUP_CONFIG`, and otherwise
/// reads ./cluster.yaml. On a node without a config, smartup acts on the local host.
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
    /// Print more details on stderr. Use -vv or -vvv for debug logs, or set a log filter in
    /// `$SMARTUP_LOG`
    #[arg(short, long, global = true, action = clap::ArgAction::Count, help_heading = GLOBAL_OPTIONS)]
    pub verbose: u8,
    /// Format of the log messages on stderr
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        help_heading = GLOBAL_OPTIONS
    )]
    pub log_format: LogFormat,
}

impl Cli {
    /// Returns the writer for the log that `smartup node` forwards, or `None` for other commands.
    pub fn forwarded_log(&self) -> Option<host::job::ForwardingLogWriter> {
        match &self.command {
            Command::Node(node) => Some(node.log.clone()),
            _ => None,
        }
    }

    /// Returns the number of worker threads for the async runtime: 1 for `smartup daemon`, and 2
    /// otherwise. The daemon checks the API server every second, and a second worker would wake up
    /// for each check.
    pub fn worker_threads(&self) -> usize {
        match self.command {
            Command::Daemon(_) => 1,
            _ => 2,
        }
    }
}

/// The format of log messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    Apply(Box<apply::ApplyCommand>),
    Plan(Box<apply::PlanCommand>),
    Adopt(Box<adopt::AdoptCommand>),
    Init(Box<init::InitCommand>),
    Join(Box<join::JoinCommand>),
    Token(token::TokenCommand),
    Certificates(certificates::CertificatesCommand),
    Status(status::StatusCommand),
    Doctor(doctor::DoctorCommand),
    Support(support::SupportCommand),
    Drill(drill::DrillCommand),
    Kubeconfig(kubeconfig::KubeconfigCommand),
    Upgrade(Box<upgrade::UpgradeCommand>),
    Run(Box<run::RunCommand>),
    Reboot(reboot::RebootCommand),
    Remove(remove::RemoveCommand),
    Reset(reset::ResetCommand),
    Snapshot(snapshot::SnapshotCommand),
    EnableUpdates(Box<enable_updates::EnableUpdatesCommand>),
    Disable(disable::DisableCommand),
    Config(config::ConfigCommand),
    Operator(operator::OperatorCommand),
    Updates(Box<updates::UpdatesCommand>),
    Ui(ui::UiCommand),
    Completion(completion::CompletionCommand),
    #[command(hide = true)]
    Node(node::NodeCommand),
    #[command(hide = true)]
    Daemon(daemon::DaemonCommand),
    #[command(hide = true)]
    Handover(handover::HandoverCommand),
    #[command(hide = true)]
    Man(man::ManCommand),
}

impl Command {
    /// Returns the name of a command that always acts on the local host, and therefore requires
    /// Linux. Returns `None` for all other commands.
    fn host_command(&self) -> Option<&'static str> {
        match self {
            Self::Init(_) => Some("smartup init"),
            Self::Join(_) => Some("smartup join"),
            Self::Node(_) => Some("smartup node"),
            Self::Daemon(_) => Some("smartup daemon"),
            Self::Handover(_) => Some("smartup handover"),
            Self::Operator(c) if c.runs_operator() => Some("the operator"),
            _ => None,
        }
    }
}

/// Runs the subcommand that the parsed command line selects, and returns the exit code of the
/// process.
pub async fn run_command(machine: &Machine, cli: Cli) -> Result<ExitCode> {
    if let Some(name) = cli.command.host_command() {
        require_linux(name)?;
    }

    // The trait object keeps the compiler from merging all commands into one huge function.
    let command: LocalBoxFuture<'_, Result<ExitCode>> = match cli.command {
        Command::Apply(c) => c.run(cli.verbose).boxed_local(),
        Command::Plan(c) => c.run(cli.verbose).boxed_local(),
        Command::Adopt(c) => c.run(cli.verbose).boxed_local(),
        Command::Init(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Join(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Token(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Certificates(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Status(c) => c.run(machine).boxed_local(),
        Command::Doctor(c) => c.run(cli.verbose).boxed_local(),
        Command::Support(c) => c.run().boxed_local(),
        Command::Drill(c) => c.run(cli.verbose).boxed_local(),
        Command::Kubeconfig(c) => c.run().boxed_local(),
        Command::Upgrade(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Run(c) => c.run().boxed_local(),
        Command::Reboot(c) => c.run().boxed_local(),
        Command::Remove(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Reset(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Snapshot(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::EnableUpdates(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Disable(c) => c.run(machine, cli.verbose).boxed_local(),
        Command::Config(c) => return c.run(),
        Command::Operator(c) => c.run(machine).boxed_local(),
        Command::Updates(c) => c.run(machine).boxed_local(),
        Command::Ui(c) => c.run().boxed_local(),
        Command::Completion(c) => return c.run(),
        Command::Node(c) => c.run(machine).map(Ok).boxed_local(),
        Command::Daemon(c) => c.run().boxed_local(),
        Command::Handover(c) => c.run().boxed_local(),
        Command::Man(c) => return c.run(),
    };

    command.await
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// The order matters only if stdin is not a terminal.
    #[tokio::test]
    async fn a_missing_config_is_reported_before_a_missing_confirmation() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("missing.yaml").display().to_string();
        let machine = Machine::at(root.path());

        for name in ["apply", "drill", "upgrade"] {
            let words = ["smartup", name, "-f", file.as_str()].map(std::ffi::OsString::from);
            let cli = parse_command_line(&words).unwrap();
            let error = Box::pin(run_command(&machine, cli)).await.unwrap_err();
            assert!(error.message.contains(&file), "{name}: {}", error.chain());
        }
    }

    /// Returns the visible commands without subcommands, each with its full name.
    fn leaf_commands(name: &str, command: &clap::Command) -> Vec<(String, clap::Command)> {
        if !command.has_subcommands() {
            return vec![(name.to_owned(), command.clone())];
        }
        command
            .get_subcommands()
            .filter(|c| !c.is_hide_set())
            .flat_map(|c| leaf_commands(&format!("{name} {}", c.get_name()), c))
            .collect()
    }

    /// Splits shell code into simple commands, and removes quotes, comments and redirections.
    fn shell_commands(code: &str) -> Vec<Vec<String>> {
        let (mut commands, mut words, mut word) = (Vec::new(), Vec::new(), String::new());
        let (mut quote, mut in_comment, mut redirected) = (None, false, false);
        for c in code.replace("\\\n", " ").chars().chain(['\n']) {
            in_comment = (in_comment && c != '\n') || (c == '#' && quote.is_none());
            match c {
                _ if in_comment => {}
                _ if quote == Some(c) => quote = None,
                _ if quote.is_some() && c != '\n' => word.push(c),
                '\'' | '"' => quote = Some(c),
                ' ' | '\n' | '|' | ';' | '&' | '(' | ')' | '<' | '>' => {
                    let finished = std::mem::take(&mut word);
                    if !finished.is_empty() && !std::mem::take(&mut redirected) {
                        words.push(finished);
                    }
                    match c {
                        ' ' => {}
                        '<' | '>' => redirected = true,
                        _ => {
                            commands.push(std::mem::take(&mut words));
                            (quote, redirected) = (None, false);
                        }
                    }
                }
                _ => word.push(c),
            }
        }
        commands
    }

    /// Returns the smartup command lines in shell code, including those that follow `ssh` or `sudo`.
    pub(super) fn smartup_invocations(code: &str) -> Vec<Vec<String>> {
        shell_commands(code)
            .into_iter()
            .filter_map(|mut words| {
                let start = words.iter().position(|word| word == "smartup")?;
                Some(words.split_off(start))
            })
            .collect()
    }

    #[test]
    fn examples_are_split_like_shell_code() {
        let code = "Examples:\n  # Don't run smartup here\n  \
            (umask 077; smartup a 'b | c' > file -d)\n  \
            ssh node1 smartup e | sudo smartup f \\\n    -g # comment";
        assert_eq!(
            smartup_invocations(code),
            [
                vec!["smartup", "a", "b | c", "-d"],
                vec!["smartup", "e"],
                vec!["smartup", "f", "-g"],
            ]
        );
    }

    #[test]
    fn every_command_has_an_example() {
        let mut problems = Vec::new();
        for (name, command) in leaf_commands("smartup", &Cli::command()) {
            let help = command.get_after_help().cloned().unwrap_or_default();
            let examples = smartup_invocations(&help.to_string());
            let name: Vec<String> = name.split(' ').map(str::to_owned).collect();
            if !examples.iter().any(|words| words.starts_with(&name)) {
                problems.push(format!("{}: no example", name.join(" ")));
            }
        }
        assert!(problems.is_empty(), "{problems:#?}");
    }

    #[test]
    fn every_example_parses() {
        let root = Cli::command();
        let (mut pending, mut problems) = (vec![&root], Vec::new());
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let help = command.get_after_help().cloned().unwrap_or_default();
            for example in smartup_invocations(&help.to_string()) {
                let words: Vec<_> = example.iter().map(std::ffi::OsString::from).collect();
                if let Err(error) = parse_command_line(&words) {
                    problems.push(format!("{}: {error}", example.join(" ")));
                }
            }
        }
        assert!(problems.is_empty(), "{}", problems.join("\n"));
    }

    /// The commands that change no host, no cluster object and no kubeconfig.
    const READ_ONLY_COMMANDS: [&str; 17] = [
        "completion",
        "config example",
        "config schema",
        "config validate",
        "doctor",
        "operator chart",
        "operator image",
        "operator manifest",
        "plan",
        "snapshot list",
        "status",
        "support",
        "ui",
        "updates history",
        "updates plan",
        "updates report",
        "updates status",
    ];

    #[test]
    fn every_command_that_changes_something_has_a_dry_run() {
        let mut without_dry_run = Vec::new();
        for (name, command) in leaf_commands("", &Cli::command()) {
            if !command
                .get_arguments()
                .any(|flag| flag.get_long() == Some("dry-run"))
            {
                without_dry_run.push(name.trim_start().to_owned());
            }
        }
        without_dry_run.sort();
        assert_eq!(without_dry_run, READ_ONLY_COMMANDS);
    }

    #[test]
    fn every_command_for_the_api_selects_the_cluster_with_the_same_flags() {
        for (name, command) in leaf_commands("smartup", &Cli::command()) {
            let has = |flag: &str| {
                command
                    .get_arguments()
                    .any(|arg| arg.get_long() == Some(flag))
            };
            if has("context") || has("server") {
                for flag in ["file", "local", "kubeconfig", "context", "server"] {
                    assert!(has(flag), "{name} lacks --{flag}");
                }
            }
        }
    }

    #[test]
    fn shared_flags_are_consistent() {
        let mut root = Cli::command();
        root.build();
        for (name, command) in leaf_commands("smartup", &root) {
            for arg in command.get_arguments() {
                let (short, heading) = (arg.get_short(), arg.get_help_heading());
                let is_consistent = match arg.get_long() {
                    Some("yes") => short == Some('y'),
                    Some("watch") => short == Some('w'),
                    Some("only") => arg.get_value_delimiter() == Some(','),
                    Some("file" | "local" | "context") => heading == Some(target::TARGET_OPTIONS),
                    Some("output" | "events") => heading == Some(crate::output::OUTPUT_OPTIONS),
                    _ => true,
                };
                assert!(is_consistent, "{name} {arg}");
            }
        }
    }
}
