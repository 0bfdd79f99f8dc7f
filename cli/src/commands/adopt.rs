//! `smartup adopt`: brings a cluster that another tool installed under the management of smartup.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use cluster::{ApiAddress, Endpoint, SecretText, SshHost, Vip};
use engine::{Context as _, Error, Result};

use super::apply::adopt_hosts;
use super::args::{ConfirmArgs, api_address};
use super::target::ConfigFileArgs;
use crate::generated_config::{SECRETS_DIRECTORY, generate_config};
use crate::output::{self, OutputArgs};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::upstream_cluster::describe_cluster;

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
  smartup adopt node1 --vip 10.0.0.10 --dry-run

  # Adopt the hosts in cluster.yaml
  smartup adopt -f cluster.yaml")]
pub struct AdoptCommand {
    /// SSH host of any server in the cluster. Required if the cluster config does not exist yet
    #[arg(value_name = "SERVER", requires = "api")]
    server: Option<SshHost>,
    /// Virtual IP (VIP) for the Kubernetes API: an unused address in the subnet of the servers
    #[arg(long, value_name = "ADDR", requires = "server")]
    vip: Option<Vip>,
    /// Load balancer or DNS name in front of the servers, instead of a VIP. The port defaults to
    /// the API port of the servers
    #[arg(long, value_name = "HOST[:PORT]", requires = "server")]
    endpoint: Option<Endpoint>,
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Print the planned changes without changing any host. With SERVER, the cluster config is
    /// still written
    #[arg(long)]
    dry_run: bool,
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
        if let (Some(server), Some(api)) = (&self.server, &api) {
            self.write_file(server, api).await?;
        }
        let mut remote =
            RemoteHosts::load(&self.config.path(), &self.connect, !self.dry_run)?.with_files()?;
        remote.adopts = true;
        let agreed = (!self.dry_run).then_some(self.confirm.yes);
        adopt_hosts(&remote, &remote.file, &self.output, verbose, agreed).await
    }

    /// Queries a server for the nodes of its cluster, and writes the config and its secret files.
    async fn write_file(&self, server: &SshHost, api: &ApiAddress) -> Result<()> {
        let path = self.config.path();
        let file = path.display();
        if path.exists() {
            return Err(Error::invalid(format!("{file} already exists")).hint(
                "to adopt the hosts in the existing file, omit SERVER, --vip and --endpoint. To \
                 create a different file, pass `-f FILE`",
            ));
        }
        let cluster =
            describe_cluster(server, Some(api.clone()), &self.connect, !self.dry_run).await?;
        let config = generate_config(server, api, &cluster);
        let secrets = path.with_file_name(SECRETS_DIRECTORY);
        // The config comes last, because an existing config prevents another attempt.
        write_secrets(&secrets, &config.secrets)?;
        write_new(&path, &config.text, 0o666)?;
        anstream::eprintln!("Wrote the config for the cluster of {server} to {file}.");
        if !config.secrets.is_empty() {
            anstream::eprintln!(
                "Wrote {} to {}. Do not commit this directory to version control.",
                cluster::pluralize(config.secrets.len(), "secret"),
                secrets.display()
            );
        }
        for warning in &config.warnings {
            anstream::eprintln!("warning: {warning}");
        }
        Ok(())
    }
}

/// Writes one file with mode 0600 for each secret. Reuses an identical file from an earlier run.
/// Writes nothing if a file has other content.
fn write_secrets(directory: &Path, secrets: &BTreeMap<String, SecretText>) -> Result<()> {
    let mut missing = Vec::new();
    for (name, secret) in secrets {
        let path = directory.join(name);
        let Ok(metadata) = path.metadata() else {
            missing.push((path, secret));
            continue;
        };
        let is_private = metadata.permissions().mode() & 0o777 == 0o600;
        if !is_private || !std::fs::read(&path).is_ok_and(|text| text == secret.0.as_bytes()) {
            return Err(Error::invalid(format!(
                "{} already exists with different content or permissions",
                path.display()
            ))
            .hint("move the file, or pass `-f FILE` with a path in another directory"));
        }
    }
    for (path, secret) in missing {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .context(format!("cannot create {}", directory.display()))?;
        write_new(&path, &secret.0, 0o600)?;
    }
    Ok(())
}

/// Creates a file that must not exist yet. The umask applies to `mode`.
fn write_new(path: &Path, text: &str, mode: u32) -> Result<()> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .context(format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_files_are_private_and_never_overwritten() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join(SECRETS_DIRECTORY);
        let write = |secrets: &[(&str, &str)]| {
            let secrets = secrets
                .iter()
                .map(|&(name, value)| (name.to_owned(), SecretText(value.to_owned())));
            write_secrets(&directory, &secrets.collect())
        };
        write(&[]).unwrap();
        assert!(!directory.exists());

        write(&[("B", "one")]).unwrap();
        write(&[("B", "one")]).unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&directory), 0o700);
        assert_eq!(mode(&directory.join("B")), 0o600);

        assert!(write(&[("A", "new"), ("B", "two")]).is_err());
        assert!(!directory.join("A").exists());
        assert_eq!(std::fs::read_to_string(directory.join("B")).unwrap(), "one");
    }
}
