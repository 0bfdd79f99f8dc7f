//! `smartup drill`: rehearses failovers on a live cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser as _};
use engine::Result;
use fleet::drill::DrillFault;

use super::args::parse_duration;
use crate::drill::{conductor, report};
use crate::exit::report_code;
use crate::output::{self, OutputFormat, ProgressDisplay};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::signals::stop_on_signal;

/// Rehearse failovers on a live cluster, and measure them
///
/// One fault after the other happens to the server that has the floating address just then.
/// Meanwhile the API is asked through the floating address from another host, and all servers are
/// watched. Before each fault the cluster must be whole and etcd must bear the loss of that server,
/// otherwise it is left alone (exit code 4). Each fault is undone by the host itself after 30 s at
/// most, whatever becomes of this side.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup drill -f cluster.yaml\n  \
    smartup drill --only keepalived,kill,freeze,link,reboot\n  \
    smartup drill --only freeze --yes -o json | jq '.[0].away'")]
pub struct DrillCommand {
    /// The file that describes the cluster
    #[arg(short, long, value_name = "FILE", default_value = "cluster.yaml")]
    file: PathBuf,
    /// What happens, in this order (several with commas)
    #[arg(
        long,
        value_name = "FAULT",
        value_delimiter = ',',
        value_parser = fault_parser(),
        default_values_t = USUAL
    )]
    only: Vec<DrillFault>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// How long the cluster may take each time to be whole again, as in 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connect: ConnectArgs,
    /// How what was measured is printed
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: OutputFormat,
}

/// Faults that leave the host itself alone.
const USUAL: [DrillFault; 3] = [DrillFault::Keepalived, DrillFault::Kill, DrillFault::Freeze];

fn fault_parser() -> impl clap::builder::TypedValueParser<Value = DrillFault> {
    let values = DrillFault::ALL.map(|f| PossibleValue::new(f.name()).help(describe_fault(f)));
    PossibleValuesParser::new(values).try_map(|name| name.parse::<DrillFault>())
}

fn describe_fault(fault: DrillFault) -> &'static str {
    match fault {
        DrillFault::Keepalived => "keepalived is stopped",
        DrillFault::Kill => "k3s is killed (SIGKILL)",
        DrillFault::Freeze => "k3s is frozen (SIGSTOP)",
        DrillFault::Link => "the network interface is taken down for 10 s",
        DrillFault::Reboot => "the host reboots",
    }
}

impl DrillCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.yes {
            output::require_terminal()?;
        }
        let remote = RemoteHosts::load(&self.file, &self.connect, true)?;
        remote.survey(&remote.cluster.hosts).await?;
        let progress = ProgressDisplay::start(None, verbose > 0, false);
        let agree = |holder: &str| {
            self.yes || output::ask_yes_no(&self.confirm_question(&remote, holder)).unwrap_or(false)
        };
        let (done, end) = conductor::run_drill(
            &remote,
            &self.only,
            self.timeout,
            agree,
            progress.reporter(),
            stop_on_signal()?,
        )
        .await;
        progress.finish().await;
        if !done.is_empty() {
            output::print_data(&done, self.output, |all| report::in_words(all))?;
        }
        end?;
        Ok(report_code(done.iter().all(report::FaultReport::is_good)))
    }

    fn confirm_question(&self, remote: &RemoteHosts, holder: &str) -> String {
        let faults: Vec<&str> = self.only.iter().map(|f| describe_fault(*f)).collect();
        format!(
            "This disturbs the live cluster at {}. One after the other, on whichever server has \
             the address then (now {holder}):\n  {}\n\
             The API is away for moments each time, and each is undone by itself.\n",
            remote.cluster.vip.addr(),
            faults.join("\n  ")
        )
    }
}
