//! Compares the Longhorn volumes and `spec.healthChecks.resources` with their state before a drain.

#[cfg(test)]
mod tests;

use kube::Client;
use kube::api::{DynamicObject, ListParams};
use updates_api::api::{ResourceCheck, UpdateManagerSpec};
use updates_api::{DisruptedResources, ResourceHealth};

use crate::longhorn::{self, Replicas};
use crate::pages::{describe_list_error, object_check, visit_objects};

/// The maximum number of objects in a measurement, which must fit into etcd's limit of 1.5 MiB.
const MAX_OBJECTS: usize = 10_000;
/// The maximum number of objects that a message names.
const MAX_LISTED: usize = 4;

#[derive(Debug)]
enum Measurement {
    /// The result of the expression of a check.
    Checked(bool),
    Volume(Replicas),
    DetachedVolume,
    Unknown(String),
}

/// The current state of the volumes and of the checked objects, by the name of their check.
#[derive(Debug)]
pub struct Resources(Vec<(String, Measurement)>);

impl Resources {
    /// Queries all objects that `healthChecks.excluded` does not match. A failed query is part of the result.
    pub async fn query(client: &Client, spec: &UpdateManagerSpec) -> Self {
        let unknown = |check: &str, error| vec![(check.to_owned(), Measurement::Unknown(error))];

        let mut findings = match longhorn::volumes(client).await {
            Ok(volumes) => volumes
                .into_iter()
                .map(|(name, replicas)| {
                    (
                        name,
                        replicas.map_or(Measurement::DetachedVolume, Measurement::Volume),
                    )
                })
                .collect(),
            Err(error) => unknown(longhorn::CHECK, error),
        };
        for check in &spec.health_checks.resources {
            let result = run_check(client, check).await;
            findings.extend(result.unwrap_or_else(|error| unknown(check.name.as_str(), error)));
        }

        let excluded = &spec.health_checks.excluded;
        findings.retain(|(name, _)| !excluded.iter().any(|pattern| pattern.matches(name)));
        Self(findings)
    }

    /// Returns true if the cluster has no volume and no checked object, whatever their state.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the current health, if a drain may start. An object that `before` lacks needs no recovery.
    ///
    /// # Errors
    /// Returns a description of the objects that are rebuilding, unknown, or less healthy than `before`.
    pub fn recovered_from(self, before: &ResourceHealth) -> Result<ResourceHealth, String> {
        self.recovered(|name| before.get(name).copied().unwrap_or(0))
    }

    /// Like [`Self::recovered_from`], for the measurement before the `last` drain, if any.
    pub(crate) fn recovered_since(
        self,
        last: Option<&DisruptedResources>,
    ) -> Result<ResourceHealth, String> {
        self.recovered(|name| last.map_or(0, |last| last.health_of(name)))
    }

    fn recovered(self, required: impl Fn(&str) -> usize) -> Result<ResourceHealth, String> {
        let (mut health, mut waits) = (ResourceHealth::new(), Vec::new());
        for (name, finding) in self.0 {
            match finding.health(required(&name)) {
                Ok(0) => {}
                Ok(count) => health.extend([(name, count)]),
                Err(detail) => waits.push(format!("{name}: {detail}")),
            }
        }

        if health.len() > MAX_OBJECTS {
            waits.push(format!(
                "the checks match more than {MAX_OBJECTS} objects; add a selector or an exclusion"
            ));
        }
        if waits.is_empty() {
            Ok(health)
        } else {
            Err(config::shorten_list(&waits, MAX_LISTED, "; "))
        }
    }
}

impl Measurement {
    /// Returns the number of healthy replicas, or the reason to wait for the `required` number.
    fn health(self, required: usize) -> Result<usize, String> {
        match self {
            Self::Checked(false) if required > 0 => {
                Err("the health check expression is false".into())
            }
            Self::Checked(is_healthy) => Ok(usize::from(is_healthy)),
            Self::Volume(replicas) if replicas.is_rebuilding => {
                Err("a replica is rebuilding".into())
            }
            Self::Volume(replicas) if replicas.is_sharded && replicas.healthy < required.min(1) => {
                Err("a shard has failed or is rebuilding".into())
            }
            Self::Volume(Replicas {
                healthy, desired, ..
            }) if healthy < required.min(desired) => Err(format!(
                "{healthy} of {} replicas are healthy",
                required.min(desired)
            )),
            Self::Volume(replicas) => Ok(replicas.healthy),
            Self::DetachedVolume => Ok(0),
            Self::Unknown(error) => Err(error),
        }
    }
}

async fn run_check(
    client: &Client,
    check: &ResourceCheck,
) -> Result<Vec<(String, Measurement)>, String> {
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
        findings.push((
            object_check(check.name.as_str(), object),
            evaluate(check, object),
        ));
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

/// An evaluation error is unknown instead of unhealthy, because a misspelled field would otherwise count
/// as a fault that existed before the drain.
fn evaluate(check: &ResourceCheck, object: &DynamicObject) -> Measurement {
    let json = serde_json::to_value(object).map_err(|error| error.to_string());
    match json.and_then(|json| check.expression.evaluate(&json)) {
        Ok(is_healthy) => Measurement::Checked(is_healthy),
        Err(error) => Measurement::Unknown(format!(
            "cannot evaluate the expression in spec.healthChecks.resources: {error}"
        )),
    }
}
