//! The reports of one host, and the stage that the host has reached.

use std::net::IpAddr;

use config::{ApiAddress, EtcdTiming, NodeName, Role};
use system::{ErrorKind, ErrorReason};

use super::outcome::{HostOutcome, ListedHost};
use crate::protocol::{HostState, NodeImpact, SetupSurvey};

#[derive(Debug)]
pub(super) struct HostProgress {
    pub(super) listed: ListedHost,
    pub(super) state: Option<HostState>,
    pub(super) timing_report: TimingReport,
    pub(super) stage: HostStage,
    pub(super) survey: Option<SetupSurvey>,
    pub(super) voted: bool,
    pub(super) joined: bool,
    pub(super) outcome: Option<HostOutcome>,
}

impl HostProgress {
    pub(super) fn new(listed: ListedHost) -> Self {
        Self {
            listed,
            state: None,
            timing_report: TimingReport::NotRequested,
            stage: HostStage::Job,
            survey: None,
            voted: false,
            joined: false,
            outcome: None,
        }
    }

    pub(super) fn is_server(&self) -> bool {
        self.listed.role == Role::Server
    }

    /// Returns the hash of the cluster CA on the host's disk, or `None` if the host belongs to no
    /// cluster.
    pub(super) fn cluster_ca(&self) -> Option<&str> {
        self.state.as_ref()?.member.as_ref()?.ca.as_deref()
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(
            self.outcome,
            Some(HostOutcome::Failed { .. } | HostOutcome::NotStarted(_))
        )
    }

    pub(super) fn has_unknown_key(&self) -> bool {
        matches!(&self.outcome, Some(HostOutcome::Failed { error, .. })
            if error.is(ErrorReason::UnknownHostKey))
    }

    pub(super) fn needs_join_token(&self) -> bool {
        self.survey.as_ref().is_some_and(|s| s.needs_join_token)
    }

    /// Returns the effect of the setup on an existing node, or `None` outside a rollout.
    pub(super) fn impact(&self) -> Option<NodeImpact> {
        self.survey.as_ref()?.impact
    }

    pub(super) fn is_started(&self) -> bool {
        self.stage >= HostStage::Prepare
    }

    pub(super) fn is_released(&self) -> bool {
        self.stage == HostStage::All
    }

    /// Returns true if the host is selected and has not finished.
    pub(super) fn is_pending(&self) -> bool {
        self.listed.selected && self.outcome.is_none()
    }

    /// Returns true if the host is a selected server that has not finished.
    pub(super) fn is_pending_server(&self) -> bool {
        self.is_pending() && self.is_server()
    }

    pub(super) fn is_selected_agent(&self) -> bool {
        self.listed.selected && !self.is_server()
    }

    /// Returns true if the host has refused this binary, because the host has a newer smartup.
    pub(super) fn has_newer_version(&self) -> bool {
        let Some(HostOutcome::Failed { error, .. }) = &self.outcome else {
            return false;
        };
        error.is(ErrorReason::NewerVersion)
    }

    /// Returns true if the host's failure shows that cluster.yaml or the binary is wrong.
    pub(super) fn is_invalid(&self) -> bool {
        let Some(HostOutcome::Failed { error, .. }) = &self.outcome else {
            return false;
        };
        error.kind == ErrorKind::Invalid
            || error.is(ErrorReason::OtherCluster)
            || error.is(ErrorReason::ImmutableSetting)
            || error.is(ErrorReason::NewerVersion)
    }

    pub(super) fn node_name(&self) -> Option<&NodeName> {
        self.state.as_ref()?.name.as_ref()
    }

    pub(super) fn holds_vip(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.holds_vip)
    }

    /// Returns the API address of a member, if cluster.yaml specifies another address.
    pub(super) fn moves_from(&self) -> Option<&ApiAddress> {
        self.cluster_ca()?;
        self.state.as_ref()?.moves_from.as_ref()
    }

    pub(super) fn moves(&self) -> bool {
        self.moves_from().is_some()
    }

    /// Returns true if the host is a member whose API certificate lacks the API address.
    pub(super) fn lacks_vip_san(&self) -> bool {
        let member = self.state.as_ref().and_then(|state| state.member.as_ref());
        self.listed.runs_api() && member.is_some_and(|m| m.ca.is_some() && m.lacks_vip_san)
    }

    pub(super) fn has_host_name(&self, name: &str) -> bool {
        self.node_name().is_some_and(|own| own.as_str() == name)
    }

    /// Returns true if this server's VRRP advertisements are known to reach `address`.
    pub(super) fn sends_vrrp_to(&self, address: IpAddr) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        let vrrp = state.member.as_ref().and_then(|m| m.vrrp.as_ref());
        // A new server gets the full peer list from cluster.yaml.
        vrrp.is_none_or(|vrrp| vrrp.advertises_to(address))
    }

    /// Returns true if this run configures the server with all VRRP peers from cluster.yaml,
    /// because the server is selected and has neither failed nor been skipped.
    pub(super) fn will_learn_peers(&self) -> bool {
        self.listed.selected && !self.has_failed()
    }

    /// Returns true if this run cannot change the server's etcd timing.
    pub(super) fn keeps_etcd_timing(&self) -> bool {
        self.state.is_none() || (self.cluster_ca().is_some() && !self.is_pending())
    }
}

/// The state of the request for the etcd timing that a server can sustain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimingReport {
    NotRequested,
    Requested,
    Known(EtcdTiming),
}

/// The stage of the setup that the orchestrator has ordered a host to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostStage {
    /// The initial setup stage, in which the host has received only its job, and no placement in
    /// the cluster.
    Job,
    /// The host has received its placement in the cluster, and compares its state with the desired
    /// state.
    Place,
    /// The host runs the preparation steps and then waits for a join token.
    Prepare,
    /// The final setup stage, in which the host may run all remaining steps.
    All,
}
