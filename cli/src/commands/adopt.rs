//! `smartup adopt`: brings a cluster that another tool installed under the management of smartup.

use std::path::Path;
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use cluster::adopt::config_files::write_config;
use cluster::adopt::generated_config::{GeneratedConfig, generate_config};
use cluster::adopt::upstream_cluster::describe_cluster;
use cluster::apply::setup::run_apply;
use cluster::console::ApplyMode;
use cluster::hosts::deployment::{Deployment, Goal};
use config::{ApiAddress, Endpoint, SshDestination, Vip};
use system::{Context as _, Error, Result};

use super::args::{ConfirmArgs, api_address};
use super::connect::ConnectArgs;
use super::target::ConfigFileArgs;
use crate::output::setup_report::print_report;
use crate::output::{self, OutputArgs};

/// Take over a cluster created by the k3s install script, k3sup or k3s-ansible
///
/// Adoption puts the hosts of an existing k3s cluster under the management of smartup. If you have
/// no cluster config, pass SERVER with --vip or --endpoint. smartup then connects to SERVER,
/// discovers the other nodes, and writes the config with their k3s settings. Secrets go into the
/// directory `secrets` next to the config.
///
/// smartup checks every host before changing any host, and prompts for confirmation. The k3s units
/// and config files stay unchanged. smartup adds drop-ins, keepalived for a VIP, and rules for an
/// active firewall. k3s restarts on at most one server. If the adoption of a host fails, smartup
/// rolls that host back. To undo the adoption, run `smartup reset`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("api").args(["vip", "endpoint"]))]
#[command(after_help = "\
Examples:
  # Write cluster.yaml for the cluster of node1, and preview the changes
  smartup adopt ubuntu@node1 --vip 10.0.0.10 --dry-run --write-config

  # Adopt the hosts in cluster.yaml
  smartup adopt -f cluster.yaml")]
pub struct AdoptCommand {
    /// Any server in the cluster, as `[USER@]HOST[:PORT]` for SSH. The user and the port apply to
    /// all hosts. Required if the cluster config does not exist yet
    #[arg(value_name = "SERVER", requires = "api")]
    server: Option<SshDestination>,
    /// Virtual IP (VIP) for the Kubernetes API: an unused address in the subnet of the servers
    #[arg(long, value_name = "ADDR", requires = "server")]
    vip: Option<Vip>,
    /// Load balancer or DNS name in front of the servers, instead of a VIP. The port defaults to
    /// the API port of the servers
    #[arg(long, value_name = "HOST[:PORT]", requires = "server")]
    endpoint: Option<Endpoint>,
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Print the planned changes without changing any host or writing the cluster config
    #[arg(long)]
    dry_run: bool,
    /// Write the cluster config and its secrets even in a dry run
    #[arg(long, requires_all = ["dry_run", "server"])]
    write_config: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl AdoptCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.confirm.yes && !self.dry_run {
            output::require_terminal()?;
        }

        let api = api_address(self.vip, self.endpoint.as_ref());
        let mut path = self.config.path();
        // The directory must exist until the run has read the config and its secrets.
        let temporary;

        if let (Some(server), Some(api)) = (&self.server, &api) {
            let config = self.generate(server, api).await?;
            if self.dry_run && !self.write_config {
                temporary = tempfile::tempdir().context("cannot create a temporary directory")?;
                anstream::eprintln!(
                    "Would write this config to {}:\n{}",
                    path.display(),
                    config.text
                );
                path = temporary.path().join("cluster.yaml");
                write_config(&path, &config)?;
            } else {
                save_config(&path, server, &config)?;
            }

            for warning in &config.warnings {
                anstream::eprintln!("warning: {warning}");
            }
        }

        let remote = self.connect.load_hosts(&path, !self.dry_run)?;
        let remote = Deployment::new(remote, Goal::Adoption)?;

        let mode = ApplyMode::from_flags(self.dry_run, self.confirm.yes);
        let progress = self.output.progress(verbose);

        let (orchestrator, hosts) = run_apply(&[], progress, &remote, None, mode).await?;

        let results = orchestrator.results();
        print_report(
            &self.output,
            &results,
            &*hosts,
            self.dry_run,
            &remote.file,
            verbose,
        )
    }

    async fn generate(&self, server: &SshDestination, api: &ApiAddress) -> Result<GeneratedConfig> {
        let path = self.config.path();
        let file = path.display();
        if path.exists() {
            return Err(Error::invalid(format!("{file} already exists")).hint(
                "to adopt the hosts in the existing file, omit SERVER, --vip and --endpoint. To \
                 create a different file, pass `-f FILE`",
            ));
        }
        let load = |file: &Path, keep: bool| self.connect.load_hosts(file, keep);
        let cluster = describe_cluster(server, Some(api.clone()), &load, !self.dry_run).await?;
        Ok(generate_config(server, api, &cluster))
    }
}

/// Writes the config and its secret files, and tells the user where the files are.
fn save_config(path: &Path, server: &SshDestination, config: &GeneratedConfig) -> Result<()> {
    let secrets = write_config(path, config)?;

    let file = path.display();
    anstream::eprintln!("Wrote the config for the cluster of {server} to {file}.");
    if !config.secrets.is_empty() {
        anstream::eprintln!(
            "Wrote {} to {}. Do not commit this directory to version control.",
            config::pluralize(config.secrets.len(), "secret"),
            secrets.display()
        );
    }
    Ok(())
}
