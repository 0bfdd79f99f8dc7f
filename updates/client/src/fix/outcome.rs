//! Decides whether a node has a requested fix.

use std::fmt;

use config::shorten_names;
use jiff::{SignedDuration, Timestamp};
use system::{Error, Result};
use updates_api::PackageId;
use updates_api::api::{
    AvailableUpdate, BlockCause, BlockedUpdate, FixBuilds, FixRequest, NodeUpdate,
    NodeUpdateStatus, Outcome, Reason, Tristate, UpdateFailure, UpdateListing,
};

use crate::node_requests::describe_phase;
use crate::plan::blockers::describe_unnamed;

/// The time after which an idle node without a lookup counts as unknown. The update agent stops a
/// check after 15 minutes.
pub(super) const LOOKUP_TIMEOUT: SignedDuration = SignedDuration::from_mins(16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FixState {
    /// The node has not reported the builds yet.
    LookingUp,
    /// The node is installing the fix, or is waiting to start.
    Pending,
    /// The node has the fix, and is waiting for the reboot that activates the fix.
    PendingReboot,
    /// The node has installed the fix since the request.
    Installed,
    /// The node had the fix before the request, or does not have the named package.
    Unchanged,
    /// The fix is installed, but the old version may still be running.
    NotRunning,
    /// The update is blocked or has failed.
    Failed,
    /// There is no evidence of whether the node has the fix.
    Unknown,
}

impl FixState {
    /// Returns true if the node has work to do for the request.
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Self::Pending | Self::PendingReboot)
    }

    pub(super) fn is_open(self) -> bool {
        self == Self::LookingUp || self.is_pending()
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::LookingUp => "looking up the fix",
            Self::Pending | Self::PendingReboot => "waiting",
            Self::Installed => "installed",
            Self::Unchanged => "unchanged",
            Self::NotRunning => "not running",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// The state of one target of a request on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixOutcome {
    node: String,
    target: String,
    pub(super) state: FixState,
    details: String,
}

impl FixOutcome {
    pub(super) fn withdrawn(mut self) -> Self {
        self.state = match self.state {
            FixState::Pending => FixState::Failed,
            FixState::PendingReboot => FixState::NotRunning,
            state => state,
        };
        self
    }
}

impl fmt::Display for FixOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, target, details) = (&self.node, &self.target, &self.details);
        write!(f, "{node}: {target}: {}: {details}", self.state.describe())
    }
}

/// Checks that a request has succeeded.
///
/// # Errors
/// Fails if a node may still lack a fix, or if no node installed anything for a package name or an ID.
pub fn check_outcomes(request: &FixRequest, outcomes: &[FixOutcome]) -> Result<()> {
    let mut open: Vec<_> = outcomes
        .iter()
        .filter(|o| !matches!(o.state, FixState::Installed | FixState::Unchanged))
        .map(|o| o.node.as_str())
        .collect();
    open.dedup();
    if !open.is_empty() {
        let message = format!("the fix is not confirmed on {}", shorten_names(&open));
        return Err(Error::failed(message).hint("resolve the causes, and run the command again"));
    }

    let installed = outcomes.iter().filter(|o| o.state == FixState::Installed);
    match request
        .targets()
        .filter(|target| *target != FixRequest::SECURITY_TARGET)
        .find(|target| installed.clone().all(|o| o.target != *target))
    {
        Some(target) => Err(Error::failed(format!(
            "no selected node that smartup patches has an update for {target}"
        ))
        .hint("run `smartup updates report` to list the missing fixes")),
        None => Ok(()),
    }
}

/// The observed state of a node that a request selects.
pub(super) struct NodeProgress<'a> {
    pub request: &'a FixRequest,
    pub update: Option<&'a NodeUpdate>,
    pub is_ready: bool,
    pub wait: Option<Reason>,
    pub now: Timestamp,
}

/// The state of one target on one node, with the reason for that state.
struct TargetStatus {
    state: FixState,
    details: String,
}

impl TargetStatus {
    fn new(state: FixState, details: impl Into<String>) -> Self {
        Self {
            state,
            details: details.into(),
        }
    }
}

