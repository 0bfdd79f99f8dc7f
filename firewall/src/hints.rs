//! The parts of error hints that suggest another firewall mode.

use config::FirewallMode;
use system::{Error, HostOption};

/// Adds the mode `auto` to the hint of an error that prevents smartup from starting firewalld.
pub(crate) fn suggest_no_firewall(error: Error) -> Error {
    let alternative = format!(
        "use {} to continue without firewalld",
        mode_option(FirewallMode::Auto)
    );
    let hint = match &error.hint {
        Some(hint) => format!("{hint}; alternatively, {alternative}"),
        None => alternative,
    };
    error.hint(hint)
}

/// Returns the flag and the cluster.yaml key that select `mode`.
pub(crate) fn mode_option(mode: FirewallMode) -> String {
    HostOption::Firewall.in_both_syntaxes(Some(&mode.to_string()))
}
