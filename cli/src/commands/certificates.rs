//! `smartup certificates`: new certificates for k3s, before and after the old ones have ended.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::Role;
use engine::{Host, Result};
use fleet::certificates::CertificateJob;
use fleet::protocol::NodeJob;
use lifecycle::certificate_renewal::{self, CertificateState};
use serde::Serialize;

use super::args::ReachArgs;
use crate::certificate_renewal::{HostRenewal, RenewalPlan, SurveyedHost, describe_survey};
use crate::exit;
use crate::output::{self, ProgressDisplay};
use crate::remote::{RemoteHosts, parse_answer};
use crate::signals::stop_on_signal;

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
    hosts: Vec<HostRenewal>,
}

impl RenewalReport {
    fn describe(&self) -> String {
        let mut lines: Vec<String> = self.hosts.iter().map(HostRenewal::describe).collect();
        if self.hosts.iter().any(|host| host.renewed) {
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
        let done = match self.reach.load_remote()? {
            Some(remote) => self.renew_all(&remote).await,
            None => self.renew_here(verbose).await,
        };
        let failed = done
            .as_ref()
            .is_ok_and(|report| report.hosts.iter().any(|host| host.error.is_some()));
        self.reach.output.print(done, RenewalReport::describe)?;
        Ok(exit::report_code(!failed))
    }

    async fn renew_here(&self, verbose: u8) -> Result<RenewalReport> {
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let host = Host::open(
            progress.reporter(),
            stop_on_signal()?,
            certificate_renewal::LIMIT,
        )
        .await?;
        let done = self.renew_on(&host).await;
        drop(host);
        progress.finish().await;
        done
    }

    async fn renew_on(&self, host: &Host) -> Result<RenewalReport> {
        let before = certificate_renewal::survey_certificates(host)?;
        let together = before.state == CertificateState::Ended && before.role == Role::Server;
        let renew = before.state != CertificateState::Good;
        if renew {
            let mut what = format!("{}\nk3s is restarted here.\n", describe_survey(&before));
            if together {
                what.push_str(
                    "If the cluster has other servers, run the same on them now: the API comes \
                     back when most have restarted.\n",
                );
            }
            self.agree(&what)?;
            certificate_renewal::renew_certificates(host, together).await?;
        }
        let after = certificate_renewal::survey_certificates(host)?;
        let hosts = vec![HostRenewal::from_survey(&after.node, &after, renew)];
        Ok(RenewalReport { hosts })
    }

    /// Says what is about to be done, and asks unless that was agreed to.
    fn agree(&self, what: &str) -> Result<()> {
        if self.yes {
            anstream::eprint!("{what}");
            return Ok(());
        }
        output::require_consent(what)
    }

    async fn renew_all(&self, remote: &RemoteHosts) -> Result<RenewalReport> {
        let specs = remote.cluster.hosts.iter();
        let survey = NodeJob::Certificates(CertificateJob::Survey);
        let answers = remote.run_job_on_all(specs.clone(), &survey).await;
        let surveyed = specs.zip(answers).map(|(spec, (_, answer))| SurveyedHost {
            spec,
            survey: parse_answer(answer),
        });
        let plan = RenewalPlan::new(surveyed.collect())?;
        if !plan.is_empty() {
            self.agree(&plan.describe())?;
        }
        let hosts = plan.carry_out(remote).await;
        Ok(RenewalReport { hosts })
    }
}