impl NodeProgress<'_> {
    pub(super) fn outcomes(&self, node: &str) -> Vec<FixOutcome> {
        let targets = self.request.targets();
        targets.map(|target| self.outcome(node, target)).collect()
    }

    fn outcome(&self, node: &str, target: &str) -> FixOutcome {
        let TargetStatus { state, details } = self.target_status(target);
        FixOutcome {
            node: node.to_owned(),
            target: target.to_owned(),
            state,
            details,
        }
    }

    fn target_status(&self, target: &str) -> TargetStatus {
        if let Some(t) = self.update.and_then(|u| u.spec.transaction.as_ref()) {
            let cause = t.failure.as_ref().map(describe_failure);
            let details = match cause.as_ref().or(t.waiting_for.as_ref()) {
                Some(cause) => format!("{} ({cause})", describe_phase(t)),
                None => describe_phase(t).to_owned(),
            };
            let state = if t.is_broken() {
                FixState::Failed
            } else {
                FixState::Pending
            };
            return TargetStatus { state, details };
        }

        let status = self.update.and_then(|u| u.status.as_ref());
        let builds = status
            .and_then(|status| status.fix.as_ref())
            .filter(|lookup| lookup.answers(self.request))
            .and_then(|lookup| lookup.builds(target));
        let (Some(status), Some(builds)) = (status, builds) else {
            return self.without_lookup(status);
        };
        let Some(listing) = &status.packages else {
            return TargetStatus::new(
                FixState::Unknown,
                "the host has no supported package manager",
            );
        };
        if let Some(error) = &listing.error {
            return TargetStatus::new(FixState::Unknown, error.clone());
        }

        match self.while_missing(builds, status, listing) {
            Some(missing) if missing.state == FixState::Pending => missing,
            missing => self
                .before_reboot(builds, status)
                .or(missing)
                .unwrap_or_else(|| self.without_updates(builds, status, listing)),
        }
    }

    /// Returns the status for a node that the request for all security fixes will reboot.
    fn before_reboot(&self, builds: &FixBuilds, status: &NodeUpdateStatus) -> Option<TargetStatus> {
        let spec = &self.update?.spec;
        let waits = builds.target == FixRequest::SECURITY_TARGET
            && status.must_reboot_for(spec.fix.as_ref()?)
            && spec.fix_failure(status).is_none();
        waits.then(|| {
            let details = self.with_cause("the host requires a reboot");
            TargetStatus::new(FixState::PendingReboot, details)
        })
    }

    fn with_cause(&self, details: &str) -> String {
        match &self.wait {
            Some(reason) => format!("{details} ({})", reason.clause()),
            None => details.to_owned(),
        }
    }

    fn without_lookup(&self, status: Option<&NodeUpdateStatus>) -> TargetStatus {
        let requested = self.request.at.0;
        let idle_since = status.and_then(NodeUpdateStatus::last_attempt_at);
        let since = idle_since.map_or(requested, |at| at.max(requested));

        if !self.is_ready {
            TargetStatus::new(FixState::Unknown, Reason::NodeNotReady.clause())
        } else if self.now.duration_since(since) > LOOKUP_TIMEOUT {
            TargetStatus::new(FixState::Unknown, "the update agent did not respond")
        } else {
            TargetStatus::new(FixState::LookingUp, "looking up the builds")
        }
    }

    /// Returns the status for a node that still lacks one of `builds`, or whose update failed.
    fn while_missing(
        &self,
        builds: &FixBuilds,
        status: &NodeUpdateStatus,
        listing: &UpdateListing<PackageId>,
    ) -> Option<TargetStatus> {
        if builds.missing.is_empty() {
            return None;
        }

        let mut lacked = builds.missing.clone();
        if !lacked.iter().all(|build| builds.is_installed(build)) {
            lacked.retain(|build| !builds.is_installed(build));
        }
        let names = describe_builds(&lacked);
        let provides =
            |update: &AvailableUpdate<_>| builds.missing.iter().any(|b| update.provides(b));

        if let Some(failure) = self.update?.spec.fix_failure(status) {
            return Some(TargetStatus::new(
                FixState::Failed,
                describe_failure(failure),
            ));
        }
        if let Some(package) = self.unnamed_package(builds, listing) {
            return Some(TargetStatus::new(
                FixState::Failed,
                describe_unnamed(package),
            ));
        }
        if listing.available.iter().any(provides) {
            let combined = self.update?.spec.fix.as_ref();
            if combined.is_some_and(|request| status.has_rebooted_for(request)) {
                let details = format!("the node has rebooted once, and still lacks {names}");
                return Some(TargetStatus::new(FixState::Failed, details));
            }

            let details = self.with_cause(&format!("waiting to install {names}"));
            return Some(TargetStatus::new(FixState::Pending, details));
        }

        let blocked = listing
            .blocked
            .iter()
            .find(|b| b.cause != BlockCause::NotRunning && provides(&b.update));
        if let Some(blocked) = blocked {
            return Some(TargetStatus::new(FixState::Failed, blocked.message.clone()));
        }

        // A build also disappears from the listing if the repository withdraws the build.
        let unconfirmed = builds.missing.iter().find(|b| !builds.is_installed(b))?;
        let details = format!("no selected repository offers {unconfirmed}");
        Some(TargetStatus::new(
            FixState::Failed,
            builds.error.clone().unwrap_or(details),
        ))
    }

    /// Returns a package of Kubernetes that the request does not name, if such packages prevent all missing `builds`.
    fn unnamed_package<'l>(
        &self,
        builds: &FixBuilds,
        listing: &'l UpdateListing<PackageId>,
    ) -> Option<&'l str> {
        let is_named = |name: &str| self.request.names(name);
        let packages: Option<Vec<_>> = listing
            .available
            .iter()
            .filter(|update| builds.missing.iter().any(|build| update.provides(build)))
            .map(|update| listing.unnamed_kubernetes_package(update, is_named))
            .collect();
        packages?.first().copied()
    }

    /// Returns the status for a node that has nothing left to install.
    fn without_updates(
        &self,
        builds: &FixBuilds,
        status: &NodeUpdateStatus,
        listing: &UpdateListing<PackageId>,
    ) -> TargetStatus {
        if builds.target == FixRequest::SECURITY_TARGET {
            return with_all_fixes(builds, status, listing);
        }

        let names = describe_builds(&builds.installed);
        // After an installation, an unrelated repository does not call the fix into question.
        let unreachable = if builds.missing.is_empty() {
            listing.unreachable.first()
        } else {
            None
        };
        if let Some(error) = builds.error.as_ref().or(unreachable) {
            let details = format!("the lookup is incomplete: {error}");
            return TargetStatus::new(FixState::Unknown, details);
        }

        let is_cve = self
            .request
            .cves
            .iter()
            .any(|cve| cve.as_str() == builds.target);
        if builds.installed.is_empty() && is_cve {
            let details = "no changelog or advisory of the host's packages names this ID";
            return TargetStatus::new(FixState::Unknown, details);
        }

        if builds.installed.is_empty() {
            return TargetStatus::new(FixState::Unchanged, "no such package is installed");
        }

        if let Some(blocked) = find_not_running(builds, listing) {
            TargetStatus::new(FixState::NotRunning, blocked.message.clone())
        } else if status.reboot.needed == Tristate::Yes {
            let details = format!("the host has {names}, but requires `smartup reboot NODE`");
            TargetStatus::new(FixState::NotRunning, details)
        } else if builds.missing.is_empty() && is_cve {
            TargetStatus::new(FixState::Unchanged, format!("the host already has {names}"))
        } else if builds.missing.is_empty() {
            let details = format!("the update policy selects nothing newer than {names}");
            TargetStatus::new(FixState::Unchanged, details)
        } else {
            TargetStatus::new(FixState::Installed, names)
        }
    }
}

