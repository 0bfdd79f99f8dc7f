//! The audit log, which has one entry in the systemd journal for each run that may have changed
//! this host.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::{Error, Machine};

/// The timeout for querying logind for the remote address of the login session.
const LOGIND_TIMEOUT: Duration = Duration::from_secs(3);

/// Marks the current run for the audit log. Call this function before changing this host or the
/// cluster.
pub fn audit_changes(machine: &Machine) {
    machine.has_unlogged_changes.store(true, Ordering::Relaxed);
}

/// Logs a finished run to the systemd journal if [`audit_changes`] was called during the run. Does
/// nothing on a host without a journal.
///
/// `requester` is the self-reported user and machine that requested the run.
pub async fn log_run(
    machine: &Machine,
    operation: &str,
    requester: Option<&str>,
    error: Option<&Error>,
) {
    if !machine.has_unlogged_changes.swap(false, Ordering::Relaxed) {
        return;
    }

    // sudo removes `SSH_CONNECTION` from the environment, so logind is the fallback.
    let address = match machine.env_var("SSH_CONNECTION") {
        Some(connection) => connection.split(' ').next().map(str::to_owned),
        None => tokio::time::timeout(LOGIND_TIMEOUT, machine.systemd.login_address())
            .await
            .unwrap_or_default(),
    };
    let user = machine
        .env_var("SUDO_USER")
        .unwrap_or_else(|| "root".into());

    let entry = journal_entry(&describe_run(
        operation,
        &user,
        address.as_deref(),
        requester,
        error,
    ));
    let _ = machine.os.log(&entry);
}

fn describe_run(
    operation: &str,
    user: &str,
    address: Option<&str>,
    requester: Option<&str>,
    error: Option<&Error>,
) -> String {
    let from = address.map_or_else(String::new, |address| format!(" from {address}"));
    let requested_by = requester.map_or_else(String::new, |requester| {
        format!(", requested by {requester}")
    });
    let outcome = error.map_or_else(
        || "succeeded".to_owned(),
        |e| format!("failed: {}", e.chain()),
    );
    format!("{operation} (user {user}{from}{requested_by}): {outcome}")
}

/// Formats an entry in the native protocol of the systemd journal. Replaces control characters with
/// spaces, because each line is a separate field.
fn journal_entry(message: &str) -> String {
    let message = message.replace(char::is_control, " ");
    format!("MESSAGE={message}\nPRIORITY=5\nSYSLOG_IDENTIFIER=smartup\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_the_operation_user_origin_and_outcome() {
        let error = Error::failed("no room").because(Error::failed("disk full"));
        assert_eq!(
            describe_run(
                "smartup node: upgrade",
                "admin",
                Some("10.0.0.5"),
                Some("bob@laptop"),
                Some(&error)
            ),
            "smartup node: upgrade (user admin from 10.0.0.5, requested by bob@laptop): failed: no room: disk full"
        );
        assert_eq!(
            describe_run("smartup reset --yes", "root", None, None, None),
            "smartup reset --yes (user root): succeeded"
        );
    }

    #[test]
    fn a_message_cannot_inject_journal_fields() {
        let entry = journal_entry("remove a\n_UID=0\nMESSAGE=x");
        assert_eq!(entry.lines().count(), 3, "{entry}");
        assert!(entry.starts_with("MESSAGE=remove a _UID=0 MESSAGE=x\n"));
    }
}
