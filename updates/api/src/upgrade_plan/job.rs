//! Builds the Jobs that run an upgrade Plan on a node.

use std::collections::BTreeMap;

use config::json::metadata_of;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{
    Affinity, Capabilities, Container, DownwardAPIVolumeFile, DownwardAPIVolumeSource, EnvVar,
    EnvVarSource, HostPathVolumeSource, NodeAffinity, NodeSelector, NodeSelectorRequirement,
    NodeSelectorTerm, ObjectFieldSelector, PodSpec, PodTemplateSpec, SecretVolumeSource,
    SecurityContext, Toleration, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{GROUP, ObservedPlan, PlanContainer, PlanRun, PlanSecret, PlanVolume, node_label};

/// The default `activeDeadlineSeconds` of an upgrade Plan's Jobs, from system-upgrade-controller's
/// manifest.
const DEFAULT_DEADLINE_SECONDS: i64 = 900;
/// The `ttlSecondsAfterFinished` of an upgrade Plan's Jobs, from system-upgrade-controller's
/// manifest.
const TTL_SECONDS_AFTER_FINISHED: i32 = 900;
/// The `backoffLimit` of an upgrade Plan's Jobs, from system-upgrade-controller's manifest. The
/// limit is high because a Job that reboots the host loses its pod.
const BACKOFF_LIMIT: i32 = 99;
/// The directory in an upgrade Plan's container under which Secrets without an absolute mount path
/// are mounted.
const SECRETS_DIRECTORY: &str = "/run/system-upgrade/secrets";

/// The choice of which container of an upgrade Plan a Job runs: `prepare` or `upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlanStage {
    /// The `prepare` container, which runs before the node is cordoned, drained or upgraded.
    Prepare,
    Upgrade,
}

impl PlanStage {
    /// Returns the name of the upgrade Plan's container, `prepare` or `upgrade`, which is also the
    /// field name in the Plan's spec.
    pub fn name(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Upgrade => "upgrade",
        }
    }
}

/// Returns the Job that runs one of a Plan's containers on `node`, or `None` if the Plan no longer
/// has that container.
pub fn plan_job(
    plan: &ObservedPlan,
    run: &PlanRun,
    stage: PlanStage,
    node: &str,
    name: &str,
) -> Option<Job> {
    let spec = plan.spec.as_ref().ok()?;
    let container = match stage {
        PlanStage::Prepare => spec.prepare.as_ref()?,
        PlanStage::Upgrade => &spec.upgrade,
    };

    let plan_metadata: ObjectMeta = metadata_of(&plan.object);
    let mut labels = inherited_metadata(plan_metadata.labels);
    labels.extend(
        [
            ("controller", "smartup"),
            ("exclusive", if spec.exclusive { "true" } else { "false" }),
            ("node", node),
            ("plan", &plan.name),
            ("version", &run.version),
        ]
        .map(|(name, value)| (format!("{GROUP}/{name}"), value.to_owned())),
    );
    labels.insert(node_label(&plan.name), run.hash.clone());
    let metadata = ObjectMeta {
        labels: Some(labels),
        annotations: Some(inherited_metadata(plan_metadata.annotations)),
        ..ObjectMeta::default()
    };

    let unschedulable = Toleration {
        key: Some("node.kubernetes.io/unschedulable".into()),
        operator: Some("Exists".into()),
        effect: Some("NoSchedule".into()),
        ..Toleration::default()
    };
    let pod = PodSpec {
        host_ipc: Some(true),
        host_pid: Some(true),
        host_network: Some(true),
        dns_policy: Some("ClusterFirstWithHostNet".into()),
        restart_policy: Some("Never".into()),
        affinity: Some(node_name_affinity(node)),
        tolerations: Some([vec![unschedulable], spec.tolerations.clone()].concat()),
        service_account_name: non_empty(&spec.service_account_name),
        priority_class_name: non_empty(&spec.priority_class_name),
        image_pull_secrets: Some(spec.image_pull_secrets.clone()),
        volumes: Some(volumes(&spec.secrets, &container.volumes)),
        containers: vec![job_container(container, run, stage, &spec.secrets)],
        ..PodSpec::default()
    };

    Some(Job {
        metadata: ObjectMeta {
            name: Some(name.into()),
            namespace: Some(run.namespace.clone()),
            ..metadata.clone()
        },
        spec: Some(JobSpec {
            backoff_limit: Some(BACKOFF_LIMIT),
            ttl_seconds_after_finished: Some(TTL_SECONDS_AFTER_FINISHED),
            active_deadline_seconds: match spec.job_active_deadline_secs {
                Some(0) => None,
                Some(seconds) if seconds > 0 => Some(seconds),
                _ => Some(DEFAULT_DEADLINE_SECONDS),
            },
            template: PodTemplateSpec {
                metadata: Some(metadata),
                spec: Some(pod),
            },
            ..JobSpec::default()
        }),
        status: None,
    })
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Returns the labels or annotations that Jobs inherit from the Plan. Omits keys that contain
/// `cattle.io/` or `kubectl.kubernetes.io/`, which belong to tools.
fn inherited_metadata(all: Option<BTreeMap<String, String>>) -> BTreeMap<String, String> {
    all.into_iter()
        .flatten()
        .filter(|(name, _)| {
            !name.contains("cattle.io/") && !name.contains("kubectl.kubernetes.io/")
        })
        .collect()
}

/// Returns a node affinity that pins a pod to a node by name. A label is not safe for this purpose,
/// because any kubelet can give its own node the hostname label of another node.
fn node_name_affinity(node: &str) -> Affinity {
    let has_name = NodeSelectorRequirement {
        key: "metadata.name".into(),
        operator: "In".into(),
        values: Some(vec![node.to_owned()]),
    };
    let terms = NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_expressions: None,
            match_fields: Some(vec![has_name]),
        }],
    };
    Affinity {
        node_affinity: Some(NodeAffinity {
            required_during_scheduling_ignored_during_execution: Some(terms),
            ..NodeAffinity::default()
        }),
        ..Affinity::default()
    }
}

