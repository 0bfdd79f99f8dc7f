//! Known reasons why k3s does not start, detected in its log.
//!
//! The same text can be fatal in one log line and harmless in another. For example, a server logs
//! "not authorized" at the error level whenever it rejects a client, while an agent node logs a
//! permanently rejected node password at the info level. A fatal cause therefore specifies the
//! kinds of lines in which it counts. The tables were checked against the source of k3s 1.36.3.

use system::{Error, ErrorReason, HostOption, OptionSyntax};

use crate::settings::cgroup_v1::cgroup_v1_hint;

/// A reason why k3s does not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartFailure {
    /// The description of the reason why k3s does not start, which is shown to the user.
    pub message: &'static str,
    /// The hint that describes how the user can fix the k3s start failure. Empty if the cause is
    /// transient.
    pub fix: String,
    /// True if the cause of the start failure is transient, so a later start of k3s can succeed.
    pub is_transient: bool,
}

impl StartFailure {
    pub(crate) fn into_error(self, unit: &str) -> Error {
        let error =
            Error::failed(format!("{unit} failed to start: {}", self.message)).hint(self.fix);
        match self.message {
            PASSWORD_REJECTED => error.with_reason(ErrorReason::NodePasswordRejected),
            _ => error,
        }
    }
}

/// The text that an agent node logs at the info level when the node retries the download of its
/// configuration and certificates.
const AGENT_CONFIG_RETRY: &str = "Waiting to retrieve agent configuration";

/// The substrings that identify the log lines with which k3s or its embedded etcd exits.
const EXIT: &[&str] = &[
    "level=fatal",
    "Shutdown request received: ",
    "panic: ",
    r#""level":"fatal""#,
    r#""level":"panic""#,
];
/// The substrings that identify the log lines that can report a failed validation of the cluster
/// CA. A server exits after such a failure, and an agent node retries.
const CA_VALIDATION: &[&str] = &["level=fatal", "Failed to validate connection to cluster"];
/// The substrings that identify the log lines that can report a rejected certificate request of an
/// agent node.
const AGENT_CONFIG: &[&str] = &[AGENT_CONFIG_RETRY];
/// The substrings that identify the errors that k3s logs at the info level before it retries.
const INFO_RETRIES: &[&str] = &[
    AGENT_CONFIG_RETRY,
    "Waiting for other members to finish joining",
    "Waiting to retrieve etcd cluster member list",
    "Failed to test etcd connection",
];

const TOKEN_REJECTED: &str = "the server rejected the token";
const PASSWORD_REJECTED: &str =
    "a node with this host's name is registered with another k3s node password";
const NO_RESPONSE: &str = "a server is not responding yet";
const NEW_TOKEN_HINT: &str = "run `smartup token create --role ROLE` on a server of the cluster that you want \
    to join, and use the new join token";
/// The failed join has stored the cluster CA, so the host counts as a member until it is reset.
const NAME_IN_USE_HINT: &str = "if this host is new or was reinstalled, undo the failed join with \
    `smartup reset --local` on this host, which deletes its k3s data. To replace the old node, \
    then run `smartup apply` (without cluster.yaml, run `smartup remove --local NODE` on a server \
    before joining). If another host has the same name, instead rename this host with \
    `hostnamectl set-hostname NAME` before joining";

