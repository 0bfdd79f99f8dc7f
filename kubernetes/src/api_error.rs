//! Describes errors of the Kubernetes API, and classifies each error as transient or permanent.
//! This module performs no I/O.

use system::{Error, ErrorReason};

/// The readiness check that a post-start hook of the API server completes.
const AUTOREGISTER_CHECK: &str = "autoregister-completion";

/// Summarizes the failed checks in a `/readyz` response, which prefixes each check with `[+]` or
/// `[-]`. Dozens of post-start hooks finish one at a time during every start, so the hooks count as
/// a single check. Returns the first line of any other message.
fn failed_checks(message: &str) -> String {
    let (hooks, mut failed): (Vec<&str>, Vec<&str>) = message
        .lines()
        .filter_map(|l| l.strip_prefix("[-]"))
        .map(|l| l.split(" failed").next().unwrap_or(l))
        .partition(|check| check.starts_with("poststarthook/") || *check == AUTOREGISTER_CHECK);
    if !hooks.is_empty() {
        failed.push("startup tasks");
    }

    if failed.is_empty() {
        message.lines().next().unwrap_or_default().to_owned()
    } else {
        format!("waiting for {}", failed.join(", "))
    }
}

/// Returns the kind of each I/O error among `error` and its causes.
pub fn io_error_kinds(
    error: &(dyn std::error::Error + 'static),
) -> impl Iterator<Item = std::io::ErrorKind> {
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref().map(std::io::Error::kind))
}

/// Returns the message of a Kubernetes API error, or else the innermost cause. The outer errors of
/// the client only repeat each other.
pub fn describe_api_error(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => failed_checks(&status.message),
        other => {
            let mut deepest: &dyn std::error::Error = other;
            while let Some(next) = deepest.source() {
                deepest = next;
            }
            deepest.to_string()
        }
    }
}

/// Converts a failed API request to an error that starts with `description`. Only a transient failure has
/// the reason [`ErrorReason::ApiUnavailable`].
pub fn api_failure(description: &str, error: &kube::Error) -> Error {
    let mut failure = Error::failed(format!("{description}: {}", describe_api_error(error)));
    failure.reason = is_transient(error).then_some(ErrorReason::ApiUnavailable);
    failure
}

/// Returns true if a retry of the request may succeed, because the connection failed or the API
/// server returned the status 429 or 5xx.
pub fn is_transient(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => status.code == 429 || status.code >= 500,
        kube::Error::HyperError(_) | kube::Error::Service(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_failed_readiness_checks() {
        let readyz = "[+]ping ok\n[+]etcd ok\n[-]poststarthook/rbac/bootstrap-roles failed: reason withheld\n[-]etcd failed: reason withheld\nreadyz check failed";
        assert_eq!(failed_checks(readyz), "waiting for etcd, startup tasks");
        let starting = "[-]poststarthook/a failed\n[-]poststarthook/b failed\n[-]autoregister-completion failed";
        assert_eq!(failed_checks(starting), "waiting for startup tasks");
        assert_eq!(failed_checks("apiserver not ready"), "apiserver not ready");
    }

    #[test]
    fn a_denied_request_is_not_an_unavailable_api() {
        let reason = |code| {
            let status = kube::core::Status::failure("no", "Reason").with_code(code);
            api_failure("cannot read", &kube::Error::Api(status.boxed())).reason
        };
        assert_eq!(reason(403), None);
        assert_eq!(reason(503), Some(ErrorReason::ApiUnavailable));
    }
}
