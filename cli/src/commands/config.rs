//! `smartup config`: example, check and schema of cluster.yaml.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::{ClusterSpec, Role, TcpPort, file};
use engine::{Context as _, Result};

use crate::input::{display_name, load_cluster};

/// Look after cluster.yaml, the file that describes a whole cluster
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup config example > cluster.yaml\n  \
    smartup config check -f cluster.yaml\n  \
    smartup config schema > cluster.schema.json")]
pub struct ConfigCommand {
    #[command(subcommand)]
    what: ConfigAction,
}

#[derive(Debug, Subcommand)]
enum ConfigAction {
    /// Print a commented file with every key
    Example,
    /// Say whether a file is valid, or all that is wrong in it
    Check {
        /// The file, '-' for stdin
        #[arg(short, long, value_name = "FILE", default_value = "cluster.yaml")]
        file: PathBuf,
    },
    /// Print the JSON schema of the file, for editors
    Schema,
}

impl ConfigCommand {
    pub fn run(self) -> Result<ExitCode> {
        match self.what {
            ConfigAction::Example => anstream::print!("{}", file::EXAMPLE),
            ConfigAction::Schema => {
                anstream::println!(
                    "{}",
                    serde_json::to_string_pretty(&file::json_schema())
                        .context("cannot print the schema")?
                );
            }
            ConfigAction::Check { file } => {
                let cluster = load_cluster(&file)?;
                anstream::println!("{}", cluster_summary(&display_name(&file), &cluster));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn cluster_summary(name: &str, cluster: &ClusterSpec) -> String {
    format!(
        "{name} is valid\n  VIP      {}, port {}\n  servers  {}\n  agents   {}",
        cluster.vip,
        cluster.port.unwrap_or(TcpPort::API),
        describe_hosts(cluster, Role::Server),
        describe_hosts(cluster, Role::Agent)
    )
}

/// Number of the hosts of a role, and the first of their names.
fn describe_hosts(cluster: &ClusterSpec, role: Role) -> String {
    let names: Vec<_> = cluster
        .hosts
        .iter()
        .filter(|h| h.role == role)
        .map(|h| h.host.as_str())
        .collect();
    if names.is_empty() {
        return "none".to_owned();
    }
    let shown = cluster::shorten_list(&names, 8, ", ");
    format!("{} ({shown})", names.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::invalid_file;

    fn parse(text: &str) -> Result<ClusterSpec, file::FileProblems> {
        ClusterSpec::parse(text, |_| None)
    }

    #[test]
    fn a_valid_file_in_short() {
        insta::assert_snapshot!(cluster_summary("cluster.yaml", &parse(file::EXAMPLE).unwrap()), @r"
        cluster.yaml is valid
          VIP      10.0.0.10, port 9443
          servers  3 (node1, node2, node3)
          agents   1 (node4)
        ");
        let many: Vec<_> = (0..20)
            .map(|n| format!("{{host: agent{n}, role: agent}}"))
            .collect();
        let text = format!(
            "vip: fd00::10\nport: 6443\nhosts: [{{host: a, role: server}}, {}]",
            many.join(", ")
        );
        let text = cluster_summary("cluster.yaml", &parse(&text).unwrap());
        insta::assert_snapshot!(text, @r"
        cluster.yaml is valid
          VIP      fd00::10, port 6443
          servers  1 (a)
          agents   20 (agent0, agent1, agent2, agent3, agent4, agent5, agent6, agent7 and 12 more)
        ");
    }

    #[test]
    fn an_invalid_file_exits_with_2() {
        let error = invalid_file("my.yaml", &parse("vip: x\nhost: []\n").unwrap_err());
        assert_eq!(error.kind.exit_code(), 2);
        insta::assert_snapshot!(error.what, @r"
        my.yaml is not valid: 3 errors
        my.yaml:1:1: the file has no 'hosts'
           1 | vip: x
             | ^
               hint: the least is 'vip: 10.0.0.10' and 'hosts:' with lines like '- {host: node1, role: server}'
        my.yaml:1:6: VIP 'x': is not an IPv4 or IPv6 address; write for example 10.0.0.10 or 10.0.0.10/24
           1 | vip: x
             |      ^
        my.yaml:2:1: unknown key 'host' in the file
           2 | host: []
             | ^^^^
               hint: did you mean 'hosts'?
        ");
    }
}