fn job_container(
    container: &PlanContainer,
    run: &PlanRun,
    stage: PlanStage,
    secrets: &[PlanSecret],
) -> Container {
    let mut mounts = vec![
        volume_mount("host-root", "/host", false),
        volume_mount("pod-info", "/run/system-upgrade/pod", true),
    ];
    for (number, secret) in secrets.iter().enumerate() {
        let name = secret_volume_name(number);
        mounts.push(volume_mount(&name, &secret_path(secret), true));
    }
    mounts.extend(
        container
            .volumes
            .iter()
            .map(|volume| volume_mount(&volume.name, &volume.destination, false)),
    );

    let privileged_context = SecurityContext {
        privileged: Some(true),
        capabilities: Some(Capabilities {
            add: Some(vec!["CAP_SYS_BOOT".into()]),
            drop: None,
        }),
        ..SecurityContext::default()
    };
    let security_context = container.security_context.clone();

    Container {
        name: stage.name().into(),
        image: Some(with_tag(&container.image, &run.version)),
        image_pull_policy: Some("IfNotPresent".into()),
        command: Some(container.command.clone()),
        args: Some(container.args.clone()),
        env: Some([variables(run), container.envs.clone()].concat()),
        env_from: Some(container.env_from.clone()),
        volume_mounts: Some(mounts),
        security_context: match stage {
            PlanStage::Prepare => security_context,
            PlanStage::Upgrade => security_context.or(Some(privileged_context)),
        },
        ..Container::default()
    }
}

fn volume_mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.into(),
        mount_path: path.into(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    }
}

fn secret_path(secret: &PlanSecret) -> String {
    match secret.path.as_str() {
        "" => format!("{SECRETS_DIRECTORY}/{}", secret.name),
        path if path.starts_with('/') => path.to_owned(),
        path => format!("{SECRETS_DIRECTORY}/{path}"),
    }
}

/// Returns the volume name for the Secret at the given index. The name of a Secret is not always a
/// valid volume name.
fn secret_volume_name(number: usize) -> String {
    format!("secret-{number}")
}

fn volumes(secrets: &[PlanSecret], directories: &[PlanVolume]) -> Vec<Volume> {
    let info = Volume {
        name: "pod-info".into(),
        downward_api: Some(DownwardAPIVolumeSource {
            items: Some(vec![metadata_file("labels"), metadata_file("annotations")]),
            ..DownwardAPIVolumeSource::default()
        }),
        ..Volume::default()
    };
    [host_volume("host-root", "/", Some("Directory")), info]
        .into_iter()
        .chain(
            secrets
                .iter()
                .enumerate()
                .map(|(n, secret)| secret_volume(n, secret)),
        )
        .chain(
            directories
                .iter()
                .map(|v| host_volume(&v.name, &v.source, None)),
        )
        .collect()
}

fn host_volume(name: &str, path: &str, kind: Option<&str>) -> Volume {
    Volume {
        name: name.into(),
        host_path: Some(HostPathVolumeSource {
            path: path.into(),
            type_: kind.map(str::to_owned),
        }),
        ..Volume::default()
    }
}