/// Returns the causes of a k3s start failure that persist until the user acts. Each entry consists
/// of the markers of the log lines in which the cause counts, the text in the log, the description
/// and the hint.
fn fatal_causes(
    syntax: OptionSyntax,
) -> Vec<(&'static [&'static str], &'static str, &'static str, String)> {
    vec![
        (
            CA_VALIDATION,
            "token CA hash does not match",
            "the CA hash in the token does not match the CA of the cluster",
            NEW_TOKEN_HINT.into(),
        ),
        (
            EXIT,
            "not authorized",
            TOKEN_REJECTED,
            NEW_TOKEN_HINT.into(),
        ),
        // k3s logs the HTTP status if the response contains no Status object.
        (
            EXIT,
            "401 Unauthorized",
            TOKEN_REJECTED,
            NEW_TOKEN_HINT.into(),
        ),
        (
            EXIT,
            "encrypted with different token",
            "the cluster data is encrypted with a different token",
            format!(
                "provide the server token of the cluster with {}",
                HostOption::TokenFile.name(syntax)
            ),
        ),
        (
            EXIT,
            "duplicate node name",
            "etcd already has a member with this host's name",
            NAME_IN_USE_HINT.into(),
        ),
        (
            AGENT_CONFIG,
            "Node password rejected",
            PASSWORD_REJECTED,
            NAME_IN_USE_HINT.into(),
        ),
        (
            CA_VALIDATION,
            "certificate is valid for",
            "the API address is missing from the certificate of the server",
            "add the VIP or the host of the endpoint to the k3s setting `tls-san` on one existing \
             server, and restart k3s on that server"
                .into(),
        ),
        (
            CA_VALIDATION,
            "certificate has expired or is not yet valid",
            "a certificate has expired, or a clock is wrong",
            "compare the output of `date` on this host and on the servers. If the clocks are \
             correct, run `smartup certificates renew --local` on each server"
                .into(),
        ),
        (
            CA_VALIDATION,
            "certificate signed by unknown authority",
            "this host and the server at the API address use different CAs",
            "check that the VIP or the endpoint belongs to the intended cluster. If the address is \
             correct, this host may have data from an old cluster. Run `smartup reset --local` \
             only if you no longer need that data. On an adopted host, also uninstall k3s"
                .into(),
        ),
        (
            EXIT,
            "tombstone file has been detected",
            "this server was removed from etcd, but still has its old data",
            "(1) check with `smartup status` that the other servers are healthy, (2) delete the \
             old data with `smartup reset --local` on this host, (3) join this host again"
                .into(),
        ),
        (
            EXIT,
            "critical configuration value mismatch",
            "the k3s flags of this server differ from the flags of the cluster",
            format!(
                "use the same k3s flags as on the other servers ({}). The output of `journalctl \
                 -u 'k3s*'` lists the flags that differ",
                HostOption::K3sArg.name(syntax)
            ),
        ),
        (
            EXIT,
            "address already in use",
            "a port that k3s needs is in use",
            "find the process that uses the port with `ss -ltnp`".into(),
        ),
        (
            EXIT,
            "no space left on device",
            "the disk is full",
            "free disk space and run the command again".into(),
        ),
        (
            EXIT,
            "flag provided but not defined",
            "k3s does not support one of the configured flags",
            format!(
                "check K3S_EXTRA_FLAGS in /etc/k3s, and {}",
                HostOption::K3sArg.name(syntax)
            ),
        ),
        (
            EXIT,
            "not run on a host using cgroup v1",
            "the kubelet refuses to start because this host uses cgroup v1",
            cgroup_v1_hint(syntax, ),
        ),
        (
            EXIT,
            "no default routes found",
            "the host has no default route",
            "add a default route with `ip route add default via GATEWAY`".into(),
        ),
        (
            EXIT,
            "failed to find memory cgroup",
            "the memory cgroup is disabled",
            "add `cgroup_memory=1 cgroup_enable=memory` to the kernel command line, and reboot \
             the host"
                .into(),
        ),
    ]
}

/// The log text and the description of each transient cause of a k3s start failure. The first match
/// counts.
const TRANSIENT_CAUSES: &[(&str, &str)] = &[
    (
        "too many learner members",
        "another server is joining, and etcd admits one learner (non-voting member) at a time",
    ),
    (
        "unhealthy cluster",
        "etcd admits a member only after all other members have been connected for 5s",
    ),
    ("etcdserver: no leader", "etcd has no leader"),
    ("etcdserver: request timed out", "etcd is not responding"),
    (
        "failed to get CA certs",
        "the server at the API address is not ready yet",
    ),
    ("connection refused", NO_RESPONSE),
    ("connection reset by peer", NO_RESPONSE),
    ("no route to host", "a server is unreachable"),
    ("i/o timeout", NO_RESPONSE),
    ("context deadline exceeded", NO_RESPONSE),
    ("TLS handshake timeout", NO_RESPONSE),
    ("EOF", NO_RESPONSE),
];

/// Returns the reason why k3s does not start, based on the last `lines` of the k3s log, which are
/// ordered oldest first. Returns `None` if the lines show no known cause.
///
/// The last known exit decides if its cause is fatal, because many components log connection errors
/// while k3s shuts down. Otherwise, exits and retries take precedence over other lines.
pub fn diagnose_log(syntax: OptionSyntax, lines: &[String]) -> Option<StartFailure> {
    let fatal_causes = fatal_causes(syntax);
    let fatal_cause = |line: &str| {
        let &(_, _, message, ref fix) = fatal_causes
            .iter()
            .find(|(markers, text, ..)| contains_any(line, markers) && line.contains(*text))?;
        Some(StartFailure {
            message,
            fix: fix.clone(),
            is_transient: false,
        })
    };

    let candidates = || {
        let newest_first = lines.iter().rev().map(String::as_str);
        newest_first.filter(|line| may_name_cause(line))
    };
    let any_cause = |line: &str| fatal_cause(line).or_else(|| transient_cause(line));

    candidates()
        .filter(|line| contains_any(line, EXIT))
        .find_map(any_cause)
        .filter(|cause| !cause.is_transient)
        .or_else(|| {
            candidates()
                .filter(|line| is_exit_or_retry(line))
                .find_map(any_cause)
        })
        .or_else(|| candidates().find_map(transient_cause))
}

