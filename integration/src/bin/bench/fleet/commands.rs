//! Measures the commands that users wait for, in fleets of several sizes whose maintenance window is closed.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use integration::report::{NOT_MEASURED, Table, median, median_f64, row};
use integration::simulated_fleet::{Memory, Reporters, Server, add_small_nodes, name};
use integration::until;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::json;
use updates_api::names::{METRICS_PORT, STATUS_PAGE_PORT};

use super::with_server;
use crate::binary::Binary;
use crate::measure::cpu_time::CpuTime;
use crate::measure::usage::{TIMEOUT, Usage};

/// The commands that read the API, each with its highest valid exit code. `doctor` can find problems.
const API_COMMANDS: [(&str, u8); 6] = [
    ("updates status", 0),
    ("updates plan", 0),
    ("updates report", 0),
    ("updates history", 0),
    ("status", 0),
    ("doctor", 1),
];
const VALIDATE: &str = "config validate";
const CONTROLLER_START: &str = "start of the controller";
const PAGES: [(&str, u16, &str); 2] = [
    ("status page", STATUS_PAGE_PORT, ""),
    ("metrics", METRICS_PORT, "metrics"),
];
/// The number of requests for each page. The CPU time of the controller has a resolution of 10 ms.
const REQUESTS: u32 = 50;
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(300);
/// The controller counts as idle if it uses less than a tenth of a core for this time.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// The flags of the commands benchmark.
#[derive(Debug, Args)]
#[group(skip)]
pub struct CommandArgs {
    /// Numbers of simulated nodes in the commands benchmark (comma-separated)
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "10,100,1000",
        value_parser = value_parser!(u16).range(1..=5000)
    )]
    command_nodes: Vec<u16>,
    /// Numbers of pending packages on each node in the commands benchmark (comma-separated)
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "50,500",
        value_parser = value_parser!(u16).range(1..=5000)
    )]
    command_packages: Vec<u16>,
    /// Another smartup binary, which the commands benchmark measures side by side
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    command: &'static str,
    nodes: u16,
    packages: u16,
    is_baseline: bool,
}

/// The usage in each run. `None` stands for a timeout.
#[derive(Debug, Default)]
pub struct CommandResults(BTreeMap<Case, Vec<Option<Usage>>>);

pub fn measure(
    current: &Binary,
    baseline: Option<&Binary>,
    args: &CommandArgs,
    results: &mut CommandResults,
) -> Result<()> {
    let mut sizes = args.command_nodes.clone();
    sizes.sort_unstable();
    let directory = tempfile::tempdir()?;
    let kubeconfig = directory.path().join("kubeconfig");
    let config = directory.path().join("cluster.yaml");

    with_server(|server, runtime, client| {
        std::fs::write(&kubeconfig, server.kubeconfig()?)?;
        server.install_binary(&current.content)?;
        server.install_operator(1)?;
        server.stop_controller()?;

        let hour = (Timestamp::now().to_zoned(TimeZone::UTC).hour() + 12) % 24;
        let windows = json!([{ "schedule": format!("0 {hour} * * *"), "duration": "4h" }]);
        server.patch_spec(&json!({
            "suspend": false, "maintenanceWindows": windows, "stageDelays": null, "healthChecks": null,
        }))?;

        let mut existing = 0;
        for nodes in sizes {
            let added = std::mem::replace(&mut existing, nodes)..nodes;
            runtime.block_on(add_small_nodes(client, added))?;
            write_config(current, nodes, &config)?;

            server.start_controller("first")?;
            let reporters = until("every node has a NodeUpdate", CONTROLLER_TIMEOUT, || {
                runtime.block_on(Reporters::list(client, nodes))
            })?;
            server.stop_controller()?;

            for &packages in &args.command_packages {
                runtime.block_on(reporters.report(client, packages))?;
                // The current binary goes last, so that it also creates the objects of the next size.
                let binaries = baseline.map(|binary| (binary, true)).into_iter();
                for (binary, is_baseline) in binaries.chain([(current, false)]) {
                    let case = |command| Case {
                        command,
                        nodes,
                        packages,
                        is_baseline,
                    };
                    server.install_binary(&binary.content)?;
                    for (command, usage) in measure_controller(server)? {
                        results.add(case(command), Some(usage));
                    }

                    for (command, max_code) in API_COMMANDS {
                        let mut command_line = vec![binary.path().as_os_str()];
                        command_line.extend(command.split(' ').map(OsStr::new));
                        command_line.extend([OsStr::new("--kubeconfig"), kubeconfig.as_os_str()]);
                        results.run(case(command), &command_line, max_code)?;
                    }
                    let command_line = binary.command(&["config", "validate"], &config);
                    results.run(case(VALIDATE), &command_line, 0)?;
                    server.stop_controller()?;
                }
            }
        }
        Ok(())
    })
}

