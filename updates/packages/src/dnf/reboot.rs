//! Queries needs-restarting(1).

use system::{CommandOutput, Machine, Result};

use super::{Dnf, SKIP_UNREACHABLE, binary_name, run_query};
use crate::RebootStatus;

pub(super) async fn status(manager: Dnf, host: &Machine) -> Result<RebootStatus> {
    let out = match manager {
        Dnf::Yum => host.run_monitored(&["needs-restarting", "-r"]).await?,
        Dnf::V4 => {
            let dnf = binary_name(manager, host);
            host.run_monitored(&[dnf, "-C", "-q", "needs-restarting", "-r"])
                .await?
        }
        Dnf::V5 => {
            // If an uncached repository is skipped, `needs-restarting` still checks the core
            // packages.
            let argv = ["dnf5", "-C", "-q", SKIP_UNREACHABLE, "needs-restarting"];
            run_query(manager, host, &argv.map(str::to_owned)).await?
        }
    };
    Ok(needs_restarting(&out))
}

/// Converts the result of `needs-restarting` to a reboot status. dnf and yum also exit with 1 on
/// failure or for an unknown command, so exit code 1 counts only with the message "Reboot is
/// required".
fn needs_restarting(out: &CommandOutput) -> RebootStatus {
    match out.code {
        Some(0) => RebootStatus::No,
        Some(1) if out.stdout.contains("Reboot is required") => {
            RebootStatus::Yes("needs-restarting reports that a reboot is required".into())
        }
        _ => RebootStatus::Unknown(format!("needs-restarting failed: {}", out.last_lines(2))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn out(code: i32, stdout: &str, stderr: &str) -> CommandOutput {
        CommandOutput {
            code: Some(code),
            stdout: stdout.into(),
            stderr: stderr.into(),
        }
    }

    #[test]
    fn needs_restarting_exit_code_1_requires_the_reboot_message() {
        let required = "Core libraries or services have been updated since boot-up:\n  * glibc\n\nReboot is required to fully utilize these updates.\n";
        assert!(matches!(
            needs_restarting(&out(1, required, "")),
            RebootStatus::Yes(_)
        ));
        assert_eq!(
            needs_restarting(&out(0, "Reboot should not be necessary.\n", "")),
            RebootStatus::No
        );
        let missing = "No such command: needs-restarting. Please use /usr/bin/dnf --help\n";
        assert!(matches!(
            needs_restarting(&out(1, "", missing)),
            RebootStatus::Unknown(_)
        ));
        assert!(matches!(
            needs_restarting(&out(
                127,
                "",
                "env: 'needs-restarting': No such file or directory"
            )),
            RebootStatus::Unknown(_)
        ));
    }
}
