//! Groups of settings in the `UpdateManager` spec that control how a node is updated.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::recovery::{HostLimits, Rollbacks, TrialBootPolicy};
use crate::values::string_enum::choice;
use crate::{
    AlertLabel, AlertPattern, HookKey, HostCommand, HostPath, LabelValue, NamePattern,
    NotifyTemplate, PodSelector, ServiceName, UpdateStage, WebUrl, WindowDuration,
};

choice! {
    /// Whether updates require approval before installation.
    Approval, "approval mode",
    "Whether updates require approval." {
        /// All due updates are installed.
        #[default]
        Automatic = "automatic",
        /// Only approved updates are installed.
        Manual = "manual",
    }
}

choice! {
    /// Policy that determines when a host is rebooted.
    Reboots, "reboot policy",
    "When a host is rebooted." {
        /// The host is never rebooted, even if a reboot is required.
        Never = "never",
        /// The host is rebooted if the host reports that a reboot is required. An unknown
        /// requirement does not trigger a reboot.
        #[default]
        WhenNeeded = "when-needed",
        /// The host is rebooted after every update that installs packages, and whenever the host
        /// reports that a reboot is required.
        Always = "always",
    }
}

/// Days to wait after an update is published, per stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct StageDelays {
    /// Delay for nodes in the `fast` stage, in days. Defaults to 0.
    #[schemars(range(max = 3650))]
    pub fast: u16,
    /// Delay for nodes in the `slow` stage, in days. Defaults to 14.
    #[schemars(range(max = 3650))]
    pub slow: u16,
    /// Delay for nodes in the `stable` stage, in days. Defaults to 42.
    #[schemars(range(max = 3650))]
    pub stable: u16,
}

impl Default for StageDelays {
    /// Returns the default stage delays: 0 days for `fast`, 14 days for `slow` and 42 days for
    /// `stable` (Virtuozzo's manual, section 7.4).
    fn default() -> Self {
        Self {
            fast: 0,
            slow: 14,
            stable: 42,
        }
    }
}

/// Days to wait after a security update is published, per stage. The effective delay never exceeds
/// the stage delay. A stage delay of 3650 days also disables security updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SecurityDelays {
    /// Delay of security updates for nodes in the `fast` stage, in days. Defaults to 0.
    #[schemars(range(max = 3650))]
    pub fast: u16,
    /// Delay of security updates for nodes in the `slow` stage, in days. Defaults to 1.
    #[schemars(range(max = 3650))]
    pub slow: u16,
    /// Delay of security updates for nodes in the `stable` stage, in days. Defaults to 1.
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
    /// Returns the effective delays of security updates, given the regular `stage_delays`.
    pub fn within(&self, stage_delays: &StageDelays) -> StageDelays {
        StageDelays {
            fast: security_delay(self.fast, stage_delays.fast),
            slow: security_delay(self.slow, stage_delays.slow),
            stable: security_delay(self.stable, stage_delays.stable),
        }
    }
}

/// Returns the effective delay of a security update in days. The shorter delay applies, unless the
/// stage delay disables all updates.
fn security_delay(security: u16, delay: u16) -> u16 {
    if delay == NEVER {
        NEVER
    } else {
        security.min(delay)
    }
}

/// Maximum stage delay in days. This value disables all updates for the stage, including security
/// updates.
const NEVER: u16 = 3650;

impl StageDelays {
    /// Returns how long after its publication an update becomes due for the nodes in `stage`.
    pub fn delay_of(&self, stage: UpdateStage) -> SignedDuration {
        let days = match stage {
            UpdateStage::Fast => self.fast,
            UpdateStage::Slow => self.slow,
            UpdateStage::Stable => self.stable,
        };
        SignedDuration::from_hours(24 * i64::from(days))
    }
}

