//! The effect of `smartup updates run --package` and `--cve` on one node.

use jiff::Timestamp;
use updates_api::PackageId;
use updates_api::api::{AvailableUpdate, FixLookup};

use crate::input::NodeInput;

/// The state of an administrator's request for specific fixes. The default has no effect.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestedFix<'a> {
    /// The builds that skip their delays, or `None` until the installation is requested.
    released: Option<&'a FixLookup>,
    /// True if all other updates and reboots wait, so that only the fix ignores the maintenance
    /// windows. An update in progress is never aborted for the fix.
    pub(crate) holds_others: bool,
}

impl<'a> RequestedFix<'a> {
    /// Returns the state of the node's request, or `None` if the node has no request, has nothing
    /// to install for the request, or has failed its single attempt.
    pub(super) fn of(node: &NodeInput<'a>, now: Timestamp) -> Option<Self> {
        let spec = node.spec()?;
        let status = node.status()?;
        let request = spec.fix.as_ref()?;
        if now >= request.expires_at() || spec.fix_failure(status).is_some() {
            return None;
        }

        let listing = status.packages.as_ref()?;
        let lookup = status.fix.as_ref().filter(|l| l.request == request.at);
        let may_lack_fix = lookup.is_none_or(|lookup| {
            let mut selected = listing.available.iter().filter(|item| lookup.selects(item));
            selected.any(|item| {
                let unnamed = listing.unnamed_kubernetes_package(item, |name| lookup.names(name));
                unnamed.is_none()
            })
        });
        may_lack_fix.then(|| Self {
            released: if request.install { lookup } else { None },
            holds_others: spec.transaction.is_none(),
        })
    }

    /// Returns true if the node should install a requested fix now.
    pub(crate) fn is_released(self) -> bool {
        self.released.is_some()
    }

    /// Returns true if the request names this package, and the node should install the package now.
    pub(super) fn names(self, package: &str) -> bool {
        self.released.is_some_and(|lookup| lookup.names(package))
    }

    /// Returns true if `item` is a requested fix that the node should install now.
    pub(super) fn selects(self, item: &AvailableUpdate<PackageId>) -> bool {
        self.released.is_some_and(|lookup| lookup.selects(item))
    }
}
