//! `smartup config`: prints an example cluster config or the JSON Schema, and validates configs.

use std::path::Path;
use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};
use cluster::config::input::{display_name, invalid_file, load_cluster};
use cluster::config::named_files::check_named_files;
use config::{ApiAddress, ClusterSpec, Endpoint, Role, SshHost, TcpPort, Vip, file};
use system::{Context as _, Result};
use updates_installer::manager_spec::updates_rules;

use super::args::api_address;
use super::target::ConfigFileArgs;
use crate::output;

/// Generate and validate cluster configs (cluster.yaml)
#[derive(Debug, Args)]
pub struct ConfigCommand {
    #[command(subcommand)]
    action: ConfigAction,
}

#[derive(Debug, Subcommand)]
enum ConfigAction {
    /// Print a commented cluster config
    ///
    /// If you pass host names with --vip or --endpoint, the config is ready for `smartup apply`.
    /// The first three hosts become servers, and the remaining hosts become agent nodes. With fewer
    /// than three hosts, only the first host becomes a server.
    #[command(group = ArgGroup::new("api").args(["vip", "endpoint"]))]
    #[command(after_help = "\
Examples:
  # Write a config for three servers and one agent node
  smartup config example --vip 10.0.0.10 node1 node2 node3 node4 > cluster.yaml

  # Write a config for three servers behind a load balancer
  smartup config example --endpoint lb.example.org:6443 node1 node2 node3 > cluster.yaml

  # Write a template to edit by hand
  smartup config example > cluster.yaml")]
    Example {
        /// Hostnames, IP addresses, or aliases from ~/.ssh/config
        #[arg(value_name = "HOST", requires = "api")]
        hosts: Vec<SshHost>,
        /// Virtual IP (VIP) for the Kubernetes API: an unused address in the subnet of the servers
        #[arg(long, value_name = "ADDR")]
        vip: Option<Vip>,
        /// Load balancer or DNS name in front of the servers, instead of a VIP. The port defaults to
        /// the API port of the servers
        #[arg(long, value_name = "HOST[:PORT]")]
        endpoint: Option<Endpoint>,
    },
    /// Validate a cluster config without connecting to any host
    ///
    /// Also opens every local file that the config names, but never executes a file. Prints a
    /// summary of a valid config. For an invalid config, prints all errors and exits with code 2.
    #[command(alias = "check")]
    #[command(after_help = "\
Examples:
  # Validate ./cluster.yaml
  smartup config validate

  # Validate another config, and print the summary as JSON
  smartup config validate -f production.yaml -o json")]
    Validate {
        #[command(flatten)]
        config: ConfigFileArgs,
        #[command(flatten)]
        format: output::FormatArgs,
    },
    /// Print the JSON Schema of the cluster config
    #[command(after_help = "\
Examples:
  # Save the schema for completion and validation in an editor
  smartup config schema > cluster.schema.json")]
    Schema,
}

impl ConfigCommand {
    pub fn run(self) -> Result<ExitCode> {
        match self.action {
            ConfigAction::Example {
                hosts,
                vip,
                endpoint,
            } => {
                let api = api_address(vip, endpoint.as_ref());
                output::print_text(&example(api.as_ref(), &hosts)?)?;
            }
            ConfigAction::Schema => {
                output::print_line(
                    serde_json::to_string_pretty(&file::json_schema(updates_rules()))
                        .context("cannot print the schema")?,
                )?;
            }
            ConfigAction::Validate {
                config,
                format: output::FormatArgs { output },
            } => {
                let file = config.path();
                let cluster = load_cluster(&file, &output::Terminal)?;
                check_named_files(&cluster, file.parent().unwrap_or(Path::new("")))?;
                let name = display_name(&file);
                let data = summary_data(&name, &cluster);
                output::print_data(&data, output, |_| cluster_summary(&name, &cluster))?;
            }
        }

        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the summary of a valid cluster config as structured data, for
/// `smartup config validate -o`.
fn summary_data(name: &str, cluster: &ClusterSpec) -> serde_json::Value {
    let names = |role| {
        cluster
            .hosts
            .iter()
            .filter(|host| host.role == role)
            .map(|host| host.host.as_str())
            .collect::<Vec<_>>()
    };
    let api_key = match cluster.api {
        ApiAddress::Vip(_) => "vip",
        ApiAddress::Endpoint(_) => "endpoint",
    };
    serde_json::json!({
        "file": name,
        api_key: cluster.api.to_string(),
        "port": cluster.port.unwrap_or(TcpPort::API),
        "servers": names(Role::Server),
        "agents": names(Role::Agent),
    })
}

/// Returns the text of an example cluster config for `api` and `hosts`, or the generic template if
/// `api` is `None`. Fails if a host is listed twice or has the VIP as its address.
fn example(api: Option<&ApiAddress>, hosts: &[SshHost]) -> Result<String> {
    let Some(api) = api else {
        return Ok(file::EXAMPLE.to_owned());
    };
    let text = file::example_for(api, hosts);
    ClusterSpec::parse(&text, |_| None)
        .map_err(|problems| invalid_file("the generated config", &problems))?;
    Ok(text)
}

fn cluster_summary(name: &str, cluster: &ClusterSpec) -> String {
    let port = cluster.port.unwrap_or(TcpPort::API);
    let api = match &cluster.api {
        ApiAddress::Vip(vip) => format!("VIP      {vip}, port {port}"),
        ApiAddress::Endpoint(endpoint) => format!("endpoint {endpoint}, server port {port}"),
    };
    format!(
        "{name} is valid\n  {api}\n  servers  {}\n  agents   {}",
        describe_hosts(cluster, Role::Server),
        describe_hosts(cluster, Role::Agent)
    )
}

/// Returns the number of hosts that have `role`, followed by the names of the first eight hosts.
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
    let shown = config::shorten_list(&names, 8, ", ");
    format!("{} ({shown})", names.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ClusterSpec, file::FileProblems> {
        ClusterSpec::parse(text, |_| None)
    }

    #[test]
    fn summarizes_a_valid_config() {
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
    fn the_summary_has_an_endpoint_instead_of_a_vip() {
        let cluster = parse("endpoint: lb:6443\nhosts: [{host: a, role: server}]").unwrap();
        let data = summary_data("cluster.yaml", &cluster);
        assert_eq!(data["endpoint"], "lb:6443");
        assert_eq!(data["port"], 9443);
        assert_eq!(data.get("vip"), None);
    }

    #[test]
    fn an_invalid_file_exits_with_2() {
        let error = invalid_file("my.yaml", &parse("vip: x\nhost: []\n").unwrap_err());
        assert_eq!(error.kind.exit_code(), 2);
        insta::assert_snapshot!(error.message, @"
        found 3 errors in my.yaml:
        my.yaml:1:1: missing required key 'hosts' in the config
           1 | vip: x
             | ^
               hint: run `smartup config example` to print an example config
        my.yaml:1:6: invalid VIP 'x': must be an IPv4 or IPv6 address, for example 10.0.0.10 or 10.0.0.10/24
           1 | vip: x
             |      ^
        my.yaml:2:1: unknown key 'host' in the config
           2 | host: []
             | ^^^^
               hint: did you mean 'hosts'? If not, move the key to `hosts[]`
        ");
    }
}
