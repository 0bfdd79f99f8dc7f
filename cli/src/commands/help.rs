//! The top-level help, which lists the commands in groups, and the short help of the basic commands.

use clap::{Command, CommandFactory as _};

use super::Cli;

/// The headings of the top-level help, each with the names of its commands.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Updates (any cluster)",
        &[
            "updates",
            "enable-updates",
            "disable",
            "reboot",
            "ui",
            "operator",
        ],
    ),
    (
        "Cluster (k3s)",
        &[
            "apply",
            "plan",
            "adopt",
            "init",
            "upgrade",
            "config",
            "kubeconfig",
            "token",
            "certificates",
            "drill",
            "reset",
        ],
    ),
    ("Nodes (k3s)", &["join", "run", "remove"]),
    ("Backup (k3s)", &["snapshot"]),
    ("Diagnostics", &["status", "doctor", "support"]),
    ("Other", &["completion"]),
];

/// The commands that a new user runs first, each with the flags that `-h` shows. `--help` shows all
/// flags.
const SHORT_HELP_FLAGS: [(&str, &[&str]); 4] = [
    (
        "init",
        &[
            "vip",
            "endpoint",
            "interface",
            "k3s-version",
            "k3s-binary",
            "dry-run",
        ],
    ),
    (
        "join",
        &[
            "role",
            "join-token-file",
            "interface",
            "node-ip",
            "k3s-binary",
            "dry-run",
        ],
    ),
    (
        "enable-updates",
        &[
            "window",
            "time-zone",
            "any-time",
            "pilot",
            "all-nodes",
            "notify",
            "yes",
            "dry-run",
            "file",
            "kubeconfig",
            "server",
        ],
    ),
    (
        "disable",
        &["dry-run", "yes", "no-wait", "file", "kubeconfig", "server"],
    ),
];

/// Returns the definition of the command line with grouped top-level help.
pub fn command_with_grouped_help() -> Command {
    let mut root = Cli::command();
    for (name, flags) in SHORT_HELP_FLAGS {
        root = root.mut_subcommand(name, |command| shorten_help(command, flags));
    }

    let header = *root.get_styles().get_header();
    // clap cannot group subcommands, so the template shows the groups instead of clap's list.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}\
         {header}Options:{header:#}\n{{options}}\n\n\
         Run 'smartup COMMAND --help' for more information about a command.\n"
    );
    let groups = render_groups(&root);
    root.before_help(groups).help_template(template)
}

/// Limits the short help of `command` to `flags` and to the first example.
fn shorten_help(command: Command, flags: &[&str]) -> Command {
    let examples = command
        .get_after_help()
        .cloned()
        .unwrap_or_default()
        .to_string();
    let first_example = examples.split("\n\n").next().unwrap_or_default();
    let short_ending = format!(
        "{first_example}\n\nRun 'smartup {} --help' for all flags and more examples.",
        command.get_name()
    );

    command
        .mut_args(|arg| {
            let is_shown = arg.get_long().is_some_and(|long| flags.contains(&long));
            arg.hide_short_help(!is_shown)
        })
        .after_help(short_ending)
        .after_long_help(examples)
}

fn render_groups(root: &Command) -> String {
    let styles = root.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();

    let names = GROUPS.iter().flat_map(|(_, names)| names.iter());
    let width = names.map(|name| name.len()).max().unwrap_or_default();

    let groups = GROUPS.map(|(title, names)| {
        let mut lines = vec![format!("{header}{title}:{header:#}")];
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            lines.push(format!("  {literal}{name:width$}{literal:#}  {about}"));
        }
        lines.join("\n")
    });
    groups.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let mut visible: Vec<&str> = root
            .get_subcommands()
            .filter(|c| !c.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    /// Returns the help that `smartup NAME FLAG` prints if stdout is not a terminal.
    fn help_of(name: &str, flag: &str) -> String {
        let root = command_with_grouped_help().term_width(100);
        let help = root.try_get_matches_from(["smartup", name, flag]);
        help.unwrap_err().to_string()
    }

    #[test]
    fn the_short_help_of_a_basic_command_has_at_most_50_lines() {
        for (name, flags) in SHORT_HELP_FLAGS {
            let help = help_of(name, "-h");
            assert!(help.lines().count() <= 50, "{help}");
            for flag in flags {
                assert!(help.contains(&format!("--{flag}")), "{flag}: {help}");
            }
        }
    }

    #[test]
    fn the_long_help_keeps_all_flags_and_examples() {
        let (short, long) = (help_of("init", "-h"), help_of("init", "--help"));
        for text in ["--router-id", "# Create a cluster behind a load balancer"] {
            assert!(long.contains(text) && !short.contains(text), "{text}");
        }
    }

    #[test]
    fn top_level_help_is_grouped() {
        let help = command_with_grouped_help().term_width(110).render_help();
        insta::assert_snapshot!(help.to_string(), @"
        smartup patches the hosts of a Kubernetes cluster, one node at a time. If an update breaks a node, smartup
        rolls the node back, bans the bad version, and installs the rest

        Usage: smartup [OPTIONS] <COMMAND>

        Updates (any cluster):
          updates         Manage the automatic patching of the nodes
          enable-updates  Install the operator, which keeps the nodes patched
          disable         Uninstall the operator and stop patching the nodes
          reboot          Drain and reboot nodes safely (requires the operator)
          ui              Open the status page in a browser (requires the operator)
          operator        Generate the manifest, the Helm chart or the image of the operator

        Cluster (k3s):
          apply           Create or update a cluster from a cluster config
          plan            Show the changes that `smartup apply` would make
          adopt           Take over a cluster created by the k3s install script, k3sup or k3s-ansible
          init            Set up this host as the first server of a new cluster
          upgrade         Upgrade k3s on all hosts or on this host
          config          Generate and validate cluster configs (cluster.yaml)
          kubeconfig      Print the admin kubeconfig, or merge it into your kubeconfig
          token           Create join tokens, and rotate the server and agent tokens
          certificates    Manage the k3s certificates
          drill           Test failover on a live cluster and measure the API downtime
          reset           Uninstall k3s and revert smartup's changes to the hosts

        Nodes (k3s):
          join            Join this host to a cluster as a server, agent node or witness
          run             Run a command on all hosts, in parallel or as a rolling operation
          remove          Remove a running or dead node from the cluster

        Backup (k3s):
          snapshot        Save and restore etcd snapshots

        Diagnostics:
          status          Show the status of the cluster and its hosts
          doctor          Diagnose problems with the hosts and the cluster
          support         Create a support bundle with secrets redacted

        Other:
          completion      Print a shell completion script

        Options:
          -v, --verbose...           Print more details on stderr. Use -vv or -vvv for debug logs, or set a log filter
                                     in `$SMARTUP_LOG`
              --log-format <FORMAT>  Format of the log messages on stderr [default: text] [possible values: text,
                                     json]
          -h, --help                 Print help (see more with '--help')
          -V, --version              Print version

        Run 'smartup COMMAND --help' for more information about a command.
        ");
    }
}
