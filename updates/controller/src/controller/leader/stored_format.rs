//! Converts the objects of an earlier release, and checks that the CRDs can store the objects of this release.
//!
//! Helm does not upgrade CRDs. The API server would then drop new fields without an error, such as the bans.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, Patch, PatchParams, Request};
use kube::{Client, Resource as _, ResourceExt as _};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use updates_api::api::{NodeUpdate, UpdateManager, crds};
use updates_api::migration::{is_legacy_field, missing_fields};
use updates_api::names;

use super::unreadable::Unreadable;

/// A merge patch that converts an object of an earlier release.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::controller) enum Migration {
    ManagerStatus(Value),
    NodeUpdateSpec { node: String, patch: Value },
}

impl Migration {
    async fn apply(&self, client: &Client) -> kube::Result<()> {
        let params = PatchParams::apply(names::CONTROLLER_MANAGER);
        let namespace = Some(names::NAMESPACE);
        let request = match self {
            Self::ManagerStatus(patch) => Request::new(UpdateManager::url_path(&(), namespace))
                .patch_subresource(
                    "status",
                    names::INSTANCE,
                    &params,
                    &Patch::Merge(json!({ "status": patch })),
                ),
            Self::NodeUpdateSpec { node, patch } => Request::new(NodeUpdate::url_path(
                &(),
                namespace,
            ))
            .patch(node, &params, &Patch::Merge(json!({ "spec": patch }))),
        };

        let request = request.map_err(kube::Error::BuildRequest)?;
        client.request::<IgnoredAny>(request).await.map(drop)
    }

    fn rejection(&self, error: &kube::Error) -> Unreadable {
        let error = format!(
            "its conversion from an earlier release has failed: {}",
            kubernetes::describe_api_error(error)
        );
        match self {
            Self::ManagerStatus(_) => Unreadable::of_status_field("canary", &error),
            Self::NodeUpdateSpec { node, .. } => Unreadable::of_node(node, &error),
        }
    }
}

/// Applies the `migrations`. Returns the reason to stop all updates if the API server rejects a migration.
///
/// # Errors
/// Fails if the API is unavailable.
pub(super) async fn migrate(
    client: &Client,
    migrations: &[Migration],
    on_progress: impl Fn(),
) -> kube::Result<Option<Unreadable>> {
    for migration in migrations {
        match migration.apply(client).await {
            Ok(()) => on_progress(),
            // The watch will report the deletion.
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) if kubernetes::is_transient(&error) => return Err(error),
            Err(error) => return Ok(Some(migration.rejection(&error))),
        }
    }

    tracing::info!(
        objects = migrations.len(),
        "converted the stored state of an earlier release"
    );
    Ok(None)
}

/// Remembers whether the CRDs have been found current.
#[derive(Debug, Default)]
pub(super) struct CrdCheck {
    has_passed: bool,
}

impl CrdCheck {
    /// Returns the reason to stop all updates if an installed CRD lacks a field of this release. Sends no
    /// request after the first success.
    ///
    /// # Errors
    /// Fails if the API is unavailable.
    pub(super) async fn run(&mut self, client: &Client) -> kube::Result<Option<Unreadable>> {
        if self.has_passed {
            return Ok(None);
        }

        let api = Api::<CustomResourceDefinition>::all(client.clone());
        for wanted in crds() {
            let name = wanted.name_any();
            let installed = match api.get(&name).await {
                Ok(installed) => installed,
                Err(error) if kubernetes::is_transient(&error) => return Err(error),
                Err(error) => {
                    let error = kubernetes::describe_api_error(&error);
                    let message = format!("cannot read the CRD {name}: {error}");
                    return Ok(Some(Unreadable::of_crds(message)));
                }
            };

            let mut missing = missing_fields(&wanted, &installed);
            missing.retain(|path| !is_legacy_field(path));
            if !missing.is_empty() {
                let fields = config::shorten_list(&missing, 3, ", ");
                let message = format!("the CRD {name} lacks {fields}");
                return Ok(Some(Unreadable::of_crds(message)));
            }
        }

        self.has_passed = true;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use updates_api::api::Reason;

    use super::*;

    const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

    fn install(api: &FakeApi, crds: &Value) {
        for crd in crds.as_array().unwrap() {
            let name = crd["metadata"]["name"].as_str().unwrap();
            api.put(&format!("{CRDS}/{name}"), crd.clone());
        }
    }

    fn crds_of_format(format: u32) -> Value {
        let samples = integration_formats::samples("crds");
        let of_format = samples.iter().filter(|sample| sample.format == format);
        of_format.map(integration_formats::Sample::json).collect()
    }

    #[tokio::test]
    async fn the_crds_of_format_1_stop_all_updates_until_they_are_replaced() {
        let (api, mut check) = (FakeApi::default(), CrdCheck::default());
        install(&api, &crds_of_format(1));
        let stop = check.run(&api.client()).await.unwrap().unwrap();
        assert_eq!(stop.reason, Reason::OutdatedCrds);
        assert!(stop.message.contains("status.diagnosis"), "{stop:?}");

        install(&api, &json!(crds()));
        assert!(check.run(&api.client()).await.unwrap().is_none());
        let requests = api.requests().len();
        assert!(check.run(&api.client()).await.unwrap().is_none());
        assert_eq!(api.requests().len(), requests);
    }

    #[tokio::test]
    async fn the_crds_of_format_2_would_drop_the_members_of_etcd() {
        let api = FakeApi::default();
        install(&api, &crds_of_format(2));
        let stop = CrdCheck::default().run(&api.client()).await.unwrap();
        assert_eq!(stop.unwrap().reason, Reason::OutdatedCrds);
    }

    #[tokio::test]
    async fn a_crd_that_cannot_be_read_is_not_current() {
        let stop = CrdCheck::default().run(&FakeApi::default().client()).await;
        assert_eq!(stop.unwrap().unwrap().reason, Reason::OutdatedCrds);
    }

    #[tokio::test]
    async fn a_rejected_migration_stops_all_updates() {
        let api = FakeApi::default();
        api.on(|_, _| Some(kubernetes_fake_api::status(422, "spec.evidence: Too many")));
        let migration = Migration::NodeUpdateSpec {
            node: "h1".into(),
            patch: json!({ "evidence": [] }),
        };

        let stop = migrate(&api.client(), &[migration], || {}).await;
        let stop = stop.unwrap().unwrap();
        assert_eq!(stop.reason, Reason::UnreadableState);
        assert!(stop.message.contains("NodeUpdate h1") && stop.message.contains("Too many"));
    }
}
