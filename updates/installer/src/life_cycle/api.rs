//! Applies and deletes the operator's objects, and waits until each change has taken effect.

use std::time::Duration;

use config::json::status_of;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIGroupList;
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::core::{GroupVersion, GroupVersionKind};
use kube::discovery::{self, ApiGroup, Scope, verbs};
use kube::{Client, ResourceExt as _};
use kubernetes::{ObjectClient, delete_if_present};
use serde_json::Value;
use system::{Error, ProbeResult, Result, RetryPolicy, Waiter};
use tokio::time::Instant;
use updates_api::names;

use super::manifest::ManifestObject;
use super::ownership::{NamespaceContents, is_foreign};

/// The time that the API may take to serve a kind after the CRD is established.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the discovery of an API group is retried before the group counts as
/// unavailable.
const GROUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The operator's objects in a cluster. Every request is retried after a transient error.
pub struct ApiObjects<'a> {
    /// The run whose deadline limits the retries, and that reports the progress.
    pub host: &'a Waiter,
    pub client: Client,
    objects: ObjectClient,
}

/// The result of applying a Kubernetes object: changed or unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    /// The object was created or updated.
    Changed,
    /// The object already had the desired content.
    Unchanged,
}

/// The predicted result of applying an object.
#[derive(Debug)]
pub enum DryRun {
    /// The Kubernetes object does not exist, and would be created.
    Create,
    /// The object would change to this content. The content is `None` for a Job that must be
    /// recreated.
    Update(Option<Value>),
    /// The object would not change.
    Unchanged,
}

impl<'a> ApiObjects<'a> {
    pub fn new(host: &'a Waiter, client: Client) -> Self {
        let objects = ObjectClient::new(client.clone(), names::FIELD_MANAGER);
        Self {
            host,
            client,
            objects,
        }
    }

    /// Sends an API request, and retries the request after transient errors. `description` describes the
    /// request in error messages.
    ///
    /// # Errors
    /// Fails if the API rejects the request, or if the API is still unavailable at the host's
    /// deadline.
    pub async fn retry_request<T>(
        &self,
        description: &str,
        mut request: impl AsyncFnMut() -> kube::Result<T>,
    ) -> Result<T> {
        self.host
            .wait_for("API", "the Kubernetes API", async || {
                match request().await {
                    Ok(response) => Ok(ProbeResult::Done(response)),
                    Err(e) if kubernetes::is_transient(&e) => {
                        Ok(ProbeResult::still_missing(format!(
                            "API request failed while {description}: {}",
                            kubernetes::describe_api_error(&e)
                        )))
                    }
                    Err(e) => Err(Error::failed(format!(
                        "API request failed while {description}: {}",
                        kubernetes::describe_api_error(&e)
                    ))),
                }
            })
            .await
    }

    /// Returns the API resource and the scope (cluster or namespace) of a kind, or `None` if the
    /// API does not serve the kind.
    ///
    /// # Errors
    /// Fails if the discovery request fails.
    pub async fn served_kind(
        &self,
        gvk: &GroupVersionKind,
    ) -> Result<Option<(ApiResource, Scope)>> {
        self.retry_request(&describe_discovery(gvk), async || {
            self.objects.served_kind(gvk).await
        })
        .await
    }

    /// Returns the client for the kind and the namespace of an object, or `None` if the API does
    /// not serve the kind.
    ///
    /// # Errors
    /// Fails if the discovery request fails.
    pub async fn object_api(&self, object: &ManifestObject) -> Result<Option<Api<DynamicObject>>> {
        self.retry_request(&describe_discovery(&object.gvk), async || {
            self.objects
                .api(&object.gvk, object.namespace.as_deref())
                .await
        })
        .await
    }

