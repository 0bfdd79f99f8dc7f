//! Evaluates `spec.healthChecks.resources` and the built-in checks for Longhorn volumes.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::compare::ResourceFinding;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, ListParams, ObjectList, Request};
use kube::{Api, Client, ResourceExt as _};
use updates_api::api::ResourceCheck;
use updates_api::names::NAMESPACE;

/// The number of objects per request. Only one page is in memory at a time.
const PAGE_SIZE: u32 = 100;
const LONGHORN_CRD: &str = "volumes.longhorn.io";
const LONGHORN_ENGINES: &str = "/apis/longhorn.io/v1beta2/engines";
const LONGHORN_VOLUMES: &str = "/apis/longhorn.io/v1beta2/volumes";

/// Returns the objects that are unhealthy, and the checks that have no result.
pub(super) async fn unhealthy_resources(
    client: &Client,
    checks: &[ResourceCheck],
) -> Vec<ResourceFinding> {
    let unknown = |check: &str, message| {
        vec![ResourceFinding::Unknown {
            check: check.to_owned(),
            message,
        }]
    };

    let mut findings = check_longhorn(client)
        .await
        .unwrap_or_else(|e| unknown("longhorn", e));
    for check in checks {
        let result = run_check(client, check).await;
        findings.extend(result.unwrap_or_else(|e| unknown(check.name.as_str(), e)));
    }
    findings
}

async fn run_check(client: &Client, check: &ResourceCheck) -> Result<Vec<ResourceFinding>, String> {
    let version = check.api_version.as_str();
    let resource = check.resource.as_str();
    let (root, full_name) = match version.split_once('/') {
        Some((group, _)) => ("apis", format!("{resource}.{group}")),
        None => ("api", resource.to_owned()),
    };
    // RBAC is not enough, because `smartup upgrade` runs the checks with admin credentials.
    if full_name == "secrets" {
        return Err("health checks cannot read Secrets; remove the check".into());
    }

    let path = match &check.namespace {
        Some(namespace) => format!("/{root}/{version}/namespaces/{namespace}/{resource}"),
        None => format!("/{root}/{version}/{resource}"),
    };
    let params = ListParams {
        label_selector: check.selector.as_ref().map(ToString::to_string),
        field_selector: check
            .object_name
            .as_ref()
            .map(|name| format!("metadata.name={name}")),
        ..ListParams::default()
    };

    let mut findings = Vec::new();
    let count = visit_objects(client, &path, params, |object| {
        findings.extend(evaluate(check, object));
    })
    .await
    .map_err(|error| describe_list_error(&full_name, &error))?;

    // A misspelled filter would otherwise disable the check.
    let is_filtered =
        check.namespace.is_some() || check.object_name.is_some() || check.selector.is_some();
    if count == 0 && is_filtered {
        return Err(format!(
            "no {full_name} match; correct the namespace, objectName or selector of the check"
        ));
    }
    Ok(findings)
}

async fn check_longhorn(client: &Client) -> Result<Vec<ResourceFinding>, String> {
    let crds = Api::<CustomResourceDefinition>::all(client.clone());
    let crd = crds.get_metadata_opt(LONGHORN_CRD).await.map_err(|error| {
        let error = k3s::describe_api_error(&error);
        format!("cannot determine whether Longhorn is installed: {error}")
    })?;

    let mut findings = Vec::new();
    if crd.is_some() {
        let mut replicas = BTreeMap::new();
        let visit = |engine: &DynamicObject| replicas.extend(healthy_replicas(engine));
        visit_objects(client, LONGHORN_ENGINES, ListParams::default(), visit)
            .await
            .map_err(|error| describe_list_error("engines.longhorn.io", &error))?;

        let visit = |volume: &DynamicObject| {
            let healthy = replicas.get(&volume.name_any()).copied();
            findings.extend(evaluate_volume(volume, healthy.unwrap_or(0)));
        };
        visit_objects(client, LONGHORN_VOLUMES, ListParams::default(), visit)
            .await
            .map_err(|error| describe_list_error(LONGHORN_CRD, &error))?;
    }
    Ok(findings)
}

