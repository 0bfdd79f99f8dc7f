//! Reverts the firewall changes that are recorded in the journal.

use system::{Host, Result, UndoneChange};

use crate::change::{ChangeHistory, FirewallChange};
use crate::firewalld::{ConfigTarget, Firewalld, RuleAction, UNIT};
use crate::{firewalld::offline, firewalld::zone_file, mask, node_filter, ufw};

/// Reverts the firewall change in one journal entry. Removes a rule only from the configurations
/// (runtime or permanent) to which smartup added the rule.
///
/// # Errors
/// Fails if the journal entry is not a firewall change, or if the firewall cannot be changed.
pub async fn undo_change(host: &Host, data: &serde_json::Value) -> Result<UndoneChange> {
    let change = FirewallChange::from_data(data)?;
    let description = match &change {
        FirewallChange::Add { zone, rule, .. } => {
            format!("firewall rule for {rule} in zone {zone}")
        }
        FirewallChange::Ufw { command, .. } => format!("ufw rule `{command}`"),
        FirewallChange::Removed { .. } => "obsolete firewall rule".to_owned(),
        FirewallChange::NodeFilter => return node_filter::remove_filter(host).await,
        FirewallChange::Mask => return mask::unmask_firewalld(host).await,
        FirewallChange::Zone(files) => return zone_file::restore_zone_files(host, files),
    };
    // If smartup has removed the rule before, an equal rule belongs to the administrator.
    if !ChangeHistory::of(host)?.was_removed(&change) && remove_rule(host, &change).await? {
        Ok(UndoneChange::reverted(format!("{description} removed")))
    } else {
        Ok(UndoneChange::already_gone(description))
    }
}

/// Removes the firewalld or ufw rule that `change` added. Returns false if there is no such rule.
pub(crate) async fn remove_rule(host: &Host, change: &FirewallChange) -> Result<bool> {
    let (zone, rule, runtime, permanent) = match change {
        FirewallChange::Add {
            zone,
            rule,
            runtime,
            permanent,
            ..
        } => (zone, rule, *runtime, *permanent),
        FirewallChange::Ufw { command, .. } => return ufw::delete_rule(host, command).await,
        _ => return Ok(false),
    };

    if host.systemd.is_active(UNIT).await? {
        let firewalld = Firewalld::connect(host).await?;
        let removed_runtime = runtime
            && firewalld
                .change_rule(RuleAction::Remove, rule, zone, ConfigTarget::Runtime)
                .await?;
        let removed_permanent = permanent
            && firewalld
                .change_rule(RuleAction::Remove, rule, zone, ConfigTarget::Permanent)
                .await?;
        return Ok(removed_runtime || removed_permanent);
    }

    let exists =
        permanent && offline::is_installed(host)? && offline::has_rule(host, rule, zone).await?;
    if exists {
        offline::change_rule(host, RuleAction::Remove, rule, zone).await?;
    }
    Ok(exists)
}