    /// Waits until the API serves the kind of an object, and returns the client for that kind and
    /// the object's namespace.
    ///
    /// # Errors
    /// Fails if the API does not serve the kind within 30 seconds.
    pub async fn await_served(&self, object: &ManifestObject) -> Result<Api<DynamicObject>> {
        let started = Instant::now();
        self.host
            .wait_for(
                "API",
                &format!("the API to serve {object}"),
                async || match self.object_api(object).await? {
                    Some(api) => Ok(ProbeResult::Done(api)),
                    None if started.elapsed() < DISCOVERY_TIMEOUT => {
                        Ok(ProbeResult::still_missing(format!(
                            "the API does not serve the kind {} yet",
                            object.gvk.kind
                        )))
                    }
                    None => Err(Error::failed(format!(
                        "the API does not serve the kind {} in {}",
                        object.gvk.kind,
                        object.gvk.api_version()
                    ))
                    .hint(
                        "check that the manifest supports this Kubernetes version and includes \
                         all required CRDs",
                    )),
                },
            )
            .await
    }

    /// Waits until a CRD has the condition `Established`.
    ///
    /// # Errors
    /// Fails if the CRD cannot be read, or if the CRD is not established by the host's deadline.
    pub async fn await_established(&self, crd: &ManifestObject) -> Result<()> {
        let api = self.await_served(crd).await?;
        self.host
            .wait_for("CRDs", &format!("{crd} to be established"), async || {
                let description = format!("reading {crd}");
                let found = self
                    .retry_request(&description, async || api.get(&crd.name).await)
                    .await?;

                let status: CustomResourceDefinitionStatus = status_of(&found.data);
                let is_established = status
                    .conditions
                    .iter()
                    .flatten()
                    .any(|c| c.type_ == "Established" && c.status == "True");
                Ok(if is_established {
                    ProbeResult::Done(())
                } else {
                    ProbeResult::still_missing(format!("CRD {} is not established yet", crd.name))
                })
            })
            .await
    }

    /// Applies an object with a forced server-side apply. Overwrites the fields that the object
    /// sets, even if another field manager owns them, and preserves the other fields of other
    /// managers. Recreates a Job that cannot be updated.
    ///
    /// # Errors
    /// Fails if the API rejects the object.
    pub async fn apply(&self, object: &ManifestObject) -> Result<Applied> {
        let api = self.await_served(object).await?;
        let before = self
            .retry_request(&format!("reading {object}"), async || {
                api.get_opt(&object.name).await
            })
            .await?;

        let patch = async || match self
            .objects
            .apply(&api, &object.name, &object.value, false)
            .await
        {
            Ok(after) => Ok(Some(after)),
            // The pod template of a Job is immutable, so the Job must be recreated.
            Err(kube::Error::Api(status))
                if status.code == 422 && object.is_kind("batch", "Job") && before.is_some() =>
            {
                Ok(None)
            }
            Err(e) => Err(e),
        };

        let description = format!("applying {object}");
        let after = if let Some(after) = self.retry_request(&description, patch).await? {
            after
        } else {
            self.delete(object).await?;
            self.await_deleted(object).await?;
            self.retry_request(&description, async || {
                self.objects
                    .apply(&api, &object.name, &object.value, false)
                    .await
            })
            .await?
        };

        Ok(
            if before.is_some_and(|before| is_same_content(&before, &after)) {
                Applied::Unchanged
            } else {
                Applied::Changed
            },
        )
    }

    /// Predicts the result of [`Self::apply`] with a server-side dry run.
    ///
    /// # Errors
    /// Fails if the API rejects the object.
    pub async fn dry_run(&self, object: &ManifestObject) -> Result<DryRun> {
        let Some(api) = self.object_api(object).await? else {
            return Ok(DryRun::Create);
        };

        let predict = async || {
            let Some(before) = api.get_opt(&object.name).await? else {
                return Ok(DryRun::Create);
            };
            match self
                .objects
                .apply(&api, &object.name, &object.value, true)
                .await
            {
                Ok(after) if is_same_content(&before, &after) => Ok(DryRun::Unchanged),
                Ok(after) => Ok(DryRun::Update(Some(after.data))),
                // The pod template of a Job is immutable.
                Err(kube::Error::Api(status))
                    if status.code == 422 && object.is_kind("batch", "Job") =>
                {
                    Ok(DryRun::Update(None))
                }
                Err(e) => Err(e),
            }
        };

        self.retry_request(&format!("checking {object}"), predict)
            .await
    }

