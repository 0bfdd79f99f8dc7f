//! Externally visible names that smart updates use in the API, in manifests and on hosts.

/// API group of smart updates, derived from the labels in Virtuozzo's manual (sections 7.4.5 and
/// 7.4.6).
pub const GROUP: &str = "maintenance.virtuozzo.io";
/// API version that smartup's operator serves.
pub const VERSION: &str = "v1";
/// Namespace of all resources of smart updates (Virtuozzo's manual, section 7.4.1, step 4).
pub const NAMESPACE: &str = "vz-maintenance-operator";
/// Namespace of the probe pods. The operator's namespace allows privileged pods, so the controller
/// must not create pods there.
pub const PROBE_NAMESPACE: &str = "smartup-probes";
/// Name of the singleton `UpdateManager` (Virtuozzo's manual, section 7.4.3).
pub const INSTANCE: &str = "default";

/// Node label that sets the requested stage: `fast`, `slow`, `stable` or `auto` (Virtuozzo's
/// manual, section 7.4.5).
pub const POLICY_LABEL: &str = "maintenance.virtuozzo.io/auto-updates-policy";
/// Node label that suspends updates on the node, regardless of the label value. Virtuozzo's manual
/// uses an empty value (section 7.4.6).
pub const SUSPEND_LABEL: &str = "maintenance.virtuozzo.io/suspend";
/// Annotation of the `UpdateManager` that suspends the cluster. `abort` is the emergency stop, and
/// `until-20280104T080000Z` is a timed suspension. Any other value suspends the cluster without an end.
pub const SUSPEND_ANNOTATION: &str = SUSPEND_LABEL;
/// Annotation of the `UpdateManager` with banned packages and live patches, separated by spaces.
pub const BANS_ANNOTATION: &str = "maintenance.virtuozzo.io/bans";
/// Annotation of the `UpdateManager` that contains an RFC 3339 timestamp. When the value changes,
/// every node checks for updates immediately.
pub const CHECK_ANNOTATION: &str = "maintenance.virtuozzo.io/check-requested-at";
/// Annotation of the `UpdateManager` that requests specific fixes now. See
/// [`crate::api::FixRollouts`].
pub const FIX_ANNOTATION: &str = "maintenance.virtuozzo.io/fix";
/// Annotation of the `UpdateManager` that requests a lookup of specific fixes on the nodes. The value has
/// the format of [`FIX_ANNOTATION`], and has no effect on any update.
pub const LOOKUP_ANNOTATION: &str = "maintenance.virtuozzo.io/lookup";
/// Annotation of the `UpdateManager` that names the suspects and automatic bans that an administrator has released with
/// `smartup updates unban`.
pub const RELEASE_ANNOTATION: &str = "maintenance.virtuozzo.io/release";
/// Annotation of the `UpdateManager`. When the value changes, the controller sends a test
/// notification, and reports the result in `status.notificationTest`.
pub const TEST_NOTIFICATION_ANNOTATION: &str = "maintenance.virtuozzo.io/test-notification";

/// Node annotation that requests an immediate update, ahead of other nodes and regardless of
/// maintenance windows. The value is an RFC 3339 timestamp. The request is valid for one hour and
/// for a single attempt.
pub const RUN_ANNOTATION: &str = "maintenance.virtuozzo.io/run-requested-at";
/// Node annotation that requests a command or a reboot. The value is a [`crate::NodeRequest`] as
/// JSON.
pub const REQUEST_ANNOTATION: &str = "maintenance.virtuozzo.io/request";
/// Annotation on the `UpdateManager` with the name of the cluster, which the status and the
/// notifications show.
pub const CLUSTER_NAME_ANNOTATION: &str = "maintenance.virtuozzo.io/cluster-name";
/// `PreferNoSchedule` taint for nodes that are queued for a drain.
pub const PENDING_TAINT: &str = "maintenance.virtuozzo.io/update-pending";
/// Name prefix of the update slot Leases in the operator's namespace. The slot number follows the
/// prefix. Each node that is being updated holds such a Lease.
pub const LOCK_PREFIX: &str = "smartup-update-";

/// Name prefix of the Job that completes when the operator is ready. The operator version follows
/// the prefix (Virtuozzo's manual, section 7.4.1, step 4).
pub const JOB_PREFIX: &str = "vz-maintenance-deployment-job-v";
/// Path of a vendor's operator manifest. If the file exists, smartup applies the file instead of
/// the built-in manifest (Virtuozzo's manual, section 7.4.1, step 3).
pub const OPERATOR_MANIFEST: &str = "/usr/share/smart-updates/maintenance-operator.yaml";
/// Path of a vendor's `UpdateManager` manifest (Virtuozzo's manual, section 7.4.1, step 5).
pub const UPDATE_MANAGER_MANIFEST: &str = "/usr/share/smart-updates/update-manager.yaml";

/// Name of the controller's leader election Lease in the operator's namespace.
pub const CONTROLLER_LEASE: &str = "smartup-controller";
pub const AGENT_DAEMON_SET: &str = "smartup-agent";
/// The label selector for the pods of the update agents in [`NAMESPACE`].
pub const AGENT_SELECTOR: &str = "app.kubernetes.io/component=agent";
/// File in the update agent's state directory that names the operator version on this host, as a
/// JSON string. For smartup's own image, the version is the image tag.
pub const AGENT_VERSION_FILE: &str = "agent-version.json";
/// Port on which the operator's pods serve probes and metrics.
pub const METRICS_PORT: u16 = 8080;
/// Port on which the update agents respond to probe pods. A `NetworkPolicy` can open this port
/// without exposing the metrics.
pub const PROBE_PORT: u16 = 8082;
/// Port of the status page, on the loopback address of the controller pod that is the leader.
pub const STATUS_PAGE_PORT: u16 = 8081;

/// Field manager in `managedFields` for applying manifests and editing specs.
pub const FIELD_MANAGER: &str = "smartup";
/// Field manager of the controller, which writes status and `NodeUpdate` specs.
pub const CONTROLLER_MANAGER: &str = "smartup-controller";
/// Field manager of the update agents, which write the status of each `NodeUpdate`.
pub const AGENT_MANAGER: &str = "smartup-agent";
/// Value of smartup's cordon annotation on a node that is cordoned for an update.
pub const UPDATE_CORDON_REASON: &str = "update";
/// Name of the `ConfigMap` in which a cluster publishes its rollout status, under the key `status`.
pub const ROLLOUT_CONFIG_MAP: &str = "smartup-rollout-status";
/// Name of the Secret that contains a kubeconfig for each upstream cluster, keyed by cluster name.
pub const UPSTREAM_CLUSTERS: &str = "smartup-upstream-clusters";
/// Name of the Secret in the operator's namespace that contains the URL for notifications.
pub const NOTIFY_SECRET: &str = "smartup-notify";
pub const NOTIFY_URL_KEY: &str = "url";
/// Name of the Secret in the operator's namespace that contains the HTTP headers for Prometheus and
/// Alertmanager, under the keys `prometheus` and `alertmanager`.
pub const MONITORING_SECRET: &str = "smartup-monitoring";

/// The file on a host that supplies the facts which the update agent cannot discover.
pub const NODE_SETTINGS_FILE: &str = "/etc/smartup/node.yaml";
