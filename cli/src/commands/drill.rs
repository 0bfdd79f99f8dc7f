//! `smartup drill`: tests failover on a live cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser as _};
use cluster::drill::faults::select_faults;
use cluster::drill::{conductor, report};
use cluster::hosts::prompt_target;
use cluster::hosts::remote::RemoteHosts;
use remote::drill::DrillFault;
use system::Result;

use super::args::{ConfirmArgs, DryRunArgs, parse_duration};
use super::connect::ConnectArgs;
use super::target::ConfigFileArgs;
use crate::exit::report_code;
use crate::output::{self, ProgressDisplay};
use crate::signals::stop_on_signal;

/// Test failover on a live cluster and measure the API downtime
///
/// smartup injects one fault at a time on the server that currently holds the virtual IP (VIP). If
/// the cluster has an endpoint, the target is the first server in cluster.yaml that is not a
/// witness. Meanwhile, another host probes the Kubernetes API through the VIP or the endpoint.
/// The other servers and one agent node also probe the cluster DNS and the `kubernetes` Service,
/// which applications use. Expect a short API outage for each fault.
///
/// Before each fault, the cluster must be healthy, and etcd must be able to keep quorum without the
/// target server. Otherwise, smartup stops with exit code 4. The server reverts each fault within
/// 30 seconds, even if smartup loses the connection. The `reboot` fault lasts until the server has
/// booted.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Test the default faults
  smartup drill -f cluster.yaml

  # Test a network outage and a reboot
  smartup drill --faults link-down,reboot

  # Print the API downtime for one fault as JSON
  smartup drill --faults freeze-k3s --yes -o json | jq '.[0].api_downtime'")]
pub struct DrillCommand {
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Faults to inject, in order (comma-separated) [default: stop-keepalived if the cluster has a
    /// VIP, then kill-k3s and freeze-k3s]
    #[arg(long, value_name = "FAULT", value_delimiter = ',', value_parser = fault_parser())]
    faults: Vec<DrillFault>,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Maximum time to wait for the cluster to recover from each fault, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    format: output::FormatArgs,
}

fn fault_parser() -> impl clap::builder::TypedValueParser<Value = DrillFault> {
    let values = DrillFault::ALL
        .iter()
        .map(|&f| PossibleValue::new(f.name()).help(describe_fault(f)));
    PossibleValuesParser::new(values).try_map(|name| name.parse::<DrillFault>())
}

fn describe_fault(fault: DrillFault) -> &'static str {
    match fault {
        DrillFault::StopKeepalived => "Stop keepalived",
        DrillFault::KillK3s => "Kill k3s (SIGKILL)",
        DrillFault::FreezeK3s => "Freeze k3s (SIGSTOP)",
        DrillFault::LinkDown => "Take the network interface down for 10s",
        DrillFault::Reboot => "Reboot the host",
    }
}

impl DrillCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.dry_run.enabled;
        let remote = self.connect.load_hosts(&self.config.path(), !dry_run)?;
        if !self.confirm.yes && !dry_run {
            output::require_terminal()?;
        }

        let has_vip = remote.cluster.api.vip().is_some();
        let faults = select_faults(&self.faults, has_vip)?;
        remote.survey(&remote.cluster.hosts).await?;

        let progress = ProgressDisplay::start(None, verbose > 0, false);
        let confirm = |server: &str| {
            if !self.confirm.yes && !dry_run {
                let question = confirm_question(&remote, &faults, server);
                output::require_confirmation(&prompt_target::config(&remote.file), &question)?;
            }
            Ok(!dry_run)
        };
        let (reports, result) = conductor::run_drill(
            &remote,
            &faults,
            self.timeout,
            confirm,
            progress.reporter(),
            stop_on_signal()?,
        )
        .await;
        progress.finish().await;

        if !reports.is_empty() {
            output::print_data(&reports, self.format.output, |all| {
                report::format_reports(all)
            })?;
        }
        result?;

        if dry_run {
            let target = if has_vip {
                "the server that holds the VIP"
            } else {
                "the first API server in cluster.yaml"
            };
            let inject = |fault| format!("inject the fault {fault} on {target}");
            return output::print_dry_run(faults.iter().map(inject).collect(), self.format.output);
        }

        Ok(report_code(
            reports.iter().all(report::FaultReport::has_recovered),
        ))
    }
}

fn confirm_question(remote: &RemoteHosts, faults: &[DrillFault], server: &str) -> String {
    let api = &remote.cluster.api;
    let faults: Vec<&str> = faults.iter().map(|f| describe_fault(*f)).collect();
    let target = if api.vip().is_some() {
        format!("the server that holds the VIP at that time (currently {server})")
    } else {
        format!("the server {server}")
    };
    format!(
        "This injects the following faults into the live cluster at {}, one at a time:\n  {}\n\
         Each fault affects {target}.\n\
         Each fault causes brief API downtime and is reverted automatically.\n",
        api.host(),
        faults.join("\n  ")
    )
}