    /// Changes an existing object with a merge patch.
    ///
    /// # Errors
    /// Fails if the API rejects the patch.
    pub async fn merge(&self, object: &ManifestObject, patch: &Value) -> Result<Applied> {
        let api = self.await_served(object).await?;
        let params = PatchParams {
            field_manager: Some(names::FIELD_MANAGER.into()),
            ..PatchParams::default()
        };

        let before = self
            .retry_request(&format!("reading {object}"), async || {
                api.get(&object.name).await
            })
            .await?;
        let after = self
            .retry_request(&format!("patching {object}"), async || {
                api.patch(&object.name, &params, &Patch::Merge(patch)).await
            })
            .await?;

        Ok(if is_same_content(&before, &after) {
            Applied::Unchanged
        } else {
            Applied::Changed
        })
    }

    /// Deletes an object and its dependents with foreground cascading deletion. Returns true if the
    /// object existed.
    ///
    /// # Errors
    /// Fails if the API rejects the deletion.
    pub async fn delete(&self, object: &ManifestObject) -> Result<bool> {
        let Some(api) = self.object_api(object).await? else {
            return Ok(false);
        };
        self.retry_request(&format!("deleting {object}"), async || {
            delete_if_present(&api, &object.name, &DeleteParams::foreground()).await
        })
        .await
    }

    /// Waits until an object no longer exists.
    ///
    /// # Errors
    /// Fails if the object still exists at the deadline. The error lists unexpected finalizers.
    pub async fn await_deleted(&self, object: &ManifestObject) -> Result<()> {
        let Some(api) = self.object_api(object).await? else {
            return Ok(());
        };

        let description = format!("{object} to be deleted");
        self.host
            .wait_for("deletion", &description, async || {
                let found = self
                    .retry_request(&format!("reading {object}"), async || {
                        api.get_opt(&object.name).await
                    })
                    .await?;
                Ok(match found {
                    None => ProbeResult::Done(()),
                    Some(found) => ProbeResult::Missing(format!(
                        "{object} {}",
                        deletion_state(found.finalizers())
                    )),
                })
            })
            .await
    }

    /// Returns the operator's deployment Jobs in a namespace, except for the Job named `except`.
    /// The other Jobs belong to other versions of the operator.
    ///
    /// # Errors
    /// Fails if the Jobs cannot be listed.
    pub async fn other_jobs(
        &self,
        namespace: &str,
        except: Option<&str>,
    ) -> Result<Vec<ManifestObject>> {
        let api = Api::<Job>::namespaced(self.client.clone(), namespace);
        let all = self
            .retry_request(&format!("listing the Jobs in {namespace}"), async || {
                api.list_metadata(&ListParams::default())
                    .await
                    .map(|l| l.items)
            })
            .await?;

        Ok(all
            .iter()
            .map(kube::ResourceExt::name_any)
            .filter(|name| name.starts_with(names::JOB_PREFIX) && Some(name.as_str()) != except)
            .map(|name| ManifestObject::job(name, namespace))
            .collect())
    }

