//! Settings in the spec of the `UpdateManager` for how a node is updated: groups of fields, all
//! with defaults.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::string_enum::choice;
use crate::{
    AlertLabel, AlertPattern, HostCommand, HostPath, LabelValue, MarkName, NotifyTemplate,
    PodSelector, ServiceName, UpdateStage, WebUrl, WindowDuration,
};

choice! {
    /// Approval that updates need before they are installed.
    Approval, "approval",
    "automatic: all that is due is installed, manual: only what is approved." {
        /// All that is due is installed.
        #[default]
        Automatic = "automatic",
        /// Only what is approved is.
        Manual = "manual",
    }
}

choice! {
    /// Rule for when a node is rebooted.
    Reboots, "reboot",
    "never, when-needed: when the host says that it needs one, always: after each update that \
     installed packages." {
        /// Not even when it needs one.
        Never = "never",
        /// The host is rebooted when it says that it needs it; not when that is unknown.
        #[default]
        WhenNeeded = "when-needed",
        /// After each update that installed packages, and when the host says that it needs one.
        Always = "always",
    }
}

choice! {
    /// Event that somebody is notified of.
    Notice, "notice",
    "started, done: an update of a node; failed: one that did not come to a good end." {
        /// The update of a node has started.
        #[default]
        Started = "started",
        /// An update of a node is done.
        Done = "done",
        /// An update of a node did not come to a good end.
        Failed = "failed",
    }
}

/// Number of days after its publication when an update is due, for each stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct StageDelays {
    /// Days of 24 hours. Default: 0.
    #[schemars(range(max = 3650))]
    pub fast: u16,
    /// Days of 24 hours. Default: 14.
    #[schemars(range(max = 3650))]
    pub slow: u16,
    /// Days of 24 hours. Default: 42.
    #[schemars(range(max = 3650))]
    pub stable: u16,
}

impl Default for StageDelays {
    /// At once, two weeks and six weeks (7.4).
    fn default() -> Self {
        Self {
            fast: 0,
            slow: 14,
            stable: 42,
        }
    }
}

/// Number of days after its publication when a security fix is due, for each stage. Never later
/// than any other update, by [`StageDelays`]; and never at all where those are at their maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SecurityDelays {
    /// Days of 24 hours. Default: 0.
    #[schemars(range(max = 3650))]
    pub fast: u16,
    /// Days of 24 hours. Default: 1.
    #[schemars(range(max = 3650))]
    pub slow: u16,
    /// Days of 24 hours. Default: 1.
    #[schemars(range(max = 3650))]
    pub stable: u16,
}

impl Default for SecurityDelays {
    fn default() -> Self {
        Self {
            fast: 0,
            slow: 1,
            stable: 1,
        }
    }
}

impl SecurityDelays {
    /// Delays of security fixes where these are the delays of all updates.
    pub fn within(&self, all: &StageDelays) -> StageDelays {
        StageDelays {
            fast: security_delay(self.fast, all.fast),
            slow: security_delay(self.slow, all.slow),
            stable: security_delay(self.stable, all.stable),
        }
    }
}

/// Delay of a security fix: the shorter of the two, unless the stage installs nothing.
fn security_delay(security: u16, delay: u16) -> u16 {
    if delay == NEVER {
        NEVER
    } else {
        security.min(delay)
    }
}

/// The longest delay in days: nothing is installed.
const NEVER: u16 = 3650;

impl StageDelays {
    /// Time after its publication when an update is due.
    pub fn delay_of(&self, stage: UpdateStage) -> SignedDuration {
        let days = match stage {
            UpdateStage::Fast => self.fast,
            UpdateStage::Slow => self.slow,
            UpdateStage::Stable => self.stable,
        };
        SignedDuration::from_hours(24 * i64::from(days))
    }
}

/// Rules for bans after crashes: what hosts crashed with is held back on them, and banned for all
/// once enough nodes had the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CrashBans {
    /// Number of nodes that have to crash with an update before it is banned for all. 1: the first
    /// crash bans it. Default: 2.
    #[schemars(range(min = 1, max = 100))]
    pub nodes: u32,
    /// Number of days after which such a ban ends by itself; 0: never. Default: 90.
    #[schemars(range(max = 3650))]
    pub days: u16,
}

impl Default for CrashBans {
    fn default() -> Self {
        Self { nodes: 2, days: 90 }
    }
}

