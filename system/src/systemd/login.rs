//! Reboots, inhibitor locks and login sessions, through systemd-logind.

use std::time::Duration;

use zbus::proxy::CacheProperties;
use zbus::{Connection, OwnedObjectPath, proxy};

use crate::{ActiveState, Context as _, Error, Result, Systemd};

#[proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Login {
    fn list_inhibitors(&self) -> zbus::Result<Vec<Inhibitor>>;
    fn reboot(&self, interactive: bool) -> zbus::Result<()>;
    #[zbus(name = "GetSessionByPID")]
    fn get_session_by_pid(&self, pid: u32) -> zbus::Result<OwnedObjectPath>;
}

#[proxy(
    interface = "org.freedesktop.login1.Session",
    default_service = "org.freedesktop.login1"
)]
trait LoginSession {
    #[zbus(property(emits_changed_signal = "false"))]
    fn remote_host(&self) -> zbus::Result<String>;
}

/// An inhibitor lock of logind. The fields are the inhibited operations, the holder, the reason,
/// the mode, the user ID and the process ID.
type Inhibitor = (String, String, String, String, u32, u32);

/// The timeout for listing the inhibitor locks. The value is the default timeout of a D-Bus call.
const INHIBITOR_TIMEOUT: Duration = Duration::from_secs(25);

impl Systemd {
    /// Starts a reboot that stops all services in order, like `systemctl reboot`. Does not wait for
    /// the reboot. logind first waits for the holders of delay locks, such as the kubelet.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if logind may have rejected the request because of
    /// an inhibitor lock.
    pub async fn reboot(&self) -> Result<()> {
        tracing::debug!("requesting a reboot");
        if self.reboot_through_logind().await.is_ok() {
            return Ok(());
        }
        if let Some(inhibitor) = self.reboot_inhibitor().await {
            return Err(Error::refused(format!(
                "cannot reboot the host: {inhibitor}"
            )));
        }

        // The host may have no logind.
        self.reboot_without_logind().await
    }

    /// Returns a message that names the inhibitor locks that block a shutdown, or that explains why
    /// the locks are unknown. Returns `None` only if the host is known to have no such lock.
    pub async fn reboot_inhibitor(&self) -> Option<String> {
        let listed = tokio::time::timeout(INHIBITOR_TIMEOUT, self.list_inhibitors()).await;
        describe_inhibitors(listed.unwrap_or_else(|_| Err(Error::failed("the query timed out"))))
    }

    async fn list_inhibitors(&self) -> Result<Vec<Inhibitor>> {
        // Taking a lock starts logind, so a host on which logind is inactive or absent has no lock.
        if self.unit_state("systemd-logind.service").await?.active == ActiveState::Inactive {
            return Ok(Vec::new());
        }

        let login = login(self.bus().await?).await?;
        login.list_inhibitors().await.context("cannot query logind")
    }

    /// Returns the remote address of the login session that this process belongs to. Returns `None`
    /// for a local session, or if logind is unavailable.
    pub async fn login_address(&self) -> Option<String> {
        let login = login(self.bus().await.ok()?).await.ok()?;
        let path = login.get_session_by_pid(std::process::id()).await.ok()?;
        let session = LoginSessionProxy::builder(self.bus().await.ok()?)
            .path(path)
            .cache_properties(CacheProperties::No)
            .build()
            .await
            .ok()?;
        let host = session.remote_host().await.ok()?;
        (!host.is_empty()).then_some(host)
    }
}

async fn login(bus: &Connection) -> Result<LoginProxy<'_>> {
    LoginProxy::builder(bus)
        .cache_properties(CacheProperties::No)
        .build()
        .await
        .context("cannot connect to logind")
}

pub(super) async fn request_reboot(bus: &Connection) -> Result<()> {
    // Root needs no interactive authorization.
    login(bus)
        .await?
        .reboot(false)
        .await
        .context("cannot query logind")
}

fn describe_inhibitors(listed: Result<Vec<Inhibitor>>) -> Option<String> {
    let locks = match listed {
        Ok(locks) => locks.into_iter().filter(blocks_shutdown),
        Err(e) => {
            return Some(format!(
                "cannot check for systemd inhibitor locks: {}",
                e.chain()
            ));
        }
    };

    let holders: Vec<_> = locks
        .map(|(_, holder, reason, ..)| format!("{holder} ({reason})"))
        .collect();
    (!holders.is_empty()).then(|| {
        format!(
            "a systemd inhibitor lock blocks the reboot: {}",
            holders.join(", ")
        )
    })
}

/// Returns true if the inhibitor lock blocks a shutdown instead of only delaying the shutdown.
fn blocks_shutdown((operations, _, _, mode, ..): &Inhibitor) -> bool {
    matches!(mode.as_str(), "block" | "block-weak")
        && operations
            .split(':')
            .any(|operation| operation == "shutdown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_locks_and_unknown_locks_inhibit_a_reboot() {
        let describe = |what: &str, mode: &str| {
            let lock = (
                what.into(),
                "backup".into(),
                "nightly".into(),
                mode.into(),
                0,
                1,
            );
            describe_inhibitors(Ok(vec![lock]))
        };

        assert!(
            describe("sleep:shutdown", "block")
                .unwrap()
                .contains("backup")
        );
        assert!(describe("shutdown", "block-weak").is_some());
        assert_eq!(describe("shutdown", "delay"), None);
        assert_eq!(describe("sleep", "block"), None);
        assert!(describe_inhibitors(Err(Error::failed("no reply"))).is_some());
    }
}