choice! {
    /// Component that installs the OS updates of a host.
    Installer, "installer",
    "Component that installs OS updates." {
        /// The update agent installs updates and disables the host's own automatic updates.
        #[default]
        Smartup = "smartup",
        /// The host's own updater, such as unattended-upgrades or dnf-automatic, installs updates.
        /// smartup only coordinates the reboots.
        Host = "host",
    }
}

choice! {
    /// Policy for restarting services that still use files that an update has replaced.
    ServiceRestarts, "service restart policy",
    "Whether the update agent restarts outdated services." {
        /// The update agent restarts the services that are safe to restart without a drain.
        #[default]
        Automatic = "automatic",
        /// The update agent restarts no service.
        Never = "never",
    }
}

/// Selection of the package updates to install. By default, each host keeps the policy of the
/// unattended-upgrades or dnf-automatic that was enabled on the host. A host without such a policy
/// installs all updates.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PackageSelection {
    /// If true, only security fixes and their dependencies are installed. If false, all updates
    /// from the selected repositories are installed. If unset, the host's policy applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security_only: Option<bool>,
    /// Repositories from which updates are installed. Use the origin, label, suite or codename for
    /// apt, e.g. `Debian`, and the repository ID for dnf and zypper, e.g. `baseos`. A `*` matches
    /// any text, including spaces. If empty, the host's policy applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub repositories: Vec<NamePattern>,
    /// If true, the configuration of unattended-upgrades and dnf-automatic is ignored, including
    /// their excluded packages. Holds, pins and locks of the package manager still apply. Defaults
    /// to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_host_policy: bool,
}

