//! JSON schemas for built-in Kubernetes types, and adjustments of the generated CRDs.

pub(crate) mod fields;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use schemars::{Schema, SchemaGenerator, json_schema};

/// Removes formats such as `uint16`, which the API server ignores with a warning.
pub(crate) fn without_unsigned_formats(
    mut crd: CustomResourceDefinition,
) -> CustomResourceDefinition {
    for version in &mut crd.spec.versions {
        if let Some(validation) = &mut version.schema
            && let Some(schema) = &mut validation.open_api_v3_schema
        {
            remove_unsigned_formats(schema);
        }
    }
    crd
}

fn remove_unsigned_formats(schema: &mut JSONSchemaProps) {
    schema.format.take_if(|format| format.starts_with("uint"));

    if let Some(properties) = &mut schema.properties {
        properties.values_mut().for_each(remove_unsigned_formats);
    }
    if let Some(JSONSchemaPropsOrArray::Schema(item)) = &mut schema.items {
        remove_unsigned_formats(item);
    }
    if let Some(JSONSchemaPropsOrBool::Schema(value)) = &mut schema.additional_properties {
        remove_unsigned_formats(value);
    }
}

pub(crate) fn time_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "format": "date-time" })
}

/// Returns the schema of an embedded Kubernetes object with arbitrary fields. The API server
/// validates the object only when the object is used.
pub(crate) fn kubernetes_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

/// Returns the schema of a list of embedded Kubernetes objects with arbitrary fields.
pub(crate) fn kubernetes_objects(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "array", "items": kubernetes_object(generator) })
}

pub(crate) fn int_or_string(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "x-kubernetes-int-or-string": true })
}

/// Returns the schema of a list of Kubernetes conditions (`meta/v1`).
pub(crate) fn conditions_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["type"],
        "items": {
            "type": "object",
            "required": ["type", "status", "lastTransitionTime", "reason", "message"],
            "properties": {
                "type": { "type": "string", "maxLength": 316 },
                "status": { "type": "string", "enum": ["True", "False", "Unknown"] },
                "observedGeneration": { "type": "integer", "format": "int64", "minimum": 0 },
                "lastTransitionTime": { "type": "string", "format": "date-time" },
                "reason": { "type": "string", "minLength": 1, "maxLength": 1024 },
                "message": { "type": "string", "maxLength": 32768 }
            }
        }
    })
}
