//! `smartup certificates`: new certificates for k3s, before and after the old ones have ended.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use engine::Result;
use lifecycle::job::secrets::{RenewCertificates, SurveyCertificates};
use lifecycle::restart::RestartK3s;
use serde::Serialize;

use super::args::ReachArgs;
use crate::certificate_renewal::{Renewal, describe_survey, renew_all, restart_for};
use crate::rollout::HostResult;
use crate::{exit, local, output};

/// Renew k3s's certificates, also where they have ended
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  smartup certificates renew -f cluster.yaml")]
pub struct CertificatesCommand {
    #[command(subcommand)]
    action: CertificatesAction,
}

#[derive(Debug, Subcommand)]
enum CertificatesAction {
    Renew(RenewCommand),
}

/// Restart k3s where its certificates end soon, or have ended: it renews them when it starts
///
/// They are good for a year, and only a start of k3s renews them. Where they are still good, one
/// server restarts after the other. Where they have ended on a server, the API is away already, and
/// all servers restart at the same time. Pods run on. Hosts whose certificates are good for long
/// are left as they are.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup certificates renew -f cluster.yaml\n  \
    by hand, on each server, and then on the agents:\n  \
    smartup certificates renew")]
struct RenewCommand {
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Result for each host.
#[derive(Debug, Serialize)]
struct RenewalReport {
    hosts: Vec<HostResult<Renewal>>,
}

impl RenewalReport {
    fn describe(&self) -> String {
        let mut lines = vec![HostResult::describe_all(&self.hosts, Renewal::describe)];
        if self
            .hosts
            .iter()
            .flat_map(|host| &host.value)
            .any(|host| host.renewed)
        {
            lines.push(
                "Kubeconfigs that you have fetched end a year after that: smartup kubeconfig \
                 fetches new ones."
                    .into(),
            );
        }
        lines.join("\n")
    }
}

impl CertificatesCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let CertificatesAction::Renew(renew) = self.action;
        renew.run(verbose).await
    }
}

impl RenewCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        let hosts = match self.reach.load_remote()? {
            Some(remote) => renew_all(&remote, |what| self.agree(what)).await,
            None => self.renew_here(verbose).await.map(|host| vec![host]),
        };
        let succeeded = hosts.iter().all(|hosts| HostResult::all_succeeded(hosts));
        let report = hosts.map(|hosts| RenewalReport { hosts });
        self.reach.output.print(report, RenewalReport::describe)?;
        Ok(exit::report_code(succeeded))
    }

    async fn renew_here(&self, verbose: u8) -> Result<HostResult<Renewal>> {
        let mut survey = local::query(SurveyCertificates).await?;
        let restart = restart_for(&survey);
        if let Some(restart) = restart {
            let mut what = format!("{}\nk3s is restarted here.\n", describe_survey(&survey));
            if restart == RestartK3s::Outage {
                what.push_str(
                    "Run the same command on the other servers now. The API returns after most \
                     servers have restarted.\n",
                );
            }
            self.agree(&what)?;
            survey = local::run(RenewCertificates(restart), &self.reach.output, verbose).await?;
        }
        let node = survey.node.to_string();
        Ok(HostResult::new(
            &node,
            Renewal::outcome(Ok(survey), restart.is_some()),
        ))
    }

    /// Says what is about to be done, and asks unless that was agreed to.
    fn agree(&self, what: &str) -> Result<()> {
        if self.yes {
            anstream::eprint!("{what}");
            return Ok(());
        }
        output::require_consent(what)
    }
}
