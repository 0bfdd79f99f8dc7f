//! Installs the log subscriber.

use system::{Error, Result};
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry};

use crate::commands::{Cli, LogFormat};
use crate::output::{LogWriter, PlainLogFormat};

/// The prefixes of the log targets of smartup's own code, one for each top-level directory. A
/// prefix also matches the crates in the subdirectories, such as `updates_planner`.
const CRATES: [&str; 12] = [
    "cluster",
    "config",
    "firewall",
    "host",
    "k3s",
    "keepalived",
    "kubernetes",
    "remote",
    "smartup",
    "system",
    "templates",
    "updates",
];

/// Sets up diagnostic logging to stderr, and to the workstation for `smartup node`. The commands
/// print essential output themselves, regardless of the log level.
///
/// # Errors
/// Fails if `$SMARTUP_LOG` is invalid.
pub fn init_logging(cli: &Cli) -> Result<()> {
    let env_filter = std::env::var("SMARTUP_LOG").ok().filter(|f| !f.is_empty());
    let is_plain = cli.verbose == 0 && env_filter.is_none();
    let filter = match env_filter {
        Some(filter) => parse_log_filter(&filter)?,
        None => verbosity_filter(cli.verbose),
    };

    let stderr = stderr_layer(cli.log_format, is_plain);
    let registry = tracing_subscriber::registry();

    if let Some(log) = cli.forwarded_log() {
        // The records of libraries are not forwarded, because kube can log the body of a response.
        let forwarding = tracing_subscriber::fmt::layer()
            .with_writer(move || log.clone())
            .with_ansi(false)
            .without_time()
            .with_filter(smartup_debug_filter());
        registry
            .with(stderr.with_filter(filter))
            .with(forwarding)
            .init();
    } else {
        registry.with(stderr).with(filter).init();
    }
    Ok(())
}

fn stderr_layer(format: LogFormat, is_plain: bool) -> Box<dyn Layer<Registry> + Send + Sync> {
    let layer = tracing_subscriber::fmt::layer::<Registry>()
        .with_writer(|| LogWriter)
        .with_ansi(false);
    match format {
        LogFormat::Text if is_plain => Box::new(layer.event_format(PlainLogFormat)),
        LogFormat::Text => Box::new(layer.without_time()),
        LogFormat::Json => Box::new(layer.json()),
    }
}

/// Returns the log filter for the given number of `-v` flags.
fn verbosity_filter(verbose: u8) -> Targets {
    // kube logs an error for each request while the API server is starting. smartup reports the failures
    // that matter, with their context.
    let without_kube = Targets::new().with_target("kube_client", LevelFilter::OFF);
    match verbose {
        0 => without_kube.with_default(Level::WARN),
        1 => without_kube.with_default(Level::INFO),
        2 => smartup_debug_filter().with_default(Level::INFO),
        _ => Targets::new().with_default(Level::DEBUG),
    }
}

/// Returns a log filter that enables the debug level for smartup's crates and disables all other
/// targets.
fn smartup_debug_filter() -> Targets {
    Targets::new().with_targets(CRATES.map(|name| (name, Level::DEBUG)))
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
    use super::*;

    #[test]
    fn a_log_filter_sets_levels_by_target() {
        let filter = parse_log_filter("k3s=debug,warn,kube_client=off").unwrap();
        assert!(filter.would_enable("k3s::drain", &Level::DEBUG));
        assert!(filter.would_enable("system", &Level::WARN));
        assert!(!filter.would_enable("system", &Level::INFO));
        assert!(!filter.would_enable("kube_client::client", &Level::ERROR));
        let error = parse_log_filter("k3s=loud").unwrap_err();
        assert_eq!(error.kind, system::ErrorKind::Invalid);
    }

    #[test]
    fn two_verbose_flags_enable_debug_logs_for_smartup_only() {
        for target in [
            "updates_boot",
            "remote::log",
            "cluster",
            "updates_controller::controller",
            "k3s_safety",
        ] {
            assert!(!verbosity_filter(1).would_enable(target, &Level::DEBUG));
            assert!(verbosity_filter(2).would_enable(target, &Level::DEBUG));
        }
        assert!(!verbosity_filter(2).would_enable("russh", &Level::DEBUG));
        assert!(!verbosity_filter(0).would_enable("kube_client::client", &Level::ERROR));
        assert!(!verbosity_filter(1).would_enable("kube_client::client", &Level::ERROR));
        assert!(!smartup_debug_filter().would_enable("kube_client::client", &Level::ERROR));
    }
}