impl PackageSelection {
    /// Returns true if no field overrides the host's policy.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

choice! {
    /// Check that a host can boot without a person at its console.
    BootCheck, "boot check", "Check that a host can boot." {
        /// The required devices in `/etc/fstab` exist, and the boot mounts the data of Kubernetes.
        #[default]
        Fstab = "fstab",
        /// No required volume in `/etc/crypttab` needs a passphrase.
        Crypttab = "crypttab",
        /// The new kernel has the modules that Kubernetes uses with the running kernel.
        Modules = "modules",
        /// The new kernel has the DKMS modules of the running kernel.
        Dkms = "dkms",
        /// The disks that the `grub-pc` package installs GRUB to exist.
        GrubDevice = "grubDevice",
        /// `/boot` and the EFI system partition have enough free space.
        Space = "space",
        /// The boot starts the units of the kubelet and of its container runtime.
        Kubelet = "kubelet",
        /// The boot activates no swap, unless the kubelet tolerates swap.
        Swap = "swap",
        /// No certificate of the kubelet or of the control plane has expired, unless a restart
        /// renews that certificate.
        Certificates = "certificates",
    }
}

/// Settings for the update agent on each host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HostRules {
    /// Component that installs OS updates. With `smartup`, the update agent installs them and
    /// disables the host's own automatic updates. With `host`, a tool such as unattended-upgrades
    /// or dnf-automatic installs them, and smartup coordinates the reboots. Defaults to `smartup`.
    pub installer: Installer,
    /// Selection of the package updates to install. Each field that is set overrides the same part
    /// of the host's policy, which comes from unattended-upgrades or dnf-automatic.
    #[serde(default, skip_serializing_if = "PackageSelection::is_default")]
    pub packages: PackageSelection,
    /// Name of an executable in `/etc/smartup/commands` that reboots the host. If unset, the update
    /// agent requests the reboot from systemd-logind.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub reboot_command: Option<HostCommand>,
    /// Absolute path of a file on the host, e.g. `/run/reboot-required`. If the file exists, the
    /// host requires a reboot. This check is in addition to the check of the package manager.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostPath")]
    pub sentinel_file: Option<HostPath>,
    /// Name of an executable in `/etc/smartup/commands` that checks whether the host requires a
    /// reboot. Exit code 0 means yes, 1 means no, and any other code means unknown. Takes
    /// precedence over `sentinelFile`. The package manager's own check for a required reboot still
    /// applies, so exit code 1 does not cancel a reboot that the package manager requires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub sentinel_command: Option<HostCommand>,
    /// Name of an executable in `/etc/smartup/commands` that must exit with 0 after an update
    /// before the node is uncordoned. The command is retried until it succeeds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub health_check_command: Option<HostCommand>,
    /// Name of an executable in `/etc/smartup/commands` that must exit with 0 before the node is
    /// drained. The command is retried until `timeouts.preDrain` expires, and then the update is
    /// aborted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub pre_drain_command: Option<HostCommand>,
    /// Name of an executable in `/etc/smartup/commands` that runs at the end of every update,
    /// including an aborted update. The command is retried for up to 5 minutes until it exits with
    /// 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub post_update_command: Option<HostCommand>,
    /// Additional systemd services, e.g. `postgresql.service`, that must be running after an update
    /// if they were running before it. The services for Kubernetes, the container runtime, the API
    /// address, the node daemon, SSH, the firewall and time synchronization are always checked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub critical_services: Vec<ServiceName>,
    /// Policy for services that still use binaries or libraries that an update has replaced. With
    /// `automatic`, the update agent restarts these services. With `never`, the update agent only
    /// reports them. Outdated network and storage services require a reboot with either value. This
    /// field does not affect restarts by package scripts. Defaults to `automatic`.
    pub service_restarts: ServiceRestarts,
    /// systemd services that the update agent never restarts and that never cause a reboot, e.g.
    /// `postgresql@*`. A `*` matches any text. The suffix `.service` is optional.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub excluded_services: Vec<NamePattern>,
    /// Boot checks whose findings block neither an installation nor a reboot. By default, all
    /// checks apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 9))]
    pub skip_boot_checks: Vec<BootCheck>,
    /// Policy for booting a new kernel once, so that the host returns to its previous kernel unless
    /// the node passes its checks. `auto` uses a trial with the boot loader setups that smartup is
    /// tested with. `always` uses a trial if the boot loader has a safe one-time boot. `never`
    /// disables trials. Defaults to `auto`.
    pub trial_boot: TrialBootPolicy,
    /// Policy for an update that leaves its node unhealthy or without the Kubernetes API. With
    /// `automatic`, the previous packages are restored once. With `manual`, the node stays `Broken`
    /// until you repair it or run `smartup updates rollback NODE`. Defaults to `automatic`.
    pub rollback: Rollbacks,
}

impl HostRules {
    /// Returns true if all host settings have their default values.
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Settings for draining a node. The fields correspond to options of `kubectl drain` and kured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields mirror flags of kubectl and kured"
)]
pub struct DrainSettings {
    /// Termination grace period for evicted pods, in seconds. If unset, the grace period of each
    /// pod applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<u32>,
    /// If true, pods with `emptyDir` volumes are evicted, and the data in those volumes is lost. If
    /// false, such pods block the drain. Defaults to true.
    pub delete_empty_dir_data: bool,
    /// If true, pods without a controller are evicted and are not recreated. If false, such pods
    /// block the drain. Defaults to false.
    pub force: bool,
    /// If true, pods are deleted instead of evicted, which bypasses `PodDisruptionBudgets`. After
    /// you change this field, run `smartup enable-updates` to update the permissions of the
    /// controller. Defaults to false.
    pub disable_eviction: bool,
    /// The drain does not wait for pods that have been terminating for more than this number of
    /// seconds. If unset or 0, the drain waits for all pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skip_wait_for_delete_timeout_seconds: Option<u32>,
    /// Label selector for the pods to evict, e.g. `app=web`. If unset, all pods are evicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PodSelector")]
    pub pod_selector: Option<PodSelector>,
    /// Time to wait between cordoning the node and evicting the first pod, e.g. `2m`. Use this
    /// delay to let load balancers deregister the node. Defaults to no delay.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub drain_delay: Option<WindowDuration>,
    /// Time to wait between the end of the drain and the installation or reboot, e.g. `2m`. Use
    /// this delay to let volumes detach. Defaults to no delay.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub reboot_delay: Option<WindowDuration>,
    /// If true, a node that is not drained within `timeouts.drain` is updated and rebooted with its
    /// remaining pods, regardless of `PodDisruptionBudgets`. If false, the update is aborted.
    /// Defaults to false.
    pub force_reboot: bool,
    /// If true, nodes that are queued for a drain get the `PreferNoSchedule` taint
    /// `maintenance.virtuozzo.io/update-pending` during a rollout, so that evicted pods avoid those
    /// nodes. After a pod has failed on an updated node, the taint steers that pod regardless of this
    /// field. Defaults to true.
    pub prefer_no_schedule_taint: bool,
}