fn secret_volume(number: usize, secret: &PlanSecret) -> Volume {
    Volume {
        name: secret_volume_name(number),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret.name.clone()),
            default_mode: secret.default_mode,
            optional: Some(secret.ignore_updates),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Returns a downward API file that exposes a field of the pod's metadata.
fn metadata_file(name: &str) -> DownwardAPIVolumeFile {
    DownwardAPIVolumeFile {
        path: name.into(),
        field_ref: Some(ObjectFieldSelector {
            field_path: format!("metadata.{name}"),
            ..ObjectFieldSelector::default()
        }),
        ..DownwardAPIVolumeFile::default()
    }
}

/// Appends `tag` to an image reference that has neither a tag nor a digest.
fn with_tag(image: &str, tag: &str) -> String {
    let name = image.rsplit('/').next().unwrap_or(image);
    if name.contains([':', '@']) {
        image.to_owned()
    } else {
        format!("{image}:{tag}")
    }
}

fn variables(run: &PlanRun) -> Vec<EnvVar> {
    vec![
        field_variable("NODE_NAME", "spec.nodeName"),
        field_variable("POD_NAME", "metadata.name"),
        field_variable("POD_UID", "metadata.uid"),
        fixed_variable("PLAN_NAME", &run.name),
        fixed_variable("PLAN_LATEST_HASH", &run.hash),
        fixed_variable("PLAN_LATEST_VERSION", &run.version),
    ]
}

fn fixed_variable(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: format!("SYSTEM_UPGRADE_{name}"),
        value: Some(value.to_owned()),
        ..EnvVar::default()
    }
}

/// Returns the environment variable `SYSTEM_UPGRADE_<name>` with the value of a pod field.
fn field_variable(name: &str, path: &str) -> EnvVar {
    EnvVar {
        name: format!("SYSTEM_UPGRADE_{name}"),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                field_path: path.into(),
                ..ObjectFieldSelector::default()
            }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::due::tests::plan;
    use super::*;

    fn job(overrides: &Value, stage: PlanStage) -> Option<Value> {
        let plan = plan("bionic", overrides);
        let run = PlanRun {
            namespace: "upgrades".into(),
            name: "bionic".into(),
            version: "v1-2".into(),
            hash: "abc".into(),
            ..PlanRun::default()
        };
        let job = plan_job(&plan, &run, stage, "n1", "j")?;
        Some(serde_json::to_value(job).unwrap())
    }

    #[test]
    fn a_job_is_compatible_with_system_upgrade_controller() {
        let overrides = json!({ "secrets": [
            { "name": "a.b", "path": "/host/run/system-upgrade/secrets/bionic" }, { "name": "c", "ignoreUpdates": true },
        ] });
        let job = job(&overrides, PlanStage::Upgrade).unwrap();
        assert_eq!(job["metadata"]["namespace"], "upgrades");
        assert_eq!(job["spec"]["activeDeadlineSeconds"], 900);
        let pod = &job["spec"]["template"]["spec"];
        let container = &pod["containers"][0];
        assert_eq!(container["image"], "rancher/k3s-upgrade:v1-2");
        assert_eq!(container["securityContext"]["privileged"], true);
        let mounts = container["volumeMounts"].as_array().unwrap();
        let paths: Vec<&str> = mounts
            .iter()
            .map(|mount| mount["mountPath"].as_str().unwrap())
            .collect();
        assert_eq!(
            paths,
            [
                "/host",
                "/run/system-upgrade/pod",
                "/host/run/system-upgrade/secrets/bionic",
                "/run/system-upgrade/secrets/c"
            ]
        );
        assert_eq!(pod["volumes"][2]["secret"]["secretName"], "a.b");
    }

    #[test]
    fn a_job_selects_its_node_by_name_and_not_by_label() {
        let job = job(&json!({}), PlanStage::Upgrade).unwrap();
        let affinity = &job["spec"]["template"]["spec"]["affinity"]["nodeAffinity"];
        assert_eq!(
            affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"],
            json!([{ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": ["n1"] }] }])
        );
    }

    #[test]
    fn each_stage_has_its_container() {
        let prepare = job(&json!({}), PlanStage::Prepare).unwrap();
        let container = &prepare["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["args"], json!(["prepare", "k3s-server"]));
        assert!(container["securityContext"].is_null());
        assert!(job(&json!({ "prepare": null }), PlanStage::Prepare).is_none());
        let no_deadline = job(&json!({ "jobActiveDeadlineSecs": 0 }), PlanStage::Upgrade).unwrap();
        assert!(no_deadline["spec"]["activeDeadlineSeconds"].is_null());
    }

    #[test]
    fn only_an_image_without_a_tag_gets_the_version() {
        let tagged = |image| with_tag(image, "v1");
        assert_eq!(tagged("ubuntu"), "ubuntu:v1");
        assert_eq!(tagged("localhost:5000/a/b"), "localhost:5000/a/b:v1");
        assert_eq!(tagged("alpine:3.11"), "alpine:3.11");
        assert_eq!(tagged("a/b@sha256:0"), "a/b@sha256:0");
    }
}
