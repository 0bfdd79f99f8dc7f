//! `smartup adopt`: a cluster of k3s's own installer becomes one of smartup's.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::{SshHost, Vip};
use engine::{Context as _, Error, Result};

use super::apply::adopt_hosts;
use crate::output::{self, OutputArgs};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::upstream_cluster::{cluster_file, describe_cluster};

/// Take over a running cluster that k3s's own installer, k3sup or k3s-ansible has made
///
/// Without a file, one of its servers is asked which hosts the cluster has, and the file is
/// written. Then each host is compared with what smartup would make of it, and after a question
/// taken over: one server after the other, each with one restart of k3s, while pods run on.
/// `smartup reset` gives a host back.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup adopt --vip 10.0.0.10 node1\n  \
    smartup adopt -f cluster.yaml --dry-run")]
pub struct AdoptCommand {
    /// One of the cluster's servers, where there is no file yet
    #[arg(value_name = "SERVER", requires = "vip")]
    server: Option<SshHost>,
    /// Virtual IP (VIP) for the API: an unused address in the subnet of all servers and agent nodes
    #[arg(long, value_name = "ADDR", requires = "server")]
    vip: Option<Vip>,
    /// The file that describes the cluster, or will
    #[arg(short, long, value_name = "FILE", default_value = "cluster.yaml")]
    file: PathBuf,
    /// Only write the file, and show what would be changed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl AdoptCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.yes && !self.dry_run {
            output::require_terminal()?;
        }
        if let (Some(server), Some(vip)) = (&self.server, self.vip) {
            self.write_file(server, vip).await?;
        }
        let mut remote =
            RemoteHosts::load(&self.file, &self.connect, !self.dry_run)?.with_files()?;
        remote.adopts = true;
        let agreed = (!self.dry_run).then_some(self.yes);
        adopt_hosts(&remote, &self.file, &self.output, verbose, agreed).await
    }

    /// Asks a server which hosts its cluster has, and writes them down.
    async fn write_file(&self, server: &SshHost, vip: Vip) -> Result<()> {
        let file = self.file.display();
        if self.file.exists() {
            return Err(Error::invalid(format!("{file} is there already"))
                .hint("leave out SERVER and --vip to use it, or name another one with -f"));
        }
        let cluster = describe_cluster(server, &self.connect).await?;
        write_new(&self.file, &cluster_file(server, vip, &cluster))?;
        anstream::eprintln!("{file} describes the cluster of {server} now");
        Ok(())
    }
}

/// Writes a file that must not be there.
fn write_new(path: &Path, text: &str) -> Result<()> {
    let what = format!("cannot write {}", path.display());
    let mut file = std::fs::File::create_new(path).context(&what)?;
    std::io::Write::write_all(&mut file, text.as_bytes()).context(&what)
}
