//! Common part of init and join: the run on this host, and its report.

use std::process::ExitCode;

use cluster::{ApiAddress, Role};
use engine::{Error, Host, Result, RunMode, RunSummary, StepRun};
use serde::Serialize;
use serde_json::json;

use super::args::HostArgs;
use crate::exit;
use crate::output::ProgressDisplay;
use crate::signals::stop_on_signal;
use lifecycle::disruption::Disruption;
use lifecycle::setup::{self, HostSetup, SetupRequest};

/// The result, as `-o` prints it.
#[derive(Debug, Serialize)]
struct SetupReport<'a> {
    role: Role,
    node: String,
    /// Appears as the key `vip` or `endpoint`.
    #[serde(flatten)]
    api: &'a ApiAddress,
    url: &'a str,
    dry_run: bool,
    changed: usize,
    unchanged: usize,
}

/// Brings this host to what is wanted, or says what that would change.
///
/// # Errors
/// When an input cannot be, a check fails, or a step does.
pub async fn run_setup(wanted: SetupRequest, args: &HostArgs, verbose: u8) -> Result<ExitCode> {
    let progress = ProgressDisplay::start(args.output.events, verbose > 0, args.dry_run);
    let done = set_up(wanted, args, &progress).await;
    progress.finish().await;
    if args.output.events.is_some() {
        say_how_it_ended(done.as_ref().map(|(_, _, summary)| *summary), args.dry_run);
    }
    let (setup, node, summary) = done?;
    let url = setup.k3s.join_url();
    let report = SetupReport {
        role: setup.membership.role,
        node,
        api: &setup.membership.api,
        url: &url,
        dry_run: args.dry_run,
        changed: summary.changed,
        unchanged: summary.unchanged,
    };
    args.output
        .print_report(&report, |report| in_words(report, setup.membership.first))?;
    Ok(exit::success_code(args.exit_code, summary.changed > 0))
}

async fn set_up(
    mut wanted: SetupRequest,
    args: &HostArgs,
    progress: &ProgressDisplay,
) -> Result<(HostSetup, String, RunSummary)> {
    let host = Host::open(progress.reporter(), stop_on_signal()?, args.timeout).await?;
    let _lock = lifecycle::lock_host(&host, args.dry_run)?;
    if wanted.first && !setup::has_joined(wanted.options.role) {
        wanted.etcd = Some(k3s::measure_etcd_timing(&[]).await?);
    }
    let mut setup = HostSetup::resolve(&host, wanted).await?;
    let checks = setup.preflight(&host).await?;
    setup::enforce_preflight(&host, &checks, &args.ignore)?;
    setup.leave_out_flags(&host, args.dry_run).await?;
    let parts = setup.plan_parts(&host).await?;
    let mode = if args.dry_run {
        RunMode::DryRun
    } else {
        RunMode::Apply
    };
    let mut run = StepRun::new(&host, mode, parts.total());
    let disruption = if args.dry_run {
        Disruption::without_lease(&setup.membership)
    } else {
        Disruption::begin_setup(&host, &setup.membership, &parts).await?
    };
    let done = async {
        for part in parts.all() {
            run.run_part(part).await?;
        }
        Ok(())
    }
    .await;
    disruption.end(&host, done).await?;
    let summary = run.summary();
    Ok((setup, k3s::node_name(&host.facts)?.to_string(), summary))
}

/// The last of the events, as `smartup apply` has one for each host.
pub fn say_how_it_ended(done: Result<RunSummary, &Error>, dry_run: bool) {
    let event = match done {
        Ok(summary) if summary.changed == 0 => {
            json!({ "event": "host_done", "outcome": "unchanged" })
        }
        Ok(_) if dry_run => json!({ "event": "host_done", "outcome": "would_change" }),
        Ok(_) => json!({ "event": "host_done", "outcome": "changed" }),
        Err(e) => {
            json!({ "event": "host_done", "outcome": "failed", "error": e.chain(), "hint": e.hint })
        }
    };
    anstream::println!("{event}");
}

fn in_words(report: &SetupReport<'_>, first: bool) -> String {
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
                cluster::pluralize(n + unchanged, "step")
            ),
        };
    }
    let did = if *changed == 0 {
        format!("no changes, {unchanged} steps checked")
    } else {
        format!(
            "{} changed, {unchanged} unchanged",
            cluster::pluralize(*changed, "step")
        )
    };
    let kind = if *role == Role::Server {
        "a server"
    } else {
        "an agent node"
    };
    let mut text = format!("{node} is {kind} of the cluster at {url} ({did}).");
    if first {
        text.push_str(
            "\n\nTo add a node, create a join token on this server. Keep the token secret:\n  \
             (umask 077; smartup token create --role server > server.token)\n\
             Then run this command on the new host:\n  \
             smartup join --role server --join-token-file server.token\n\
             For an agent node, pass `--role agent` to both commands.",
        );
    }
    text
}
