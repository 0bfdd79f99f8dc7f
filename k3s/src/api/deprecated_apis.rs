//! Finds deprecated Kubernetes APIs that clients still use and that a newer release no longer
//! serves.

use std::collections::BTreeSet;
use std::path::Path;

use config::K3sVersion;
use kubernetes::describe_api_error;
use system::{Error, Result};

use crate::api::client::api_client;
use crate::{K3sHost, paths};

/// The metric in which the API server records requests to deprecated APIs
/// (kubernetes.io/docs/reference/using-api/deprecation-guide).
const METRIC: &str = "apiserver_requested_deprecated_apis{";

/// Returns the APIs that clients have requested since the local API server started and that
/// `version` no longer serves, for example `cronjobs.batch/v1beta1`.
///
/// # Errors
/// Fails if the local API server is unreachable or does not return its metrics, or if a sample of
/// the metric has an unknown format.
pub(crate) async fn removed_apis_in_use(
    k3s: &K3sHost,
    version: &K3sVersion,
) -> Result<BTreeSet<String>> {
    let client = api_client(k3s, Path::new(paths::KUBECONFIG), None).await?;
    let fail =
        |reason: String| Error::failed(format!("cannot read the API server metrics: {reason}"));
    let request = http::Request::get("/metrics")
        .body(Vec::new())
        .map_err(|e| fail(e.to_string()))?;
    let metrics = client
        .request_text(request)
        .await
        .map_err(|e| fail(describe_api_error(&e)))?;
    find_removed(&metrics, version.minor())
}

fn find_removed(metrics: &str, target: (u64, u64)) -> Result<BTreeSet<String>> {
    let mut removed = BTreeSet::new();
    for sample in metrics.lines().filter(|line| line.starts_with(METRIC)) {
        let api = DeprecatedApi::parse(sample)
            .ok_or_else(|| Error::failed(format!("cannot parse the metric '{sample}'")))?;
        if api.removed_in.is_some_and(|release| release <= target) {
            removed.insert(api.name);
        }
    }
    Ok(removed)
}

struct DeprecatedApi {
    name: String,
    /// The major and minor version of Kubernetes, or `None` if no removal is planned.
    removed_in: Option<(u64, u64)>,
}

impl DeprecatedApi {
    fn parse(sample: &str) -> Option<Self> {
        let (labels, _) = sample.strip_prefix(METRIC)?.split_once('}')?;
        let removed_in = match label_value(labels, "removed_release")? {
            "" => None,
            release => {
                let (major, minor) = release.split_once('.')?;
                Some((major.parse().ok()?, minor.parse().ok()?))
            }
        };

        let group = label_value(labels, "group")
            .filter(|g| !g.is_empty())
            .map_or_default(|g| format!(".{g}"));
        let name = format!(
            "{}{group}/{}",
            label_value(labels, "resource")?,
            label_value(labels, "version")?
        );
        Some(Self { name, removed_in })
    }
}

/// Returns the value of the label `name` from metric labels in the format `a="1",b="2"`.
fn label_value<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    labels
        .split("\",")
        .find_map(|l| l.strip_prefix(name)?.strip_prefix("=\""))
        .map(|v| v.trim_end_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_requested_apis_that_the_target_version_removes() {
        let metrics = r#"# TYPE apiserver_requested_deprecated_apis gauge
apiserver_requested_deprecated_apis{group="",removed_release="",resource="endpoints",subresource="",version="v1"} 1
apiserver_requested_deprecated_apis{group="flowcontrol.apiserver.k8s.io",removed_release="1.32",resource="flowschemas",subresource="status",version="v1beta3"} 1
apiserver_requested_deprecated_apis{group="storage.k8s.io",removed_release="1.40",resource="x",subresource="",version="v1beta1"} 1
apiserver_request_total{code="200"} 7
"#;
        let removed = |minor| {
            find_removed(metrics, (1, minor))
                .unwrap()
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert!(removed(31).is_empty());
        assert_eq!(
            removed(37),
            ["flowschemas.flowcontrol.apiserver.k8s.io/v1beta3"]
        );
    }

    #[test]
    fn an_unrecognized_sample_is_an_error() {
        for labels in [
            r#"removed_in="1.32",resource="x",version="v1""#,
            r#"removed_release="v1.32",resource="x",version="v1""#,
            r#"removed_release="1.32",kind="x",version="v1""#,
        ] {
            let error = find_removed(&format!("{METRIC}{labels}}} 1\n"), (1, 37)).unwrap_err();
            assert!(error.chain().contains(labels));
        }
    }
}
