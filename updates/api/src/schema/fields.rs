//! The fields that the CRDs keep for a migration, and the comparison of the fields of two CRDs.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};

/// The fields of format 1 that only the migration reads: the kind, the path and the type. In a path, `[]`
/// stands for the items of a list.
const LEGACY_FIELDS: [(&str, &str, &str); 6] = [
    ("UpdateManager", "status.canary", "object"),
    ("NodeUpdate", "spec.watch.failure", "string"),
    ("NodeUpdate", "spec.evidence[].effectSeconds", "integer"),
    ("NodeUpdate", "spec.evidence[].outageSeconds", "integer"),
    (
        "NodeUpdate",
        "spec.transaction.periods[].effectSeconds",
        "integer",
    ),
    (
        "NodeUpdate",
        "spec.transaction.periods[].outageSeconds",
        "integer",
    ),
];

/// Returns true if only format 1 creates the field at `path`. A CRD without that field has no such value to lose.
pub fn is_legacy_field(path: &str) -> bool {
    path == "spec.disrupted.resources.faults"
        || LEGACY_FIELDS.iter().any(|(_, legacy, _)| *legacy == path)
}

/// Adds the [`LEGACY_FIELDS`] of its kind to `crd`.
pub(crate) fn with_legacy_fields(mut crd: CustomResourceDefinition) -> CustomResourceDefinition {
    let fields = LEGACY_FIELDS
        .iter()
        .filter(|(kind, ..)| *kind == crd.spec.names.kind);

    for (_, path, type_) in fields {
        let schemas = crd
            .spec
            .versions
            .iter_mut()
            .filter_map(|version| version.schema.as_mut()?.open_api_v3_schema.as_mut());
        for root in schemas {
            if let Some((parent, name)) = path.rsplit_once('.')
                && let Some(parent) = parent.split('.').try_fold(root, child_mut)
            {
                let field = JSONSchemaProps {
                    description: Some(
                        "Written by an earlier release. The controller converts and removes this field."
                            .into(),
                    ),
                    type_: Some((*type_).into()),
                    x_kubernetes_preserve_unknown_fields: (*type_ == "object").then_some(true),
                    ..JSONSchemaProps::default()
                };
                let properties = parent.properties.get_or_insert_default();
                properties.insert(name.into(), field);
            }
        }
    }
    crd
}

/// Returns the schema of a field. With the suffix `[]`, returns the schema of its items.
fn child_mut<'a>(schema: &'a mut JSONSchemaProps, name: &str) -> Option<&'a mut JSONSchemaProps> {
    let properties = schema.properties.as_mut()?;
    let Some(list) = name.strip_suffix("[]") else {
        return properties.get_mut(name);
    };

    match properties.get_mut(list)?.items.as_mut()? {
        JSONSchemaPropsOrArray::Schema(item) => Some(item),
        JSONSchemaPropsOrArray::Schemas(_) => None,
    }
}

/// Returns the paths of the fields of `wanted` that the API server prunes if `installed` is in force. The
/// result omits the fields below a missing field.
pub fn missing_fields(
    wanted: &CustomResourceDefinition,
    installed: &CustomResourceDefinition,
) -> Vec<String> {
    let empty = JSONSchemaProps::default();
    let mut missing = Vec::new();
    if let Some(wanted) = root_schema(wanted) {
        let installed = root_schema(installed).unwrap_or(&empty);
        collect_missing("", wanted, installed, &mut missing);
    }
    missing
}

fn root_schema(crd: &CustomResourceDefinition) -> Option<&JSONSchemaProps> {
    let version = crd.spec.versions.iter().find(|version| version.storage)?;
    version.schema.as_ref()?.open_api_v3_schema.as_ref()
}

fn collect_missing(
    path: &str,
    wanted: &JSONSchemaProps,
    installed: &JSONSchemaProps,
    missing: &mut Vec<String>,
) {
    if installed.x_kubernetes_preserve_unknown_fields == Some(true) {
        return;
    }

    let mut compare = |path: String, wanted, installed: Option<_>| match installed {
        Some(installed) => collect_missing(&path, wanted, installed, missing),
        None => missing.push(path),
    };
    for (name, field) in wanted.properties.iter().flatten() {
        let separator = if path.is_empty() { "" } else { "." };
        let other = installed.properties.as_ref().and_then(|all| all.get(name));
        compare(format!("{path}{separator}{name}"), field, other);
    }
    if let Some(element) = element_schema(wanted) {
        compare(format!("{path}[]"), element, element_schema(installed));
    }
}

/// Returns the schema of the items of a list, or of the values of a map.
fn element_schema(schema: &JSONSchemaProps) -> Option<&JSONSchemaProps> {
    match (&schema.items, &schema.additional_properties) {
        (Some(JSONSchemaPropsOrArray::Schema(element)), _)
        | (_, Some(JSONSchemaPropsOrBool::Schema(element))) => Some(element),
        _ => None,
    }
}