/// Returns the status for a node that has installed all security fixes that its lookup has found.
fn with_all_fixes(
    builds: &FixBuilds,
    status: &NodeUpdateStatus,
    listing: &UpdateListing<PackageId>,
) -> TargetStatus {
    let error = builds.error.as_ref().or(listing.unreachable.first());
    let names = describe_builds(&builds.installed);

    if let Some(error) = error.cloned().or_else(|| listing.index_problem()) {
        let details = format!("the lookup is incomplete: {error}");
        TargetStatus::new(FixState::Unknown, details)
    } else if let Some(blocked) = listing.fixes_not_running().next() {
        TargetStatus::new(FixState::NotRunning, blocked.message.clone())
    } else if builds.installed.is_empty() {
        let details = "the repositories offer no security fix that the host lacks";
        TargetStatus::new(FixState::Unchanged, details)
    } else if status.reboot.needed == Tristate::Yes {
        let details = format!("the host has {names}, but requires `smartup reboot NODE`");
        TargetStatus::new(FixState::NotRunning, details)
    } else {
        TargetStatus::new(FixState::Installed, names)
    }
}

pub(super) fn is_downloading(update: &NodeUpdate) -> bool {
    let progress = update.status.as_ref().and_then(|s| s.download.as_ref());
    update.spec.download.as_ref().is_some_and(|request| {
        progress.is_none_or(|p| p.id != request.id || p.outcome == Outcome::Running)
    })
}

