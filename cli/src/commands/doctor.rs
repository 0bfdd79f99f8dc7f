//! `smartup doctor`: diagnoses problems on this host or on all hosts of a cluster config.

use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;
use cluster::doctor::examination::{examine_cluster, examine_this_host};
use cluster::target::Scope;
use host::doctor::{CHECKS, DoctorVerdict, examine_api};
use kubernetes::NodeInfo;
use system::Result;

use super::api_target::ApiTargetArgs;
use crate::exit::report_code;
use crate::output::{self, findings};
use crate::signals::stop_on_signal;

/// Diagnose problems with the hosts and the cluster
///
/// On any cluster, checks the Nodes and the patching. On other distributions than k3s, also checks
/// the members of etcd, which requires the operator.
///
/// On k3s hosts, also checks the host configuration, the kernel and firewall state, the virtual IP
/// (VIP) or the endpoint, the certificates, the Kubernetes API and etcd. With a cluster config,
/// smartup also checks that the hosts have matching settings and can reach each other on the
/// required ports. A kubeconfig gives no access to the hosts.
///
/// The command prints the problems, notes on lasting conditions, and a count. With -v, and in JSON
/// or YAML, the output also has the checks that passed.
///
/// The command changes nothing. The exit code is 1 if a check fails.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Check all hosts. Add -v to also list the checks that passed
  smartup doctor -f cluster.yaml

  # Run two checks on this host
  smartup doctor --local --checks vip,etcd-members

  # Print the problems and the notes as JSON
  smartup doctor -o json | jq '.[] | select(.verdict != \"ok\")'")]
pub struct DoctorCommand {
    #[command(flatten)]
    format: output::FormatArgs,
    /// Run only these checks (comma-separated). The output of `smartup doctor -v` shows the check
    /// names
    #[arg(
        long,
        value_name = "CHECK",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(CHECKS.iter().map(|check| check.name)),
        hide_possible_values = true
    )]
    checks: Vec<String>,
    #[command(flatten)]
    target: ApiTargetArgs,
}

impl DoctorCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let client = self.target.api_client(Scope::HostsOrApi).await?;
        let remote = match client {
            Some(_) => None,
            None => self
                .target
                .host_args()
                .load_remote_in(Scope::HostsOrApi, false)?,
        };

        let failed = match remote {
            None => {
                let found = if let Some(client) = &client {
                    let target = self.target.describe_target()?;
                    anstream::eprintln!("Checking {target}.");
                    let nodes = kubernetes::list_nodes(client).await?;
                    if !NodeInfo::show_other_distribution(&nodes) {
                        anstream::eprintln!(
                            "To also check the hosts, pass `-f FILE` or `--local`."
                        );
                    }
                    Box::pin(examine_api(client, &self.checks, jiff::Timestamp::now())).await?
                } else {
                    let k3s = k3s::K3sHost::local_or_recorded().await;
                    examine_this_host(&k3s, &self.checks, stop_on_signal()?).await?
                };
                output::print_data(&found, self.format.output, |found| {
                    findings::format_single_host(found, verbose > 0)
                })?;
                found.iter().any(|f| f.verdict == DoctorVerdict::Fail)
            }
            Some(remote) => {
                let found = examine_cluster(&remote, &self.checks).await?;
                output::print_data(&found, self.format.output, |found| {
                    findings::format_multiple_hosts(found, verbose > 0)
                })?;
                found
                    .iter()
                    .any(|f| f.finding.verdict == DoctorVerdict::Fail)
            }
        };

        Ok(report_code(!failed))
    }
}
