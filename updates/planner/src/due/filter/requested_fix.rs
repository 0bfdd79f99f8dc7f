//! The effect of `smartup updates run --security`, `--package` and `--cve` on one node.

use jiff::Timestamp;
use updates_api::api::{AvailableUpdate, FixLookup, FixRequest};
use updates_api::{BannedPackages, PackageId};

use crate::input::NodeInput;

/// The state of an administrator's request for specific fixes. The default has no effect.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestedFix<'a> {
    /// The builds that skip their delays, or `None` until the installation is requested.
    released: Option<(&'a FixRequest, &'a FixLookup)>,
    /// True if all other updates wait, so that only the fix ignores the maintenance windows. An update in
    /// progress is never aborted for the fix.
    pub(crate) holds_others: bool,
    /// True if a pending reboot waits too. False if that reboot is all that the request can achieve.
    pub(crate) holds_reboot: bool,
}

impl<'a> RequestedFix<'a> {
    /// Returns the state of the node's request, or `None` if the node has no request, has nothing
    /// to do for the request, or has had its single attempt or reboot.
    pub(super) fn of(
        node: &NodeInput<'a>,
        bans: &BannedPackages<'_>,
        now: Timestamp,
    ) -> Option<Self> {
        let spec = node.spec()?;
        let status = node.status()?;
        let request = spec.fix.as_ref()?;
        if now >= request.expires_at()
            || spec.fix_failure(status).is_some()
            || status.has_rebooted_for(request)
        {
            return None;
        }

        let listing = status.packages.as_ref()?;
        let is_idle = spec.transaction.is_none();
        // A request that joins must not abort the update of an earlier request.
        let is_continued = |lookup: &FixLookup| !is_idle && request.continues(lookup);
        let lookup = status.fix.as_ref();
        let lookup = lookup.filter(|lookup| lookup.answers(request) || is_continued(lookup));
        let released = lookup.filter(|lookup| request.install || is_continued(lookup));

        let must_reboot = status.must_reboot_for(request);
        let may_lack_fix = lookup.is_none_or(|lookup| {
            let available = listing.available.iter();
            let mut selected = available.filter(|item| lookup.selects(request, item));
            selected.any(|item| {
                let unnamed = listing.unnamed_kubernetes_package(item, |name| request.names(name));
                // A banned or excluded fix must not keep the installed fixes from running.
                let yields_to_reboot = must_reboot
                    && listing
                        .find_required(item, |build| bans.includes(build))
                        .is_some();
                unnamed.is_none() && !yields_to_reboot
            })
        });
        (may_lack_fix || must_reboot).then(|| Self {
            released: released.map(|lookup| (request, lookup)),
            holds_others: is_idle,
            holds_reboot: is_idle && (may_lack_fix || released.is_none()),
        })
    }

    /// Returns true if the node should install a requested fix now.
    pub(crate) fn is_released(self) -> bool {
        self.released.is_some()
    }

    /// Returns true if one update must install all due packages, because the node may reboot only once.
    pub(crate) fn is_one_update(self) -> bool {
        self.released.is_some_and(|(request, _)| request.security)
    }

    /// Returns true if the request names this package, and the node should install the package now.
    pub(super) fn names(self, package: &str) -> bool {
        self.released
            .is_some_and(|(request, _)| request.names(package))
    }

    /// Returns true if `item` is a requested fix that the node should install now.
    pub(super) fn selects(self, item: &AvailableUpdate<PackageId>) -> bool {
        self.released
            .is_some_and(|(request, lookup)| lookup.selects(request, item))
    }
}
