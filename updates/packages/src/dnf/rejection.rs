//! Distinguishes a transaction that the solver rejects from a failure of dnf. Both exit with 1.

use system::{CommandOutput, Error, Result};

use crate::output::describe_failure;
use crate::prepare::failure_cause::HostFault;
use crate::prepare::first_cause::first_cause;

const SOLVER_RESULTS: [&str; 8] = [
    "Failed to resolve the transaction",
    "Nothing to do",
    "No match for argument",
    "Unable to find a match",
    "Problem: ",
    "Problem 1: ",
    "conflicting requests",
    "Requires: ",
];

/// Fails with dnf's own message unless the solver has rejected the dry run, which printed no
/// transaction table.
pub(super) fn require_rejection(out: &CommandOutput) -> Result<()> {
    if SOLVER_RESULTS
        .iter()
        .any(|text| out.stdout.contains(text) || out.stderr.contains(text))
    {
        return Ok(());
    }

    Err(
        Error::failed(describe_failure("resolve the package transaction", out))
            .because(HostFault(own_message(out)))
            .hint("to investigate, run `dnf upgrade --assumeno` on the host"),
    )
}

/// Omits the settings that dnf 4 prints after the name of a faulty repository. They would displace
/// the explanation, and can contain credentials.
fn own_message(out: &CommandOutput) -> String {
    let Some((explanation, settings)) = out.stderr.split_once("Problem repository: ") else {
        return first_cause(out);
    };

    let repository = settings.lines().next().unwrap_or_default();
    let words: Vec<_> = explanation.split_whitespace().collect();
    format!("repository {repository}: {}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use updates_api::api::FailureCause;

    use super::*;

    fn failed(stderr: &str) -> CommandOutput {
        CommandOutput {
            code: Some(1),
            stdout: String::new(),
            stderr: stderr.into(),
        }
    }

    /// dnf 4.14 stops before the solver if rpm has no keys, and a repository has `gpgcheck` without
    /// `gpgkey` (`_checkGPGKey` in `dnf.cli.commands`).
    #[test]
    fn a_repository_without_a_key_is_a_problem_of_the_host() {
        let stderr = "However, you do not have any GPG public keys installed.\n\n\
                      Problem repository: [local]\npassword: secret\n";
        let error = require_rejection(&failed(stderr)).unwrap_err();

        assert_eq!(
            crate::failure_cause(&error),
            Some(FailureCause::HostProblem)
        );
        assert_eq!(
            error.causes(),
            ["repository [local]: However, you do not have any GPG public keys installed."]
        );
    }

    #[test]
    fn a_result_of_the_solver_is_no_failure() {
        for output in [
            include_str!("../../fixtures/dnf4-impossible.txt"),
            include_str!("../../fixtures/dnf4-unknown.txt"),
            include_str!("../../fixtures/dnf5-impossible.txt"),
        ] {
            require_rejection(&failed(output)).unwrap();
        }
    }
}