fn transient_cause(line: &str) -> Option<StartFailure> {
    // A starting server cannot verify bootstrap tokens or Nodes yet. An agent node retries, and the
    // preflight checks have already verified the token of a new node.
    let is_rejected = line.contains(AGENT_CONFIG_RETRY)
        && contains_any(line, &["not authorized", "401 Unauthorized"]);
    let message = if is_rejected {
        TOKEN_REJECTED
    } else {
        TRANSIENT_CAUSES
            .iter()
            .find(|(text, _)| line.contains(*text))?
            .1
    };
    Some(StartFailure {
        message,
        fix: String::new(),
        is_transient: true,
    })
}

/// Returns true if a line of the k3s log can contain the cause of a start failure. Debug lines and
/// info lines cannot, except for known retries.
fn may_name_cause(line: &str) -> bool {
    !contains_any(line, &["level=info", "level=debug"]) || contains_any(line, INFO_RETRIES)
}

fn is_exit_or_retry(line: &str) -> bool {
    contains_any(line, EXIT)
        || contains_any(line, CA_VALIDATION)
        || contains_any(line, INFO_RETRIES)
}

fn contains_any(line: &str, texts: &[&str]) -> bool {
    texts.iter().any(|text| line.contains(*text))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FATAL: &str = "level=fatal msg=Error";
    const SHUTDOWN: &str = "level=error msg=Shutdown request received";
    const VALIDATION: &str = "level=error msg=Failed to validate connection to cluster at URL";
    const AGENT: &str = "level=info msg=Waiting to retrieve agent configuration";
    const JOINING: &str = "level=info msg=Waiting for other members to finish joining etcd";

    /// Diagnoses a log in which each line consists of a prefix and an error.
    fn diagnose(log: &[(&str, &str)]) -> Option<StartFailure> {
        let lines: Vec<String> = log
            .iter()
            .map(|(prefix, error)| format!("{prefix}: {error}"))
            .collect();
        diagnose_log(OptionSyntax::Flag, &lines)
    }

    #[test]
    fn fatal_causes_are_found_at_the_level_that_k3s_uses() {
        for (prefix, error, message) in [
            (FATAL, "not authorized", "rejected the token"),
            (
                FATAL,
                "server-bootstrap: 401 Unauthorized",
                "rejected the token",
            ),
            (
                FATAL,
                "token CA hash does not match",
                "does not match the CA",
            ),
            (
                VALIDATION,
                "token CA hash does not match",
                "does not match the CA",
            ),
            (
                VALIDATION,
                "certificate has expired or is not yet valid",
                "clock",
            ),
            (
                FATAL,
                "x509: certificate is valid for 10.0.0.11",
                "API address is missing",
            ),
            (
                FATAL,
                "certificate signed by unknown authority",
                "different CAs",
            ),
            (
                FATAL,
                "tombstone file has been detected",
                "removed from etcd",
            ),
            (SHUTDOWN, "duplicate node name found", "this host's name"),
            (AGENT, "Node password rejected", "another k3s node password"),
        ] {
            let found = diagnose(&[(prefix, error)]).unwrap_or_else(|| panic!("{error}"));
            assert!(
                found.message.contains(message) && !found.is_transient,
                "{error}: {found:?}"
            );
        }
    }

    #[test]
    fn retries_during_a_normal_join_are_transient() {
        for line in [
            (AGENT, "not authorized"),
            (AGENT, "serving-kubelet.crt: 401 Unauthorized"),
            (AGENT, "connection refused"),
            (VALIDATION, "failed to get CA certs"),
            (JOINING, "etcdserver: too many learner members in cluster"),
            (JOINING, "etcdserver: unhealthy cluster"),
        ] {
            assert!(
                diagnose(&[line]).is_some_and(|c| c.is_transient),
                "{line:?}"
            );
        }
    }

    #[test]
    fn errors_that_do_not_stop_k3s_are_ignored() {
        for line in [
            (
                "level=error msg=Sending HTTP/1.1 401 response",
                "not authorized",
            ),
            (
                "E1218 Unable to authenticate",
                "certificate signed by unknown authority",
            ),
            ("level=warning msg=Unable to reconcile", "not authorized"),
            (
                "level=info msg=Waiting for containerd",
                "connection refused",
            ),
            (AGENT, "503 Service Unavailable"),
        ] {
            assert_eq!(diagnose(&[line]), None, "{line:?}");
        }
    }

    #[test]
    fn the_newest_exit_decides_despite_later_connection_errors() {
        let duplicate = (SHUTDOWN, "duplicate node name found");
        let unreachable = (FATAL, "failed to get CA certs");
        let noise = ("level=error msg=Failed to watch", "connection refused");
        let retry = (AGENT, "connection refused");
        let found = diagnose(&[unreachable, duplicate, noise, retry]).unwrap();
        for command in [
            "smartup apply",
            "smartup remove --local NODE",
            "hostnamectl",
        ] {
            assert!(found.fix.contains(command), "{found:?}");
        }
        assert!(diagnose(&[duplicate, unreachable]).unwrap().is_transient);
        assert!(diagnose(&[noise]).unwrap().is_transient);
    }
}