impl Default for DrainSettings {
    fn default() -> Self {
        Self {
            grace_period_seconds: None,
            delete_empty_dir_data: true,
            force: false,
            disable_eviction: false,
            skip_wait_for_delete_timeout_seconds: None,
            pod_selector: None,
            drain_delay: None,
            reboot_delay: None,
            force_reboot: false,
            prefer_no_schedule_taint: true,
        }
    }
}

/// Timeouts for the phases of an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PhaseTimeouts {
    /// Timeout for downloading the updates. Applies to the download before an update starts, and
    /// again to the `Downloading` phase. Defaults to `1h`.
    pub download: WindowDuration,
    /// Timeout for draining the node, excluding `drain.drainDelay` and `drain.rebootDelay`.
    /// Before its first eviction, a drain also waits this long for running Jobs.
    /// Defaults to `30m`.
    pub drain: WindowDuration,
    /// Timeout for moving a VIP that smartup manages to another server. The same timeout applies again to the
    /// pre-drain hooks, `host.preDrainCommand` and `hooks.preDrainJob`. Defaults to `5m`.
    pub pre_drain: WindowDuration,
    /// Maximum time that an installation may run without progress. An installation that exceeds
    /// this time counts as a crash. Defaults to `30m`.
    pub install: WindowDuration,
    /// Timeout for the host to shut down and to return from a reboot. Defaults to `40m`, because systemd forces a
    /// hanging reboot after 30 minutes. The exact text `0h20m`, which the API server has stored for earlier
    /// releases, also selects the default.
    pub reboot: WindowDuration,
    /// Timeout for the checks of an updated node before the uncordon. Defaults to `20m`.
    pub verify: WindowDuration,
    /// Timeout for the pods on a node to become ready after the uncordon, and time after which a
    /// workload that has not recovered from a drain is reported. Defaults to `10m`, like the
    /// progress deadline of a Deployment.
    pub workloads: WindowDuration,
    /// Initial backoff before a failed update is retried. The backoff doubles with each failure, up
    /// to 6 days. Values below `4h` are treated as `4h`. Defaults to `4h`. Does not apply to failed
    /// downloads, or to packages that `smartup updates unban` releases.
    pub retry: WindowDuration,
}

impl PhaseTimeouts {
    /// Timeout for the pre-update checks of pods, alerts and etcd quorum.
    pub const CHECK: SignedDuration = SignedDuration::from_mins(5);

    /// Returns the limits that a host enforces without the controller. The timer of a trial boot
    /// starts after the shutdown, so the reboot has timed out before that timer expires. The timer also leaves
    /// the boot as much time as the checks.
    pub fn host_limits(&self, only_server: bool) -> HostLimits {
        let seconds =
            |span: WindowDuration| u32::try_from(span.get().as_secs()).unwrap_or(u32::MAX);
        HostLimits {
            trial_boot_seconds: seconds(self.reboot).max(seconds(self.verify).saturating_mul(2)),
            guard_seconds: seconds(self.verify),
            only_server,
        }
    }
}