impl CrashBans {
    /// At once and for good, as the reference has it (7.4).
    pub const REFERENCE: Self = Self { nodes: 1, days: 0 };
}

choice! {
    /// Installer of a host's updates.
    Installer, "installer",
    "smartup: the host's own automatic updates are held back; host: they go on, and smartup only \
     reboots." {
        /// smartup's agent; the host's own automatic updates are held back.
        #[default]
        Smartup = "smartup",
        /// The host's own updater, as unattended-upgrades or dnf-automatic; smartup only reboots.
        Host = "host",
    }
}

/// Rules for what agents do on their hosts; given to each of them as they are here.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HostRules {
    /// Installer of the updates: smartup, or host for its own updater; then smartup only reboots.
    /// Default: smartup.
    pub installer: Installer,
    /// Command that reboots the host, by the name of its file in /etc/smartup/commands there.
    /// Default: systemctl reboot.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub reboot_command: Option<HostCommand>,
    /// A file whose presence says that the host needs a reboot, beside what its package manager
    /// says: other tools may make it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostPath")]
    pub sentinel_file: Option<HostPath>,
    /// Command, as rebootCommand, that says whether the host needs a reboot, in the place of
    /// sentinelFile: exit code 0 yes, 1 no, all else unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub sentinel_command: Option<HostCommand>,
    /// Command, as rebootCommand, that has to end well after an update before the node takes pods
    /// again; it is repeated until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub gate_command: Option<HostCommand>,
    /// Command, as rebootCommand, that has to end well before pods are taken off the node; it is
    /// repeated until then, for timeouts.handOver.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub drain_command: Option<HostCommand>,
    /// Command, as rebootCommand, that runs when the node takes pods again, or was never drained;
    /// it is repeated until it ends well, for 5 minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub release_command: Option<HostCommand>,
    /// Services that have to run after an update if they ran before it, beside those of k3s,
    /// containers, the floating address, SSH, the firewall and the clock.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub critical_services: Vec<ServiceName>,
}

impl HostRules {
    /// True if there is no rule.
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Rules for taking pods off a node. The first seven have the names and meanings of kubectl
/// drain's options, the others those of kured's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are kubectl's and kured's"
)]
pub struct DrainSettings {
    /// Seconds that pods have to end; absent: what each pod says itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<u32>,
    /// false: pods with data in an emptyDir block the node. Default: true.
    pub delete_empty_dir_data: bool,
    /// false: pods of `DaemonSets` block the node. Default: true; they stay where they are.
    pub ignore_daemon_sets: bool,
    /// true: pods without a controller go too, and nothing makes them anew. Default: false, they
    /// block the node.
    pub force: bool,
    /// true: pods are deleted, past their disruption budgets. Default: false.
    pub disable_eviction: bool,
    /// Pods that have been ending for more than so many seconds are not waited for. Absent: all
    /// are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skip_wait_for_delete_timeout_seconds: Option<u32>,
    /// Only these pods are taken off. Absent: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PodSelector")]
    pub pod_selector: Option<PodSelector>,
    /// Time from the cordon to the first eviction, in which load balancers turn to other nodes.
    /// Absent: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub drain_delay: Option<WindowDuration>,
    /// Time from the end of the last pod to whatever is done to the host, in which its volumes are
    /// detached. Absent: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub reboot_delay: Option<WindowDuration>,
    /// true: a node whose pods have not left by timeouts.drain is updated and rebooted with them,
    /// whatever their disruption budgets say. Default: false, it is given back.
    pub force_reboot: bool,
    /// true: nodes that wait for their turn to be drained have a taint, for which pods that have
    /// left other nodes avoid them. Default: false.
    pub prefer_no_schedule_taint: bool,
}

impl Default for DrainSettings {
    fn default() -> Self {
        Self {
            grace_period_seconds: None,
            delete_empty_dir_data: true,
            ignore_daemon_sets: true,
            force: false,
            disable_eviction: false,
            skip_wait_for_delete_timeout_seconds: None,
            pod_selector: None,
            drain_delay: None,
            reboot_delay: None,
            force_reboot: false,
            prefer_no_schedule_taint: false,
        }
    }
}

