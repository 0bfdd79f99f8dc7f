//! Sets up the local host and prints the report, for `smartup init` and `smartup join`.

use std::process::ExitCode;

use config::{ApiAddress, Role};
use host::job::single_host::SetUpHost;
use host::setup::SetupRequest;
use serde::Serialize;
use serde_json::json;
use system::{Error, Machine, Result, RunSummary};

use super::args::HostArgs;
use crate::exit;
use crate::output::{self, ProgressDisplay};

/// The next steps after `smartup init` has created a cluster at the address of this host.
const SINGLE_NODE_STEPS: &str = "

To see the node, and to install OS updates every night, run as root:
  k3s kubectl get nodes
  smartup enable-updates
To add servers later, list all hosts and a `vip` in cluster.yaml, and run `smartup apply`.";

/// The next steps after `smartup init` has created a cluster with a VIP or a load balancer.
const JOIN_STEPS: &str = "

To add a node, run this command as root. For another server, pass `--role server` twice:
  smartup token create --role agent | ssh HOST smartup join --role agent --join-token-file -
To install OS updates every night, run:
  smartup enable-updates";

/// The result of `smartup init` or `smartup join`, as `-o` prints it.
#[derive(Debug, Serialize)]
struct SetupReport<'a> {
    role: Role,
    node: String,
    /// The API address of the cluster in the setup report. The address is serialized under the key
    /// `vip` or `endpoint`.
    #[serde(flatten)]
    api: &'a ApiAddress,
    url: &'a str,
    dry_run: bool,
    changed: usize,
    unchanged: usize,
}

/// Sets up this host as a cluster node for `smartup init` or `smartup join`, and prints the report.
/// In a dry run, only prints the planned changes.
///
/// # Errors
/// Fails if an input is invalid, or if a preflight check or a step fails.
pub async fn run_setup(
    machine: &Machine,
    request: SetupRequest,
    args: &HostArgs,
    verbose: u8,
) -> Result<ExitCode> {
    let progress = args.output.progress(verbose);
    let local = crate::local::this_host(machine, args.dry_run, progress).await?;
    let job = SetUpHost::new(request, &args.ignore, args.timeout, args.dry_run);

    let display = ProgressDisplay::start_brief(args.output.events, verbose > 0, args.dry_run);
    let done = local.run(&local.spec, &job, &display.reporter()).await;
    display.finish().await;
    if args.output.events.is_some() {
        print_host_done_event(done.as_ref().map(|setup| setup.steps), args.dry_run);
    }

    let setup = done?;
    let summary = setup.steps;

    let report = SetupReport {
        role: setup.role,
        node: setup.node.to_string(),
        api: &setup.api,
        url: &setup.url,
        dry_run: args.dry_run,
        changed: summary.changed,
        unchanged: summary.unchanged,
    };
    let next_steps = if !setup.first {
        ""
    } else if setup.api.host().ip() == Some(setup.node_ip) {
        SINGLE_NODE_STEPS
    } else {
        JOIN_STEPS
    };

    args.output
        .print_report(&report, |report| describe_setup(report, next_steps))?;
    Ok(exit::success_code(args.exit_code, summary.changed > 0))
}

/// Prints the final `host_done` event for this host. `smartup apply` prints the same event for each
/// host.
pub fn print_host_done_event(result: Result<RunSummary, &Error>, dry_run: bool) {
    let event = match result {
        Ok(summary) if summary.changed == 0 => {
            json!({ "event": "host_done", "outcome": "unchanged" })
        }
        Ok(_) if dry_run => json!({ "event": "host_done", "outcome": "would_change" }),
        Ok(_) => json!({ "event": "host_done", "outcome": "changed" }),
        Err(e) => {
            json!({ "event": "host_done", "outcome": "failed", "error": e.chain(), "hint": e.hint })
        }
    };
    output::print_progress(&event.to_string());
}

fn describe_setup(report: &SetupReport<'_>, next_steps: &str) -> String {
    let SetupReport {
        role,
        node,
        url,
        changed,
        unchanged,
        ..
    } = report;
    if report.dry_run {
        return match changed {
            0 => format!("Dry run: nothing would change ({unchanged} steps checked)."),
            n => format!(
                "{}: {n} would change, {unchanged} unchanged\nDry run: nothing was changed.",
                config::pluralize(n + unchanged, "step")
            ),
        };
    }

    let counts = if *changed == 0 {
        format!("no changes, {unchanged} steps checked")
    } else {
        format!(
            "{} changed, {unchanged} unchanged",
            config::pluralize(*changed, "step")
        )
    };
    let kind = if *role == Role::Server {
        "a server"
    } else {
        "an agent node"
    };
    format!("{node} is {kind} of the cluster at {url} ({counts}).{next_steps}")
}