impl Default for PhaseTimeouts {
    fn default() -> Self {
        Self {
            download: WindowDuration::minutes::<60>(),
            drain: WindowDuration::minutes::<30>(),
            pre_drain: WindowDuration::minutes::<5>(),
            install: WindowDuration::minutes::<30>(),
            reboot: WindowDuration::minutes::<40>(),
            verify: WindowDuration::minutes::<20>(),
            workloads: WindowDuration::minutes::<10>(),
            retry: WindowDuration::minutes::<240>(),
        }
    }
}

/// Prometheus alerts that block updates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockingAlerts {
    /// URL of Prometheus, e.g. `http://prometheus.monitoring:9090`. Updates are also blocked while
    /// Prometheus is unreachable or returns a partial result. For authentication, put HTTP headers
    /// in the key `prometheus` of the Secret `smartup-monitoring`.
    pub prometheus_url: WebUrl,
    /// Regular expression for the names of alerts that block updates. If unset, all alerts block
    /// updates. Alerts whose names start with `Smartup` never block updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertPattern")]
    pub include: Option<AlertPattern>,
    /// Regular expression for the names of alerts to ignore, e.g. `^Watchdog$`. Takes precedence
    /// over `include`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertPattern")]
    pub exclude: Option<AlertPattern>,
}

impl BlockingAlerts {
    /// Returns true if a firing alert with this name blocks updates. smartup's own alerts never
    /// block updates, because these alerts fire when updates are missing.
    pub fn blocks(&self, alert: &str) -> bool {
        !alert.starts_with("Smartup")
            && self.include.as_ref().is_none_or(|p| p.is_match(alert))
            && !self.exclude.as_ref().is_some_and(|p| p.is_match(alert))
    }
}

/// Alertmanager silences for nodes that are updating. A silence starts before the drain, and ends
/// when the node is uncordoned or enters the `Broken` phase. A silence expires after 10 minutes
/// unless the controller renews it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AlertSilences {
    /// URL of Alertmanager, e.g. `http://alertmanager.monitoring:9093`. For authentication, put
    /// HTTP headers in the key `alertmanager` of the Secret `smartup-monitoring`.
    pub alertmanager_url: WebUrl,
    /// Alert labels that identify a node. An alert is silenced if any of these labels contains the
    /// name or address of the node, with or without a port. Defaults to `node` and `instance`.
    #[serde(default = "default_node_labels")]
    #[schemars(length(min = 1, max = 8))]
    pub node_labels: Vec<AlertLabel>,
    /// Alert labels that identify this cluster, e.g. `cluster: berlin`. Set this field if several
    /// clusters share one Alertmanager.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub cluster_labels: BTreeMap<AlertLabel, String>,
}

/// Returns the labels that identify a node in the kubelet and `node_exporter` alerts of
/// kube-prometheus.
fn default_node_labels() -> Vec<AlertLabel> {
    ["node", "instance"]
        .into_iter()
        .filter_map(|name| name.parse().ok())
        .collect()
}

/// Webhook notifications. The webhook URL is in the key `url` of the Secret `smartup-notify` in the
/// operator's namespace, because such URLs often contain a token.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NotifySettings {
    /// Template for the request body. The placeholders are `{{ cluster }}`, `{{ message }}` and
    /// `{{ event }}`, which is `summary`, `action`, `ban` or `test`. Defaults to a Slack-compatible
    /// JSON object with a `text` field.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotifyTemplate")]
    pub template: Option<NotifyTemplate>,
}

/// Labels and annotations to set on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeMetadata {
    /// Labels to set on the node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, LabelValue>")]
    pub labels: BTreeMap<HookKey, LabelValue>,
    /// Annotations to set on the node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub annotations: BTreeMap<HookKey, String>,
}

impl NodeMetadata {
    /// Returns true if there are no labels and no annotations to set on the node.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }
}
