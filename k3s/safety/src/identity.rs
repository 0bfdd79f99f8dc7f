//! Checks that a host is still the node and the etcd member that joined the cluster.

use std::net::IpAddr;
use std::path::Path;

use config::{NodeName, Role};
use system::{Error, Result};

/// Checks that a member still has the `recorded` node name. After a change, k3s would register a
/// second Node at its next start.
///
/// # Errors
/// Refuses if the names differ.
pub fn check_node_name(recorded: Option<&NodeName>, current: &NodeName) -> Result<()> {
    let Some(recorded) = recorded.filter(|name| *name != current) else {
        return Ok(());
    };

    let description =
        format!("this host joined as node {recorded}, but its node name is now {current}");
    Err(Error::refused(description).hint(format!(
        "run `hostnamectl set-hostname {recorded}` on the host, or set the k3s setting \
         `node-name` to {recorded}. A node cannot be renamed while it is in the cluster. If \
         `kubectl get nodes` already lists {current}, also (1) restart k3s on the host, (2) \
         run `smartup remove --local {current}` on a server"
    )))
}

/// Checks that a server still has the `recorded` address, by which etcd identifies the member.
/// `current` is `None` if the host has lost that address. An agent node always passes.
///
/// # Errors
/// Refuses if the address of a server differs.
pub fn check_address(role: Role, recorded: IpAddr, current: Option<IpAddr>) -> Result<()> {
    if role == Role::Agent || current == Some(recorded) {
        return Ok(());
    }

    let change = current.map_or_else(
        || "the host no longer has that address".to_owned(),
        |address| format!("its address would change to {address}"),
    );
    let description = format!("this server joined etcd with the address {recorded}, but {change}");
    Err(Error::refused(description).hint(format!(
        "make sure that the server's network interface has the address {recorded}, and do not \
         specify a different node IP. To change the address, remove the server with `smartup \
         remove -f cluster.yaml HOST` and join the server again"
    )))
}

/// What the journal and the disk of a server show about its datastore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Datastore {
    /// True if smartup set up k3s on a host without data, so that a reset removes k3s.
    pub is_own: bool,
    /// True if smartup has seen the API of this server become ready.
    pub was_ready: bool,
    /// True if the data directory contains an etcd or SQLite database.
    pub exists: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastStart {
    /// k3s became ready.
    Succeeded,
    /// k3s exited because the datastore lacks the keys of the cluster, which k3s stores first.
    NoBootstrapData,
    /// The log is unavailable, or shows another outcome.
    Unknown,
}

impl Datastore {
    /// Returns true if the server had a working datastore that is now missing.
    pub fn is_lost(self) -> bool {
        self.was_ready && !self.exists
    }

    /// Checks that a server still has its datastore in `data_dir`. A disk that is not mounted looks
    /// like a replaced disk, so only the user can give up the data.
    ///
    /// # Errors
    /// Refuses if the datastore is lost.
    pub fn check_present(self, data_dir: &Path) -> Result<()> {
        if !self.is_lost() {
            return Ok(());
        }

        let uninstall = if self.is_own {
            ""
        } else {
            "uninstall k3s with its configuration, "
        };
        Err(Error::refused(format!(
            "this server has joined a cluster, but its datastore in {} is missing",
            data_dir.display()
        ))
        .hint(format!(
            "if the data is on a disk that is not mounted, mount the disk and start k3s. If the \
             data is lost, run `smartup reset --local --force` on the host, {uninstall}and then \
             run `smartup apply`. If no other server has the data, the new cluster is empty until \
             you restore a snapshot"
        )))
    }

    /// Returns true if the datastore was left by a failed first start of a new cluster. k3s cannot
    /// start from such a datastore, and the datastore contains no user data.
    pub fn is_incomplete(self, last_start: LastStart) -> bool {
        self.is_own && self.exists && !self.was_ready && last_start == LastStart::NoBootstrapData
    }

    /// Returns true if the first server has no cluster yet, so that its settings can still change.
    pub fn starts_empty(self, last_start: LastStart) -> bool {
        (self.is_own && !self.was_ready && !self.exists) || self.is_incomplete(last_start)
    }
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    fn datastore(is_own: bool, was_ready: bool, exists: bool) -> Datastore {
        Datastore {
            is_own,
            was_ready,
            exists,
        }
    }

    fn all_datastores() -> impl Iterator<Item = Datastore> {
        (0..8).map(|bits| datastore(bits & 4 != 0, bits & 2 != 0, bits & 1 != 0))
    }

    #[test]
    fn only_the_case_of_a_hostname_can_change() {
        let name = |text: &str| text.parse::<NodeName>().unwrap();
        check_node_name(None, &name("node-c")).unwrap();
        check_node_name(Some(&name("node-c")), &name("Node-C")).unwrap();
        let error = check_node_name(Some(&name("node-c")), &name("node-d")).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }

    #[test]
    fn only_an_agent_node_can_change_its_address() {
        let recorded = "10.0.0.11".parse().unwrap();
        check_address(Role::Server, recorded, Some(recorded)).unwrap();
        for current in [None, "10.0.0.12".parse().ok()] {
            check_address(Role::Agent, recorded, current).unwrap();
            assert!(check_address(Role::Server, recorded, current).is_err());
        }
    }

    #[test]
    fn only_a_server_that_was_ready_can_lose_its_datastore() {
        let mut refused = Vec::new();
        for found in all_datastores() {
            if let Err(error) = found.check_present(Path::new("/srv")) {
                assert_eq!(error.hint.unwrap().contains("uninstall"), !found.is_own);
                refused.push(found);
            }
        }
        assert_eq!(
            refused,
            [datastore(false, true, false), datastore(true, true, false)]
        );
    }

    #[test]
    fn only_a_proven_failure_of_the_first_start_is_incomplete() {
        for found in all_datastores() {
            assert_eq!(
                found.starts_empty(LastStart::Unknown),
                found == datastore(true, false, false)
            );
            assert_eq!(
                found.starts_empty(LastStart::NoBootstrapData),
                found.is_own && !found.was_ready
            );
            assert!(!found.is_incomplete(LastStart::Unknown));
            assert!(!found.is_incomplete(LastStart::Succeeded));
            assert_eq!(
                found.is_incomplete(LastStart::NoBootstrapData),
                found == datastore(true, false, true)
            );
        }
    }
}
