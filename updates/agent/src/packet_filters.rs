//! Requires a reboot after the upgrade of an active packet filter.
//!
//! The package scripts restart the filter, which deletes the rules of k3s. k3s restores some rules,
//! such as the rules for host ports, only after several minutes.

use system::{Machine, Result};
use updates_packages::{PackageTransaction, request_reboot};

/// The packages that contain a packet filter, each with the unit that the package restarts.
const PACKET_FILTERS: [(&str, &str); 5] = [
    ("firewalld", "firewalld.service"),
    ("iptables-persistent", "netfilter-persistent.service"),
    ("iptables-services", "iptables.service"),
    ("netfilter-persistent", "netfilter-persistent.service"),
    ("nftables", "nftables.service"),
];

/// Marks the host for a reboot if the package transaction has installed or upgraded a packet
/// filter, such as firewalld, whose service is running.
///
/// # Errors
/// Fails if systemd does not respond, or if the sentinel file cannot be written.
pub(super) async fn request_reboot_for_filters(
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<()> {
    for (package, unit) in installed_filters(transaction) {
        if host.systemd.reconnected().is_running(unit).await? {
            request_reboot(host, package)?;
        }
    }
    Ok(())
}

fn installed_filters(transaction: &PackageTransaction) -> Vec<(&'static str, &'static str)> {
    PACKET_FILTERS
        .into_iter()
        .filter(|(name, _)| transaction.packages().any(|build| build.name() == *name))
        .collect()
}

#[cfg(test)]
mod tests {
    use updates_packages::PackageChange;

    use super::*;

    #[test]
    fn libraries_of_a_packet_filter_do_not_count() {
        let changes = ["libnftables1=2", "nftables=2", "iptables=2"].map(|build| PackageChange {
            from: None,
            to: build.parse().unwrap(),
        });
        let transaction = PackageTransaction {
            changes: changes.into(),
            ..PackageTransaction::default()
        };
        assert_eq!(
            installed_filters(&transaction),
            [("nftables", "nftables.service")]
        );
    }
}
