//! Command-line options that several commands share, and their value parsers.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use cluster::hosts::set::HostSet;
use cluster::target::Scope;
use config::{
    ApiAddress, Endpoint, HostOptions, HostSettings, InvalidInput, JoinToken, K3sArg, K3sConfig,
    K3sMirror, K3sSource, PreflightCheck, ReleaseReference, Role, TcpPort, Timeout, Vip,
};
use host::setup::{SetupRequest, VrrpChoice};
use k3s::ImageSources;
use system::{Error, Machine, Result};

use super::target::TargetArgs;
use crate::output::OutputArgs;

/// The flags that `init` and `join` share for setting up this host.
#[derive(Debug, Args)]
pub struct HostArgs {
    #[command(flatten)]
    pub settings: HostSettings,
    /// IP address of this node [default: the address of the interface]
    #[arg(long, value_name = "ADDR")]
    pub node_ip: Option<IpAddr>,
    /// Local k3s binary to install [default: the installed k3s binary, or else a download]
    #[arg(long, value_name = "PATH", conflicts_with = "k3s_version")]
    pub k3s_binary: Option<PathBuf>,
    /// k3s release to download and install, e.g. v1.36.3+k3s1. smartup verifies the checksum
    #[arg(long, value_name = "VERSION", value_parser = parse_checked::<ReleaseReference>)]
    pub k3s_version: Option<String>,
    /// Base URL of a mirror of the k3s releases, for --k3s-version. smartup downloads
    /// URL/VERSION/k3s
    #[arg(
        long,
        value_name = "URL",
        requires = "k3s_version",
        value_parser = parse_checked::<K3sMirror>
    )]
    pub k3s_mirror: Option<String>,
    /// k3s setting in the form of a flag, e.g. --k3s-arg=--disable=traefik (repeatable)
    #[arg(
        long,
        value_name = "FLAG",
        allow_hyphen_values = true,
        value_parser = parse_k3s_arg
    )]
    pub k3s_arg: Vec<K3sArg>,
    /// Continue if these preflight checks fail (comma-separated). smartup prints the name of each
    /// check that fails
    #[arg(
        long,
        value_name = "CHECK",
        value_delimiter = ',',
        hide_possible_values = true,
        value_parser = check_parser()
    )]
    pub ignore: Vec<PreflightCheck>,
    /// Run the checks and print the planned changes, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run, exit with code 3 if there are changes
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
    /// Maximum time to wait for this host to become ready, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
    #[command(flatten)]
    pub output: OutputArgs,
}

/// The flags that select the target of a command and the format of the output.
#[derive(Debug, Args)]
pub struct ReachArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub output: OutputArgs,
}

impl ReachArgs {
    pub async fn hosts(
        &self,
        machine: &Machine,
        scope: Scope,
        dry_run: bool,
        verbose: u8,
    ) -> Result<Box<dyn HostSet>> {
        let progress = self.output.progress(verbose);
        self.target.hosts(machine, scope, dry_run, progress).await
    }
}

/// The `--dry-run` flag of a command that changes something.
#[derive(Debug, Args)]
pub struct DryRunArgs {
    /// Run the checks and print the planned changes, without changing anything
    #[arg(id = "dry_run", long = "dry-run")]
    pub enabled: bool,
}

/// The `--yes` flag of every command that prompts for confirmation.
#[derive(Debug, Args)]
pub struct ConfirmArgs {
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub yes: bool,
}

/// A host's role.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum RoleArg {
    /// Runs the control plane and etcd
    Server,
    /// Runs only workloads
    Agent,
    /// Runs only etcd. Gives a cluster with two servers a third etcd vote
    Witness,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Server | RoleArg::Witness => Role::Server,
            RoleArg::Agent => Role::Agent,
        }
    }
}

impl HostArgs {
    /// Builds the setup request for this host from the shared options and the command-specific
    /// arguments.
    pub fn setup_request(
        &self,
        role: Role,
        first: bool,
        api: ApiAddress,
        port: Option<TcpPort>,
        token: Option<JoinToken>,
        vrrp: VrrpChoice,
    ) -> Result<SetupRequest> {
        Ok(SetupRequest {
            options: HostOptions {
                port,
                settings: self.settings.clone(),
                node_ip: self.node_ip,
                k3s: self.k3s_source()?,
                k3s_config: K3sConfig::from_args(&self.k3s_arg),
                ..HostOptions::new(role, api)
            },
            first,
            token,
            vrrp,
            etcd: None,
            snapshot_schedule: None,
            cluster_k3s: None,
            agent_token: None,
            images: ImageSources::default(),
            payload: config::HostPayload::default(),
            adds_vip_san: false,
        })
    }