    /// Finds the objects that a user or another tool has created in a namespace, and the APIs whose
    /// objects cannot be listed.
    ///
    /// # Errors
    /// Fails if the API groups or the objects cannot be listed.
    pub async fn namespace_contents(&self, namespace: &str) -> Result<NamespaceContents> {
        let description = format!("listing the objects in namespace {namespace}");

        let mut groups = vec![
            self.retry_request(&description, async || {
                discovery::group(&self.client, ApiGroup::CORE_GROUP).await
            })
            .await?,
        ];
        let listed = self
            .retry_request(&description, async || self.client.list_api_groups().await)
            .await?;
        let (served, unavailable_apis) = discover_groups(&self.client, &listed).await;
        groups.extend(served);

        let mut found = Vec::new();
        for (resource, capabilities) in groups.iter().flat_map(ApiGroup::recommended_resources) {
            // Resources that cannot be deleted, such as metrics and reviews, hold no user data.
            let is_stored = [verbs::LIST, verbs::DELETE]
                .iter()
                .all(|v| capabilities.supports_operation(v));
            if capabilities.scope == Scope::Cluster || !is_stored {
                continue;
            }

            let api =
                Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &resource);
            let list = async || match api.list_metadata(&ListParams::default()).await {
                Ok(all) => Ok(all.items),
                Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
                Err(e) => Err(e),
            };
            let all = self.retry_request(&description, list).await?;

            let foreign = all
                .iter()
                .filter(|o| is_foreign(&resource.kind, &o.metadata));
            found.extend(foreign.map(|o| format!("{} {}", resource.kind, o.name_any())));
        }

        found.sort();
        found.dedup();
        Ok(NamespaceContents {
            foreign_objects: found,
            unavailable_apis,
        })
    }

    /// Deletes all objects of a kind in all namespaces, and waits until the deleted objects no
    /// longer exist. Returns the number of deleted objects.
    ///
    /// # Errors
    /// Fails if an object still exists at the deadline. The error lists the finalizers of that
    /// object.
    pub async fn delete_all(&self, gvk: &GroupVersionKind) -> Result<usize> {
        let Some((resource, scope)) = self.served_kind(gvk).await? else {
            return Ok(0);
        };

        let all = Api::<DynamicObject>::all_with(self.client.clone(), &resource);
        let description = format!("listing {} objects", gvk.kind);
        let list = async || all.list(&ListParams::default()).await.map(|l| l.items);
        let found = self.retry_request(&description, list).await?;

        for object in &found {
            let api = match (&scope, object.namespace()) {
                (Scope::Namespaced, Some(namespace)) => {
                    Api::namespaced_with(self.client.clone(), &namespace, &resource)
                }
                _ => all.clone(),
            };
            let name = object.name_any();
            self.retry_request(&format!("deleting {} {name}", gvk.kind), async || {
                delete_if_present(&api, &name, &DeleteParams::default()).await
            })
            .await?;
        }

        let awaited = format!("all {} objects to be deleted", gvk.kind);
        self.host
            .wait_for("deletion", &awaited, async || {
                let current = self.retry_request(&description, list).await?;
                let remaining = current
                    .iter()
                    .find(|o| found.iter().any(|f| f.uid() == o.uid()));
                Ok(match remaining {
                    None => ProbeResult::Done(()),
                    Some(remaining) => ProbeResult::still_missing(format!(
                        "{} still exists (finalizers: [{}])",
                        remaining.name_any(),
                        remaining.finalizers().join(", ")
                    )),
                })
            })
            .await?;

        Ok(found.len())
    }
}

fn describe_discovery(gvk: &GroupVersionKind) -> String {
    format!("discovering the kind {} in {}", gvk.kind, gvk.api_version())
}

/// Returns true if two versions of an object are equal, ignoring `status`, `managedFields` and
/// `resourceVersion`.
fn is_same_content(before: &DynamicObject, after: &DynamicObject) -> bool {
    desired_content(before) == desired_content(after)
}

/// Returns an object without the fields that the server maintains: `status`, `managedFields` and
/// `resourceVersion`.
fn desired_content(object: &DynamicObject) -> Value {
    let mut object = object.clone();
    object.metadata.managed_fields = None;
    object.metadata.resource_version = None;
    let mut value = serde_json::to_value(object).unwrap_or_default();
    if let Value::Object(fields) = &mut value {
        fields.remove("status");
    }
    value
}

