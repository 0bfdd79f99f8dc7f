//! smartup builds highly available k3s clusters and keeps their hosts patched.

mod api_tunnel;
mod certificate_renewal;
mod clock;
mod cluster_nodes;
mod cluster_upgrade;
mod cni;
mod commands;
mod dead_members;
mod doctor;
mod drill;
mod exit;
mod file_watch;
mod generated_config;
mod host_removal;
mod input;
mod kubeconfig;
mod local;
mod manifests;
mod named_files;
mod node_attributes;
mod operator_setup;
mod output;
mod payload;
mod prompt_target;
mod prune;
mod reinstalled_hosts;
mod remote;
mod restore;
mod restore_plan;
mod rolling_upgrade;
mod rollout;
mod secrets_encryption;
mod signals;
mod stored_snapshots;
mod token_rotation;
mod updates_config;
mod upgrade_releases;
mod upstream_cluster;

use std::ffi::OsStr;
use std::process::ExitCode;

use engine::{Error, Result};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::commands::{LogFormat, parse_command_line};

fn main() -> ExitCode {
    lifecycle::operator_image::set_build_id(env!("SMARTUP_BUILD_ID"));
    // its memory may have a cluster's secrets: no core dump, and no other process of this user
    // reads it
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    let words: Vec<_> = std::env::args_os().collect();
    let cli = parse_command_line(&words).unwrap_or_else(|e| e.exit());
    if let Err(e) = log_to_stderr(cli.verbose, cli.log_format) {
        return exit::report_error(&e);
    }
    // one provider for all of TLS; it can only have been set already
    let _ = rustls::crypto::ring::default_provider().install_default();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            return exit::report_error(&Error::failed("cannot start the async runtime").because(e));
        }
    };
    let done = runtime.block_on(async {
        // Many commands do not need k3s on this host. A job that needs k3s reports the error.
        // Every job loads the installation itself, so `smartup node` does not load it here.
        if !cli.serves_job()
            && let Err(error) = Box::pin(k3s::Installation::load()).await
        {
            tracing::debug!("cannot identify the k3s installation: {}", error.chain());
        }
        let done = commands::run_command(cli).await;
        let typed: Vec<_> = std::env::args_os().skip(1).collect();
        let what = format!("smartup {}", typed.join(OsStr::new(" ")).display());
        engine::log_run(&what, None, done.as_ref().err()).await;
        done
    });
    match done {
        Ok(code) => code,
        Err(e) => exit::report_error(&e),
    }
}

/// Diagnostics for those who ask for them; what the user must know is printed by the commands
/// themselves.
fn log_to_stderr(verbose: u8, format: LogFormat) -> Result<()> {
    let level = match verbose {
        // a client's own words about an API that is still starting are nothing for the user
        0 => "warn,kube_client=off",
        1 => "info",
        2 => {
            "smartup=debug,lifecycle=debug,engine=debug,k3s=debug,\
             keepalived=debug,firewall=debug,info"
        }
        _ => "debug",
    };
    let wanted = std::env::var("SMARTUP_LOG").ok().filter(|f| !f.is_empty());
    let is_plain = verbose == 0 && wanted.is_none();
    let filter = parse_log_filter(wanted.as_deref().unwrap_or(level))?;
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(|| output::LogWriter)
        .with_ansi(false);
    match format {
        LogFormat::Text if is_plain => registry
            .with(layer.event_format(output::PlainLogFormat))
            .init(),
        LogFormat::Text => registry.with(layer.without_time()).init(),
        LogFormat::Json => registry.with(layer.json()).init(),
    }
    Ok(())
}

/// Parses a comma-separated list of log levels and `TARGET=LEVEL` pairs.
fn parse_log_filter(filter: &str) -> Result<Targets> {
    filter.parse::<Targets>().map_err(|e| {
        Error::invalid(format!("invalid value '{filter}' for $SMARTUP_LOG"))
            .because(e)
            .hint("use a log level such as `info`, or a filter such as `k3s=debug,warn`")
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_log_filter_sets_levels_by_target() {
        let filter = parse_log_filter("k3s=debug,warn,kube_client=off").unwrap();
        assert!(filter.would_enable("k3s::drain", &Level::DEBUG));
        assert!(filter.would_enable("engine", &Level::WARN));
        assert!(!filter.would_enable("engine", &Level::INFO));
        assert!(!filter.would_enable("kube_client::client", &Level::ERROR));
        let error = parse_log_filter("k3s=loud").unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Invalid);
    }
}