/// Calls `visit` for each object that is not being deleted. Returns the number of all objects.
async fn visit_objects(
    client: &Client,
    path: &str,
    params: ListParams,
    mut visit: impl FnMut(&DynamicObject),
) -> kube::Result<usize> {
    let mut params = params.limit(PAGE_SIZE);
    let mut count = 0;
    loop {
        let request = Request::new(path)
            .list(&params)
            .map_err(kube::Error::BuildRequest)?;
        let page: ObjectList<DynamicObject> = client.request(request).await?;

        count += page.items.len();
        page.iter()
            .filter(|object| object.metadata.deletion_timestamp.is_none())
            .for_each(&mut visit);

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(count);
        }
    }
}

fn describe_list_error(resource: &str, error: &kube::Error) -> String {
    let cause = match error {
        kube::Error::Api(status) if status.code == 403 => format!(
            "forbidden; bind a ClusterRole that can list this resource to the ServiceAccount \
             {NAMESPACE}/smartup-controller, or correct the resource name"
        ),
        kube::Error::Api(status) if status.code == 404 => {
            "not found; compare apiVersion and resource with `kubectl api-resources`".into()
        }
        error => k3s::describe_api_error(error),
    };
    format!("cannot list {resource}: {cause}")
}

/// Returns `None` if the object is healthy. An evaluation error is unknown instead of unhealthy,
/// because a misspelled field would otherwise count as a fault that existed before the update.
fn evaluate(check: &ResourceCheck, object: &DynamicObject) -> Option<ResourceFinding> {
    let name = check.name.as_str();
    let expression = &check.expression;
    let json = serde_json::to_value(object).map_err(|error| error.to_string());
    match json.and_then(|json| expression.evaluate(&json)) {
        Ok(true) => None,
        Ok(false) => Some(unhealthy(
            name,
            object,
            "the health check expression is false".into(),
        )),
        Err(error) => Some(ResourceFinding::Unknown {
            check: object_check(name, object),
            message: format!(
                "cannot evaluate the expression in spec.healthChecks.resources: {error}"
            ),
        }),
    }
}

/// Returns the volume of a running Longhorn engine, and its number of replicas in read-write mode.
fn healthy_replicas(engine: &DynamicObject) -> Option<(String, usize)> {
    let modes = engine.data["status"]["replicaModeMap"].as_object()?;
    let volume = engine.data["spec"]["volumeName"].as_str()?;
    Some((
        volume.to_owned(),
        modes.values().filter(|mode| *mode == "RW").count(),
    ))
}

/// Returns one finding per level of damage, so that a volume that was already degraded still has a
/// new finding if the volume loses another replica or becomes faulted.
///
/// Longhorn reports `healthy` and `degraded` only for an attached volume. The robustness is
/// `unknown` for an intact volume that is not attached, and for a volume whose engine is
/// unreachable (longhorn-manager, `controller/volume_controller.go`).
fn evaluate_volume(volume: &DynamicObject, healthy_replicas: usize) -> Vec<ResourceFinding> {
    let field = |name: &str| volume.data["status"][name].as_str().unwrap_or("unknown");
    let state = field("state");
    let robustness = field("robustness");
    let checks: &[&str] = match (state, robustness) {
        (_, "faulted") => &["longhorn-faulted", "longhorn-degraded"],
        (_, "healthy") | ("detached", _) => return Vec::new(),
        _ => &["longhorn-degraded"],
    };

    let message = || format!("the volume is {state}, and its robustness is {robustness}");
    let desired = volume.data["spec"]["numberOfReplicas"]
        .as_u64()
        .unwrap_or(0);
    let missing = (1..=desired)
        .skip(healthy_replicas)
        .map(|number| format!("longhorn-degraded/replica-{number}"));

    checks
        .iter()
        .map(ToString::to_string)
        .chain(missing)
        .map(|check| unhealthy(&check, volume, message()))
        .collect()
}

fn unhealthy(check: &str, object: &DynamicObject, message: String) -> ResourceFinding {
    // Aggregated APIs can omit the timestamp. Such an object must not be ignored as new.
    let created = object.creation_timestamp();
    ResourceFinding::Unhealthy {
        check: object_check(check, object),
        created: created.map_or(jiff::Timestamp::MIN, |time| time.0),
        message,
    }
}

fn object_check(check: &str, object: &DynamicObject) -> String {
    match object.namespace() {
        Some(namespace) => format!("{check}/{namespace}/{}", object.name_any()),
        None => format!("{check}/{}", object.name_any()),
    }
}