/// Longest time that a node may stay in each of its phases: hours and minutes, as in 1h30m.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PhaseTimeouts {
    /// To find out whether pods, budgets and alerts let it start. Default: 0h05m.
    pub check: WindowDuration,
    /// To download what is installed. Default: 1h00m.
    pub download: WindowDuration,
    /// To take the pods off the node. Default: 0h30m.
    pub drain: WindowDuration,
    /// To move the floating address to another server. Default: 0h05m.
    pub hand_over: WindowDuration,
    /// To install without any sign of progress; one that hangs for longer counts as a crash.
    /// Default: 0h30m.
    pub install: WindowDuration,
    /// To come back from a reboot. Default: 0h20m.
    pub reboot: WindowDuration,
    /// To be as well as before. Default: 0h20m.
    pub verify: WindowDuration,
    /// Before a failed update is tried again for the first time; doubled each time, up to a week.
    /// At least 4h. Default: 4h00m.
    pub retry: WindowDuration,
}

impl Default for PhaseTimeouts {
    fn default() -> Self {
        Self {
            check: WindowDuration::minutes::<5>(),
            download: WindowDuration::minutes::<60>(),
            drain: WindowDuration::minutes::<30>(),
            hand_over: WindowDuration::minutes::<5>(),
            install: WindowDuration::minutes::<30>(),
            reboot: WindowDuration::minutes::<20>(),
            verify: WindowDuration::minutes::<20>(),
            retry: WindowDuration::minutes::<240>(),
        }
    }
}

/// Alerts of Prometheus that keep updates from starting, and a node from taking pods again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockingAlerts {
    /// URL of Prometheus, as in `http://prometheus.monitoring:9090`. One that cannot be asked
    /// blocks.
    pub prometheus_url: WebUrl,
    /// Only alerts block whose names this regular expression is found in. Absent: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertPattern")]
    pub matching: Option<AlertPattern>,
    /// But not those whose names this one is found in, as in ^Watchdog$. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertPattern")]
    pub ignoring: Option<AlertPattern>,
}

impl BlockingAlerts {
    /// True if a firing alert of this name blocks. Those of smartup's own rules never do: they fire
    /// because updates are missing.
    pub fn blocks(&self, alert: &str) -> bool {
        !alert.starts_with("Smartup")
            && self.matching.as_ref().is_none_or(|p| p.is_in(alert))
            && !self.ignoring.as_ref().is_some_and(|p| p.is_in(alert))
    }
}

/// Silences in Alertmanager: nobody is notified of alerts about a node while it is being updated.
/// They begin before its pods leave, end when it takes pods again or people have to look at it, and
/// run out by themselves after 10 minutes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AlertSilences {
    /// URL of Alertmanager, as in `http://alertmanager.monitoring:9093`.
    pub alertmanager_url: WebUrl,
    /// Labels of which each alone may say which node an alert is about: by its name or its address,
    /// with a port or without. Default: node and instance.
    #[serde(default = "naming_labels")]
    #[schemars(length(min = 1, max = 8))]
    pub node_labels: Vec<AlertLabel>,
    /// Labels that all alerts of this cluster have, for an Alertmanager that several clusters
    /// share: {cluster: berlin}. None: the node's name is enough.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub cluster_labels: BTreeMap<AlertLabel, String>,
}

/// Those that the kubelet's and `node_exporter`'s alerts have in kube-prometheus.
fn naming_labels() -> Vec<AlertLabel> {
    ["node", "instance"]
        .into_iter()
        .filter_map(|name| name.parse().ok())
        .collect()
}

/// Notifications through a webhook. The address of the webhook is in the Secret smartup-notify, key
/// url, in the operator's namespace: such addresses often hold a token.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NotifySettings {
    /// The body of the request, with {{ node }}, {{ event }}, {{ message }} and {{ transaction }}.
    /// Absent: JSON with a text, as Slack takes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotifyTemplate")]
    pub template: Option<NotifyTemplate>,
    /// Events that are notified. None: all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 3))]
    pub events: Vec<Notice>,
}

impl NotifySettings {
    /// True if this event is notified.
    pub fn wants(&self, notice: Notice) -> bool {
        self.events.is_empty() || self.events.contains(&notice)
    }
}

/// Labels and annotations that are put on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeMarks {
    /// Labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, LabelValue>")]
    pub labels: BTreeMap<MarkName, LabelValue>,
    /// Annotations.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub annotations: BTreeMap<MarkName, String>,
}

impl NodeMarks {
    /// True if there are none.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }
}
