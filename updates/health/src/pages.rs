//! Lists custom resources in pages.

use kube::Client;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ListParams, ObjectList, Request};
use updates_api::names::NAMESPACE;

/// The number of objects per request. Only one page is in memory at a time.
const PAGE_SIZE: u32 = 100;

/// Calls `visit` for each object that is not being deleted. Returns the number of all objects.
pub(crate) async fn visit_objects(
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

pub(crate) fn describe_list_error(resource: &str, error: &kube::Error) -> String {
    let cause = match error {
        kube::Error::Api(status) if status.code == 403 => format!(
            "forbidden; bind a ClusterRole that can list this resource to the ServiceAccount \
             {NAMESPACE}/smartup-controller, or correct the resource name"
        ),
        kube::Error::Api(status) if status.code == 404 => {
            "not found; compare apiVersion and resource with `kubectl api-resources`".into()
        }
        error => kubernetes::describe_api_error(error),
    };
    format!("cannot list {resource}: {cause}")
}

/// Returns the name of the check for one object, as `CHECK/NAMESPACE/NAME`.
pub(crate) fn object_check(check: &str, object: &DynamicObject) -> String {
    match object.namespace() {
        Some(namespace) => format!("{check}/{namespace}/{}", object.name_any()),
        None => format!("{check}/{}", object.name_any()),
    }
}
