//! SELinux: the k3s policy, and the security contexts of written files.

use std::path::Path;
use std::time::Duration;

use config::PreflightCheck;

use crate::{Error, Host, PreflightFinding, Result, SeLinux};

/// The path of the SELinux policy module that the package k3s-selinux installs.
const K3S_POLICY: &str = "/usr/share/selinux/packages/k3s.pp";
const CONFIG: &str = "/etc/selinux/config";

/// Checks that the k3s SELinux policy is installed. Returns `None` if SELinux is disabled.
pub(crate) fn check_policy(host: &Host) -> Option<PreflightFinding> {
    if host.selinux() == SeLinux::Disabled {
        return None;
    }

    match (host.fs.read_text(CONFIG), host.fs.exists(K3S_POLICY)) {
        (Ok(config), Ok(has_policy)) => {
            policy_finding(host.selinux(), &config.unwrap_or_default(), has_policy)
        }
        (Err(e), _) | (_, Err(e)) => Some(PreflightFinding::fail(PreflightCheck::Selinux, &e)),
    }
}

/// Returns the preflight finding for the k3s SELinux policy, or `None` if SELinux is disabled. A
/// missing policy is a failure if SELinux is enforcing now or after the next boot, and a warning
/// otherwise.
fn policy_finding(state: SeLinux, config: &str, has_policy: bool) -> Option<PreflightFinding> {
    let check = PreflightCheck::Selinux;
    let hint = "install the packages container-selinux and k3s-selinux. k3s-selinux is available \
        from the repository at rpm.rancher.io";
    let missing =
        |mode: &str| format!("SELinux {mode}, but the k3s SELinux policy is not installed");
    let fail = |mode: &str| PreflightFinding::fail(check, &Error::failed(missing(mode)).hint(hint));
    Some(match state {
        SeLinux::Disabled => return None,
        _ if has_policy => PreflightFinding::ok(check, "the k3s SELinux policy is installed"),
        SeLinux::Enforcing => fail("is enforcing"),
        SeLinux::Permissive if enforces_at_boot(config) => {
            fail(&format!("will be enforcing after a reboot ({CONFIG})"))
        }
        SeLinux::Permissive => PreflightFinding::warn(check, missing("is permissive"), hint),
    })
}

fn enforces_at_boot(config: &str) -> bool {
    config
        .lines()
        .find_map(|line| line.trim().strip_prefix("SELINUX="))
        .is_some_and(|mode| mode.trim().eq_ignore_ascii_case("enforcing"))
}

/// Sets the SELinux context that the policy specifies for `path`, unless SELinux is disabled. A
/// renamed temporary file would otherwise keep the context with which it was created.
pub(crate) async fn restore_context(host: &Host, path: &Path) -> Result<()> {
    if host.selinux() == SeLinux::Disabled {
        return Ok(());
    }
    let out = host
        .run("restorecon", &[path], Duration::from_secs(30))
        .await?;
    if out.success() {
        Ok(())
    } else {
        Err(Error::failed(format!(
            "cannot restore the SELinux context of {}: {}",
            path.display(),
            out.last_lines(3)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PreflightOutcome;

    #[test]
    fn the_policy_is_required_if_selinux_enforces_now_or_after_a_reboot() {
        let enforcing = "# SELINUX=disabled\nSELINUXTYPE=targeted\nSELINUX=enforcing\n";
        let permissive = "# SELINUX=enforcing\nSELINUX=permissive\n";
        for (state, config, has_policy, expected) in [
            (SeLinux::Disabled, enforcing, false, None),
            (
                SeLinux::Enforcing,
                enforcing,
                true,
                Some(PreflightOutcome::Ok),
            ),
            (
                SeLinux::Enforcing,
                permissive,
                false,
                Some(PreflightOutcome::Fail),
            ),
            (
                SeLinux::Permissive,
                enforcing,
                false,
                Some(PreflightOutcome::Fail),
            ),
            (
                SeLinux::Permissive,
                permissive,
                false,
                Some(PreflightOutcome::Warn),
            ),
        ] {
            let outcome = policy_finding(state, config, has_policy).map(|found| found.outcome);
            assert_eq!(outcome, expected, "{state:?} {config}");
        }
    }
}