/// Returns an update that is not running, and that may contain the installed fix of `builds`.
pub fn find_not_running<'a>(
    builds: &FixBuilds,
    listing: &'a UpdateListing<PackageId>,
) -> Option<&'a BlockedUpdate<PackageId>> {
    listing.blocked.iter().find(|blocked| {
        blocked.cause == BlockCause::NotRunning
            && builds
                .installed
                .iter()
                .any(|build| may_share_code(build, &blocked.update.name))
    })
}

/// Returns true if the code of `requested` may be in `other`. A kernel's metapackage contains no
/// code, and a library such as `openssl-libs` has the version of its main package.
fn may_share_code(requested: &PackageId, other: &PackageId) -> bool {
    requested.name() == other.name()
        || requested.cmp_version(other).is_eq()
        || (requested.is_kernel() && other.is_kernel())
}

fn describe_failure(failure: &UpdateFailure) -> String {
    format!("{}: {}", failure.reason, failure.message)
}

pub fn describe_builds(builds: &[PackageId]) -> String {
    let names: Vec<_> = builds.iter().map(ToString::to_string).collect();
    shorten_names(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const AT: &str = "2026-11-21T12:00:00Z";
    const CVE: &str = "CVE-2026-1000";

    /// Returns the `NodeUpdate` of a node that has looked up `builds`.
    fn looked_up(mut builds: Value, mut listing: Value) -> NodeUpdate {
        builds["target"] = CVE.into();
        let fields = listing.as_object_mut().unwrap();
        fields.entry("available").or_insert(json!([]));
        serde_json::from_value(json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a",
                      "fix": { "at": AT, "cves": [CVE], "install": true } },
            "status": { "agentVersion": "1", "reportedAt": AT, "kernel": "6", "check": "a",
                        "packages": listing, "fix": { "request": AT, "targets": [builds] } },
        }))
        .unwrap()
    }

    fn progress_of(update: &NodeUpdate) -> NodeProgress<'_> {
        NodeProgress {
            request: update.spec.fix.as_ref().unwrap(),
            update: Some(update),
            is_ready: true,
            wait: Some(Reason::from("TheCause".to_owned())),
            now: AT.parse().unwrap(),
        }
    }

    /// Returns the state of a node, and whether the command succeeds.
    fn judge(builds: Value, listing: Value) -> (FixState, bool) {
        let update = looked_up(builds, listing);
        let progress = progress_of(&update);
        let outcome = progress.outcome("n1", CVE);
        let state = outcome.state;
        (state, check_outcomes(progress.request, &[outcome]).is_ok())
    }

    #[test]
    fn the_command_succeeds_only_with_evidence_of_a_new_running_fix() {
        use FixState::{Failed, Installed, NotRunning, Pending, Unchanged, Unknown};

        let update = |old| json!({ "name": "ab=3", "installed": old, "since": AT });
        let offers = |old| json!({ "available": [update(old)] });
        let blocks = |cause| json!({ "blocked": [{ "update": update("ab=1"), "cause": cause, "message": "m" }] });
        let lacked = json!({ "missing": ["ab=2"] });
        let had = json!({ "installed": ["ab=2"] });
        let got = json!({ "missing": ["ab=2"], "installed": ["ab=2"] });
        let partial = json!({ "installed": ["ab=2"], "error": "e" });

        for (builds, listing, state) in [
            (&got, offers("ab=2"), Installed),
            (&got, blocks("NotRunning"), NotRunning),
            (&got, json!({ "error": "e" }), Unknown),
            (&lacked, offers("ab=1"), Pending),
            (&lacked, blocks("Held"), Failed),
            (&lacked, json!({}), Failed),
            (&had, json!({}), Unchanged),
            (&had, json!({ "unreachable": ["e"] }), Unknown),
            (&partial, json!({}), Unknown),
            (&json!({}), offers("ab=1"), Unknown),
        ] {
            let result = judge(builds.clone(), listing.clone());
            assert_eq!(result, (state, state == Installed), "{builds} {listing}");
        }
    }

    #[test]
    fn a_request_does_not_wait_for_a_package_of_kubernetes_that_it_does_not_name() {
        let listing = json!({ "kubernetesPackages": ["kubelet"], "available": [
            { "name": "ab=2", "installed": "ab=1", "since": AT },
            { "name": "addon=2", "installed": "addon=1", "since": AT, "requires": ["kubelet=2"] },
            { "name": "kubelet=2", "installed": "kubelet=1", "since": AT },
        ] });

        for (missing, named, state) in [
            (json!(["kubelet=2"]), "kube*", FixState::Failed),
            (json!(["addon=2"]), "addon", FixState::Failed),
            (json!(["ab=2", "kubelet=2"]), "ab", FixState::Pending),
            (json!(["kubelet=2"]), "kubelet", FixState::Pending),
        ] {
            let mut update = looked_up(json!({ "missing": missing }), listing.clone());
            update.spec.fix.as_mut().unwrap().packages = vec![named.parse().unwrap()];
            let lookup = update.status.as_mut().unwrap().fix.as_mut().unwrap();
            lookup.targets.push(FixBuilds::new(named));

            let outcome = progress_of(&update).outcome("n1", CVE);
            assert_eq!(outcome.state, state, "{named}");
            let has_flag = outcome.details.contains("`--package kubelet`");
            assert_eq!(has_flag, state == FixState::Failed, "{outcome}");
        }
    }

    #[test]
    fn a_fix_is_not_running_while_its_kernel_or_library_is_not() {
        use FixState::{Installed, NotRunning};

        for (requested, waiting, state) in [
            ("linux-image-generic=9", "linux-image-6.1-9=6.1", NotRunning),
            ("openssl=3.5-2", "openssl-libs=3.5-2", NotRunning),
            ("openssl=3.5-2", "linux-image-6.1-9=6.1", Installed),
        ] {
            let builds = json!({ "missing": [requested], "installed": [requested] });
            let update = json!({ "name": waiting, "since": AT });
            let blocked = json!({ "update": update, "cause": "NotRunning", "message": "m" });
            assert_eq!(judge(builds, json!({ "blocked": [blocked] })).0, state);
        }
    }

    #[test]
    fn the_result_names_the_cause_of_a_wait() {
        let offered = json!({ "name": "ab=2", "installed": "ab=1", "since": AT });
        let update = looked_up(
            json!({ "missing": ["ab=2"] }),
            json!({ "available": [offered] }),
        );

        let outcome = progress_of(&update).outcome("n1", CVE);
        assert!(outcome.withdrawn().to_string().contains("TheCause"));
    }

    #[test]
    fn all_security_fixes_need_a_complete_check_and_their_reboot() {
        use FixState::{Installed, NotRunning, PendingReboot, Unchanged, Unknown};

        let build = json!({ "name": "ab=2", "since": AT, "security": {} });
        let inactive =
            json!({ "blocked": [{ "update": build, "cause": "NotRunning", "message": "m" }] });
        let (none, got) = (json!({}), json!({ "installed": ["ab=2"] }));

        for (builds, listing, reboot, state) in [
            (&none, json!({}), Tristate::No, Unchanged),
            (
                &none,
                json!({ "unreachable": ["e"] }),
                Tristate::No,
                Unknown,
            ),
            (&got, inactive.clone(), Tristate::Yes, PendingReboot),
            (&got, inactive, Tristate::No, NotRunning),
            (&got, json!({}), Tristate::No, Installed),
        ] {
            let mut update = looked_up(builds.clone(), listing);
            let request = update.spec.fix.as_mut().unwrap();
            (request.security, request.cves) = (true, Vec::new());
            let status = update.status.as_mut().unwrap();
            status.fix.as_mut().unwrap().targets[0].target = FixRequest::SECURITY_TARGET.into();
            status.reboot.needed = reboot;

            let progress = progress_of(&update);
            let outcomes = progress.outcomes("n1");
            assert_eq!(outcomes[0].state, state);
            let succeeds = check_outcomes(progress.request, &outcomes).is_ok();
            assert_eq!(succeeds, matches!(state, Installed | Unchanged));
        }
    }
}