/// Writes a cluster config with `nodes` hosts. No command connects to those hosts.
fn write_config(binary: &Binary, nodes: u16, path: &Path) -> Result<()> {
    let output = Command::new(binary.path())
        .args(["config", "example", "--vip", "10.0.0.10"])
        .args((0..usize::from(nodes)).map(name))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(std::fs::write(path, output.stdout)?)
}

/// Starts the controller, and leaves it running. Returns its usage until it is idle, and for each page.
fn measure_controller(server: &Server<'_>) -> Result<Vec<(&'static str, Usage)>> {
    let cpu_time = || anyhow::Ok(CpuTime::parse(&server.controller_stat()?)?.own);
    let usage = |cpu_time| {
        let mut memory = Memory::default();
        server.sample_memory(&mut memory)?;
        anyhow::Ok(Usage {
            cpu_time,
            mebibytes: memory.resident,
        })
    };

    server.start_controller("first")?;
    until("the controller is the leader", CONTROLLER_TIMEOUT, || {
        server.request_page(STATUS_PAGE_PORT, "", 1).map(Some)
    })?;
    let started = until("the controller is idle", CONTROLLER_TIMEOUT, || {
        let before = cpu_time()?;
        std::thread::sleep(IDLE_TIME);
        let after = cpu_time()?;
        Ok((after.saturating_sub(before) < IDLE_TIME / 10).then_some(after))
    })?;

    let mut all = vec![(CONTROLLER_START, usage(started)?)];
    for (page, port, path) in PAGES {
        let before = cpu_time()?;
        server.request_page(port, path, REQUESTS)?;
        all.push((page, usage(cpu_time()?.saturating_sub(before) / REQUESTS)?));
    }
    Ok(all)
}

impl CommandResults {
    fn add(&mut self, case: Case, usage: Option<Usage>) {
        eprintln!("{case:?}: {usage:.2?}");
        self.0.entry(case).or_default().push(usage);
    }

    /// Skips a command that has already timed out in the same fleet, or in a smaller one.
    fn run(&mut self, case: Case, argv: &[&OsStr], max_code: u8) -> Result<()> {
        let has_timed_out = self.0.iter().any(|(other, runs)| {
            (other.command, other.is_baseline) == (case.command, case.is_baseline)
                && other.nodes <= case.nodes
                && other.packages <= case.packages
                && runs.contains(&None)
        });
        if !has_timed_out {
            self.add(case, Usage::of_command(argv, max_code)?);
        }
        Ok(())
    }

    /// Returns `None` if the case has not run, or has timed out.
    fn median(&self, case: Case) -> Option<Usage> {
        let runs: Vec<Usage> = self.0.get(&case)?.iter().copied().collect::<Option<_>>()?;
        let times: Vec<_> = runs.iter().map(|usage| usage.cpu_time).collect();
        let sizes: Vec<_> = runs.iter().map(|usage| usage.mebibytes).collect();
        Some(Usage {
            cpu_time: median(&times),
            mebibytes: median_f64(&sizes),
        })
    }

    fn describe(&self, case: Case) -> String {
        match self.median(case) {
            Some(usage) => format!(
                "{:.3} s, {:.0} MiB",
                usage.cpu_time.as_secs_f64(),
                usage.mebibytes
            ),
            None if self.0.contains_key(&case) => format!("more than {} s", TIMEOUT.as_secs()),
            None => NOT_MEASURED.to_owned(),
        }
    }

    /// Returns the usage of `case` as a multiple of the usage of `other`.
    fn compare(&self, case: Case, other: Case) -> String {
        match (self.median(case), self.median(other)) {
            (Some(usage), Some(other)) if !other.cpu_time.is_zero() => format!(
                "{:.1}, {:.1}",
                usage.cpu_time.div_duration_f64(other.cpu_time),
                usage.mebibytes / other.mebibytes
            ),
            _ => "-".to_owned(),
        }
    }

    pub fn table(&self) -> Table {
        let cells = |&case: &Case| {
            let (mut fewer_nodes, mut fewer_packages, mut baseline) = (case, case, case);
            fewer_nodes.nodes /= 10;
            fewer_packages.packages /= 10;
            baseline.is_baseline = true;
            vec![
                case.command.to_owned(),
                case.nodes.to_string(),
                case.packages.to_string(),
                self.describe(case),
                self.compare(case, fewer_nodes),
                self.compare(case, fewer_packages),
                self.describe(baseline),
                self.compare(baseline, case),
            ]
        };
        let cases = self.0.keys().filter(|case| !case.is_baseline);
        Table {
            title: "CPU time and peak memory of commands",
            head: row([
                "Command",
                "Nodes",
                "Packages",
                "Usage",
                "Factor for 10 times the nodes",
                "Factor for 10 times the packages",
                "Usage of the baseline",
                "Factor of the baseline",
            ]),
            rows: cases.map(cells).collect(),
        }
    }
}
