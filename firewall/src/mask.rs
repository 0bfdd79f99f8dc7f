//! Prevents a newly installed firewalld from starting before SSH is allowed.
//!
//! Debian's package starts firewalld during the installation, and every package starts firewalld at
//! the next boot at the latest. By default, firewalld allows only the standard SSH port. If sshd
//! listens on another port, the user is locked out. The lockout is permanent if smartup is killed
//! before adding the SSH rule.
//!
//! smartup therefore masks the unit until the permanent configuration allows SSH. The mask persists
//! across reboots, because the host can lose power.

use system::{Error, Host, LoadState, Result, UndoneChange};

use crate::change::{ChangeHistory, FirewallChange};
use crate::firewalld::UNIT;

/// Records the change in the journal, and then masks the firewalld unit.
pub(crate) async fn mask_firewalld(host: &Host) -> Result<()> {
    host.journal.record(FirewallChange::Mask.to_record()?)?;
    host.systemd.mask_unit(UNIT).await
}

/// Returns true if smartup masked the firewalld unit. smartup does not remove a mask that an
/// administrator created.
pub(crate) fn is_ours(host: &Host) -> Result<bool> {
    Ok(ChangeHistory::of(host)?.0.contains(&FirewallChange::Mask))
}

/// Disables and unmasks the firewalld unit. smartup masks the unit only on a host that had no
/// firewalld, so firewalld must not start at boot.
pub(crate) async fn unmask_firewalld(host: &Host) -> Result<UndoneChange> {
    let description = format!("{UNIT} unmasked");
    if host.systemd.unit_state(UNIT).await?.load != LoadState::Masked {
        return Ok(UndoneChange::already_gone(description));
    }
    // Disable the unit first, so that firewalld can never start with only the default
    // configuration.
    host.systemd.disable_unit(UNIT).await.map_err(|e| {
        Error::failed(format!("cannot disable {UNIT} before unmasking it")).because(e)
    })?;
    host.systemd.unmask_unit(UNIT).await?;
    Ok(UndoneChange::reverted(description))
}
