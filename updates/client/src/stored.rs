//! The `UpdateManager` and the `NodeUpdate` objects as the API server stores them. An invalid part
//! affects only the commands and the nodes that need that part.

use std::collections::BTreeMap;

use config::json::{make_printable, metadata_of};
use kube::ResourceExt as _;
use kube::api::ObjectMeta;
use serde::Deserialize;
use serde_json::Value;
use system::{Error, Result};
use updates_api::api::{
    BlockedUpdate, FixRollouts, NodeUpdate, UpdateManagerSpec, UpdateManagerStatus,
};
use updates_api::names::FIX_ANNOTATION;
use updates_api::{StoredSpec, migration};

/// The cluster's `UpdateManager`, whose spec or status can be invalid.
#[derive(Debug)]
pub struct StoredManager {
    /// The unmodified object, for `-o json`.
    pub json: Value,
    pub(super) metadata: ObjectMeta,
    /// The settings in force, including the suspension and the bans of the commands.
    pub spec: StoredSpec,
    status: Result<UpdateManagerStatus>,
}

impl StoredManager {
    /// Returns the requests of `smartup updates run` for specific fixes, including the expired ones.
    pub(crate) fn fix_requests(&self) -> FixRollouts {
        let annotations = self.metadata.annotations.as_ref();
        annotations.map_or_default(|all| FixRollouts::read(all, FIX_ANNOTATION))
    }

    pub(super) fn parse(json: Value) -> Self {
        // The operator can be of an earlier release.
        let mut status = json["status"].clone();
        if let Some(mut patch) = migration::manager_status_patch(&status) {
            status["diagnosis"] = patch["diagnosis"].take();
        }
        // The controller quotes the nodes.
        make_printable(&mut status);

        let status = Option::deserialize(&status).map_err(|e| {
            Error::failed("cannot parse the status of the UpdateManager")
                .because(e)
                .hint(
                    "use the same smartup version as the operator. `kubectl -n vz-maintenance-operator \
                     describe updatemanager` shows the operator's own verdict",
                )
        });

        Self {
            metadata: metadata_of(&json),
            spec: StoredSpec::in_force(&json),
            status: status.map(Option::unwrap_or_default),
            json,
        }
    }

    /// Returns the spec. Fails if any setting is invalid.
    pub(super) fn valid_spec(&self) -> Result<&UpdateManagerSpec> {
        let Some(error) = &self.spec.error else {
            return Ok(&self.spec.valid);
        };
        Err(
            Error::failed("the UpdateManager spec is invalid, so no update can start")
                .because(error.clone())
                .hint(
                    "fix the spec with `kubectl -n vz-maintenance-operator edit updatemanagers \
                     default`",
                ),
        )
    }

    /// Returns the status, which is empty until the controller has run. Fails if the status is
    /// invalid.
    pub(super) fn status(&self) -> Result<&UpdateManagerStatus> {
        self.status.as_ref().map_err(Error::clone)
    }
}

/// A `NodeUpdate` with printable text. The object can be invalid, because each node writes its own
/// status.
#[derive(Debug, Clone, Deserialize, kube::Resource)]
#[resource(inherit = NodeUpdate)]
#[serde(from = "Value")]
pub(super) struct StoredUpdate {
    metadata: ObjectMeta,
    /// The object, or a single line that describes why the object is invalid.
    pub update: Result<NodeUpdate, String>,
}

impl From<Value> for StoredUpdate {
    fn from(mut json: Value) -> Self {
        make_printable(&mut json);

        // The error can quote a value of any length from the node.
        let describe = |error: serde_json::Error| {
            format!("cannot parse the NodeUpdate: {:.200}", error.to_string())
        };
        Self {
            metadata: metadata_of(&json),
            update: serde_json::from_value(json).map_err(describe),
        }
    }
}

/// The `NodeUpdate` of each node, or the reason why the object is invalid, by node name. The lists
/// of available packages contain only the security fixes.
pub type Reports = BTreeMap<String, Result<NodeUpdate, String>>;

/// An entry of [`Reports`]. Ordinary updates are discarded during parsing, because the lists of
/// thousands of nodes take hundreds of megabytes.
#[derive(Clone, Deserialize)]
#[serde(from = "StoredUpdate")]
pub(super) struct Report {
    pub node: String,
    pub update: Result<NodeUpdate, String>,
}

impl From<StoredUpdate> for Report {
    fn from(stored: StoredUpdate) -> Self {
        let node = stored.name_any();
        let update = stored.update.map(|mut update| {
            update.metadata = ObjectMeta::default();
            update.spec.download = None;
            if let Some(status) = &mut update.status {
                status.history.truncate(1);
                if let Some(listing) = &mut status.packages {
                    listing.available.retain(|update| update.security.is_some());
                    listing.available.shrink_to_fit();
                    listing.blocked.retain(BlockedUpdate::is_missing);
                }
            }
            update
        });
        Self { node, update }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_text_of_a_node_is_printable() {
        let mut object = integration_formats::samples("node-update")[0].json();
        object["status"]["kernel"] = json!("\u{1b}[7m6.12\nforged");

        let stored: StoredUpdate = serde_json::from_value(object).unwrap();

        let status = stored.update.unwrap().status.unwrap();
        assert_eq!(status.kernel, " [7m6.12 forged");
    }
}
