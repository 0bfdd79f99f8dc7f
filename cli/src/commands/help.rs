//! The top-level help, which lists the commands in groups.

use clap::{Command, CommandFactory as _};

use super::Cli;

/// The headings of the top-level help, each with the names of its commands.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Updates",
        &["updates", "enable-updates", "disable", "ui", "operator"],
    ),
    (
        "Cluster",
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
            "reset",
        ],
    ),
    ("Nodes", &["join", "reboot", "run", "remove"]),
    ("Backup", &["snapshot"]),
    ("Diagnostics", &["status", "doctor", "drill", "support"]),
    ("Other", &["completion"]),
];

/// Returns the definition of the command line with grouped top-level help.
pub fn command_with_grouped_help() -> Command {
    let root = Cli::command();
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

    #[test]
    fn top_level_help_is_grouped() {
        let help = command_with_grouped_help().term_width(110).render_help();
        insta::assert_snapshot!(help.to_string(), @"
        smartup patches the hosts of a k3s cluster, one node at a time. If an update breaks a node, smartup rolls the
        node back, bans the bad version, and installs the rest

        Usage: smartup [OPTIONS] <COMMAND>

        Updates:
          updates         Manage the automatic patching of the nodes
          enable-updates  Install the operator, which keeps the nodes patched
          disable         Uninstall the operator and stop patching the nodes
          ui              Open the status page in a browser (requires the operator)
          operator        Generate the manifest, the Helm chart or the image of the operator

        Cluster:
          apply           Create or update a cluster from a cluster config
          plan            Show the changes that `smartup apply` would make
          adopt           Take over a cluster created by the k3s install script, k3sup or k3s-ansible
          init            Set up this host as the first server of a new cluster
          upgrade         Upgrade k3s on all hosts or on this host
          config          Generate and validate cluster configs (cluster.yaml)
          kubeconfig      Print the admin kubeconfig, or merge it into your kubeconfig
          token           Create join tokens, and rotate the server and agent tokens
          certificates    Manage the k3s certificates
          reset           Uninstall k3s and revert smartup's changes to the hosts

        Nodes:
          join            Join this host to a cluster as a server, agent node or witness
          reboot          Drain and reboot nodes safely (requires the operator)
          run             Run a command on all hosts, in parallel or as a rolling operation
          remove          Remove a running or dead node from the cluster

        Backup:
          snapshot        Save and restore etcd snapshots

        Diagnostics:
          status          Show the status of the cluster and its hosts
          doctor          Diagnose problems with the hosts and the cluster
          drill           Test failover on a live cluster and measure the API downtime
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