    fn k3s_source(&self) -> Result<K3sSource> {
        match (&self.k3s_binary, &self.k3s_version) {
            (Some(path), _) if !path.is_file() => Err(Error::invalid(format!(
                "--k3s-binary {}: no such file",
                path.display()
            ))),
            (Some(path), _) => Ok(K3sSource::File(path.clone())),
            (None, Some(version)) => Ok(K3sSource::Release {
                version: version.parse()?,
                mirror: self.k3s_mirror.clone(),
            }),
            (None, None) => Ok(K3sSource::Host),
        }
    }
}

/// Returns the API address from the mutually exclusive flags `--vip` and `--endpoint`, or `None` if
/// neither flag is set.
pub fn api_address(vip: Option<Vip>, endpoint: Option<&Endpoint>) -> Option<ApiAddress> {
    vip.map(ApiAddress::Vip)
        .or_else(|| endpoint.cloned().map(ApiAddress::Endpoint))
}

/// Validates a flag's value as a `T` and returns the value as a string. The error contains only the
/// reason, because clap prints the flag and its value.
pub fn parse_checked<T: FromStr<Err = InvalidInput> + Into<String>>(
    text: &str,
) -> Result<String, String> {
    text.parse::<T>().map(Into::into).map_err(|e| e.reason)
}

/// Parses `--k3s-arg`. The error is only the reason, because clap prints the flag and its value.
fn parse_k3s_arg(text: &str) -> Result<K3sArg, String> {
    text.parse::<K3sArg>().map_err(|e| e.reason)
}

/// Returns a parser for preflight check names that supports shell completion.
pub fn check_parser() -> impl TypedValueParser<Value = PreflightCheck> {
    PossibleValuesParser::new(PreflightCheck::ALL.iter().map(|check| check.name()))
        .try_map(|name| name.parse::<PreflightCheck>())
}

/// Parses a positive duration such as `90s`, `10m` or `1h30m`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    text.parse::<Timeout>()
        .map(Timeout::get)
        .map_err(|e| e.reason)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn the_api_address_is_a_vip_or_an_endpoint() {
        let join = "join --role server --token-file t";
        for (command, flags, is_valid) in [
            ("init", "", true),
            ("init", "--dns-name k8s", false),
            ("init", "--auth-pass-file p", false),
            ("init", "--unicast-peer 10.0.0.12", false),
            ("init", "--router-id 51", false),
            (
                "init",
                "--vip 10.0.0.10 --dns-name k8s --firewall none",
                true,
            ),
            ("init", "--endpoint lb:6443 --port 8443", true),
            ("init", "--endpoint lb --vip 10.0.0.10", false),
            ("init", "--endpoint lb --dns-name k8s", false),
            ("init", "--endpoint lb --auth-pass-file p", false),
            ("init", "--endpoint lb --unicast-peer 10.0.0.12", false),
            ("init", "--endpoint lb --router-id 51", false),
            (join, "", false),
            (join, "--vip 10.0.0.10 --auth-pass-file p", true),
            (join, "--endpoint lb:6443 --port 8443", true),
            (join, "--endpoint lb --vip 10.0.0.10", false),
            (join, "--endpoint lb --auth-pass-file p", false),
            (join, "--endpoint lb --unicast-peer 10.0.0.12", false),
            ("join --role agent", "--endpoint lb", false),
            ("join --role agent --join-token-file t", "", true),
            (
                "join --role agent --join-token-file t",
                "--endpoint lb",
                false,
            ),
            ("adopt", "--endpoint lb", false),
            ("adopt node1", "", false),
            ("adopt node1", "--endpoint lb", true),
            ("adopt node1", "--endpoint lb --vip 10.0.0.10", false),
            ("config example node1", "", false),
            ("config example node1", "--endpoint lb", true),
            ("config example", "--endpoint lb --vip 10.0.0.10", false),
        ] {
            let line = format!("smartup {command} {flags}");
            let parsed = Cli::try_parse_from(line.split_whitespace());
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn rejects_invalid_argument_values() {
        assert_eq!(
            parse_k3s_arg("--disable=traefik").unwrap().as_str(),
            "--disable=traefik"
        );
        assert!(
            parse_k3s_arg("--token=x").is_err()
                && parse_checked::<ReleaseReference>("latest").is_err()
                && parse_checked::<K3sMirror>("ftp://x").is_err()
        );
        assert_eq!(parse_duration("1h30m").unwrap(), Duration::from_mins(90));
        assert_eq!(
            parse_duration("0s").unwrap_err(),
            "must be greater than zero"
        );
    }
}
