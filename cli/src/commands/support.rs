//! `smartup support`: creates a support bundle with the status, logs and configuration of the
//! hosts.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::doctor::support_bundle::write_bundle;
use cluster::target::Scope;
use jiff::Timestamp;
use system::{Error, Result};

use super::target::TargetArgs;
use crate::output::{self, Terminal};
use crate::signals::stop_on_signal;

/// Create a support bundle with secrets redacted
///
/// The bundle is a local archive that contains the status, logs and configuration of the hosts.
/// Tokens, passwords and private keys are redacted on each host, but hostnames and IP addresses are
/// not. Review the bundle before you share it.
///
/// Unreachable hosts are skipped with a warning. The command changes nothing on the hosts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Collect data from all hosts
  smartup support -f cluster.yaml

  # Collect data from two hosts into outage.tar.gz
  smartup support --only node1,node2 outage.tar.gz

  # Collect data from this host
  smartup support --local")]
pub struct SupportCommand {
    /// Path of the archive to create [default: smartup-support-TIMESTAMP.tar.gz]
    archive: Option<PathBuf>,
    /// Collect data only from these hosts (comma-separated)
    #[arg(
        long,
        value_name = "HOST",
        value_delimiter = ',',
        conflicts_with = "local"
    )]
    only: Vec<String>,
    #[command(flatten)]
    target: TargetArgs,
}

impl SupportCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let now = Timestamp::now();

        let default = now
            .strftime("smartup-support-%Y%m%dT%H%M%SZ.tar.gz")
            .to_string();
        let path = self.archive.as_deref().unwrap_or(Path::new(&default));
        if path.exists() {
            let path = path.display();
            return Err(
                Error::invalid(format!("cannot write {path}: the file already exists"))
                    .hint("specify a different file name"),
            );
        }

        let scope = Scope::config_if(!self.only.is_empty());
        let remote = self.target.load_remote_in(scope, false)?;

        let stop = stop_on_signal()?;
        let bundle = write_bundle(path, remote.as_ref(), &self.only, now, &Terminal, &stop);
        let summary = Box::pin(bundle).await?;

        anstream::eprint!("{summary}");
        output::print_line(path.display())?;
        anstream::eprintln!(
            "Secrets are redacted, but hostnames and IP addresses are not. Review the bundle \
             before you share it."
        );
        Ok(ExitCode::SUCCESS)
    }
}