/// Discovers every version of the listed API groups. Returns the served versions, and the names of
/// the unavailable versions. A version whose CRD has just been deleted is in neither list.
async fn discover_groups(client: &Client, listed: &APIGroupList) -> (Vec<ApiGroup>, Vec<String>) {
    let mut served = Vec::new();
    let mut unavailable = Vec::new();
    for version in listed.groups.iter().flat_map(|group| &group.versions) {
        let Ok(parsed) = version.group_version.parse() else {
            continue;
        };
        match discover_group(client, &parsed).await {
            Ok(group) => served.push(group),
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(_) => unavailable.push(version.group_version.clone()),
        }
    }
    (served, unavailable)
}

/// Discovers the resources of an API group. Retries transient errors only briefly, because an
/// aggregated API such as metrics-server can be permanently unavailable.
async fn discover_group(client: &Client, version: &GroupVersion) -> kube::Result<ApiGroup> {
    let discover = || discovery::pinned_group(client, version);
    RetryPolicy::every(Duration::from_secs(1))
        .with_timeout(GROUP_TIMEOUT)
        .run(discover, kubernetes::is_transient)
        .await
}

/// Describes a deleted object that still exists. The finalizers that Kubernetes adds during a normal
/// deletion do not count as blocking.
fn deletion_state(finalizers: &[String]) -> String {
    let normal = [
        "foregroundDeletion",
        "customresourcecleanup.apiextensions.k8s.io",
    ];
    if finalizers
        .iter()
        .all(|name| normal.contains(&name.as_str()))
    {
        "is being deleted".to_owned()
    } else {
        format!("is blocked by finalizers: {}", finalizers.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn group_discovery_is_retried_for_a_limited_time() {
        let fake = kubernetes_fake_api::FakeApi::default();
        let mut failures = 0..2_u32;
        fake.on(move |_, _| {
            let list = json!({ "groupVersion": "apps/v1", "resources": [] });
            let failure = failures
                .next()
                .map(|_| kubernetes_fake_api::status(503, "starting"));
            failure.or(Some((200, list)))
        });
        let (client, version) = (fake.client(), GroupVersion::gv("apps", "v1"));
        let group = discover_group(&client, &version).await.unwrap();
        assert_eq!(group.name(), "apps");

        fake.fail("GET", "/apis/apps/v1", 503);
        assert!(discover_group(&client, &version).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unavailable_api_is_distinguished_from_a_deleted_api() {
        let fake = kubernetes_fake_api::FakeApi::default();
        let resources = json!({ "groupVersion": "apps/v1", "resources": [] });
        fake.on(move |_, _| Some((200, resources.clone())));
        fake.fail("GET", "/apis/deleted.example.com/v1", 404);
        fake.fail("GET", "/apis/metrics.k8s.io/v1beta1", 503);
        let group = |name: &str, version: &str| {
            let version =
                json!({ "groupVersion": format!("{name}/{version}"), "version": version });
            json!({ "name": name, "versions": [version] })
        };
        let listed = json!({ "groups": [
            group("apps", "v1"),
            group("deleted.example.com", "v1"),
            group("metrics.k8s.io", "v1beta1"),
        ] });
        let listed = serde_json::from_value(listed).unwrap();
        let (served, unavailable) = discover_groups(&fake.client(), &listed).await;
        assert!(served.iter().map(ApiGroup::name).eq(["apps"]));
        assert_eq!(unavailable, ["metrics.k8s.io/v1beta1"]);
    }

    #[test]
    fn a_normal_deletion_is_not_blocked() {
        assert_eq!(
            deletion_state(&["foregroundDeletion".into()]),
            "is being deleted"
        );
        assert_eq!(
            deletion_state(&["a/b".into()]),
            "is blocked by finalizers: a/b"
        );
    }
}
