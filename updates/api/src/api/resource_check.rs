//! Health checks on Kubernetes resources.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::values::health_expression::HealthExpression;
use crate::values::pattern_types::{ApiVersion, DnsLabel, ObjectName, PodSelector};

/// Health check on the objects of a Kubernetes resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ResourceCheck {
    /// Name of the health check. Messages and `healthChecks.excluded` refer to each object as
    /// `NAME/NAMESPACE/OBJECT`, or as `NAME/OBJECT` if the resource is cluster-scoped.
    pub name: DnsLabel,
    /// API group and version of the resource, e.g. `postgresql.cnpg.io/v1`.
    pub api_version: ApiVersion,
    /// Plural name of the resource, e.g. `clusters`. The controller needs permission to list the
    /// resource. Secrets cannot be checked.
    pub resource: DnsLabel,
    /// Namespace of the objects. Defaults to all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DnsLabel")]
    pub namespace: Option<DnsLabel>,
    /// Name of the object to check. Defaults to all objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ObjectName")]
    pub object_name: Option<ObjectName>,
    /// Label selector for the objects, e.g. `tier=production`. Defaults to all objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PodSelector")]
    pub selector: Option<PodSelector>,
    /// CEL expression that returns true if `object` is healthy, e.g.
    /// `object.status.phase == 'Ready'`. If the expression reads a missing field, the health is
    /// unknown, and the update waits.
    pub expression: HealthExpression,
}
