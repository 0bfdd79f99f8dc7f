//! The wire format of a job. `lifecycle::job` defines the jobs and their result types.

use std::fmt;

use cluster::ApiHost;
use engine::{Context as _, Error, ErrorReason, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A request that runs a job on a host, with the identity of the cluster for which the job is
/// intended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobRequest {
    /// The name that selects the job type on the host.
    pub job: String,
    /// The cluster for which the job is intended. `None` if the user runs the command on the host.
    pub cluster: Option<ClusterIdentity>,
    /// If true, the host runs the checks of the job, and returns a description of its changes.
    pub dry_run: bool,
    /// The parameters of the job.
    pub input: Payload,
    /// True if the host also sends its debug log to the control side.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forward_logs: bool,
}

/// A serialized value whose type is determined by the job. `Debug` hides the content, which can
/// include secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Payload(serde_json::Value);

impl Payload {
    /// Serializes `value`.
    ///
    /// # Errors
    /// Fails if `value` has no JSON representation, such as a path that is not UTF-8.
    pub fn encode(value: &impl Serialize) -> Result<Self> {
        let value = serde_json::to_value(value);
        value.map(Self).context("cannot serialize a job message")
    }

    /// Deserializes the value.
    ///
    /// # Errors
    /// Fails if the value does not have the type `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T> {
        T::deserialize(&self.0).context("cannot parse a job message")
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// The values that distinguish a cluster from other clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The API address that identifies the cluster: the VIP, or the host part of the endpoint.
    pub api: ApiHost,
    /// The SHA-256 of the server CA certificate in hexadecimal. `None` if the CA is not known yet.
    pub ca: Option<String>,
}

impl ClusterIdentity {
    /// Checks that a host with the identity `actual` belongs to this cluster.
    ///
    /// # Errors
    /// Refuses with [`ErrorReason::OtherCluster`] if the API addresses differ, or if both CAs are
    /// known and differ.
    pub fn check(&self, actual: &Self) -> Result<()> {
        if actual.api != self.api {
            let (actual, expected) = (&actual.api, &self.api);
            let difference = format!("the host uses the API address {actual}, not {expected}");
            return Err(other_cluster_error(&difference));
        }
        match (&actual.ca, &self.ca) {
            (Some(actual), Some(expected)) if actual != expected => Err(other_ca_error()),
            _ => Ok(()),
        }
    }
}

/// Returns the refusal for a host whose CA differs from the CA of the cluster.
pub fn other_ca_error() -> Error {
    other_cluster_error("the CA on the host differs from the CA on the other hosts")
}

fn other_cluster_error(difference: &str) -> Error {
    Error::refused(format!("the host belongs to another cluster: {difference}"))
        .with_reason(ErrorReason::OtherCluster)
        .hint(
            "check the host's address and `vip` or `endpoint` in cluster.yaml (the API address of \
             an existing cluster cannot be changed). If the host is listed by mistake, delete its \
             entry",
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_different_api_address_or_ca_is_another_cluster() {
        let identity = |api: &str, ca: Option<&str>| ClusterIdentity {
            api: api.parse().unwrap(),
            ca: ca.map(str::to_owned),
        };
        let expected = identity("10.0.0.10", Some("a"));
        for (api, ca, is_other) in [
            ("10.0.0.10", Some("a"), false),
            ("10.0.0.10", None, false),
            ("10.0.0.10", Some("b"), true),
            ("10.0.0.20", Some("a"), true),
            ("10.0.0.20", None, true),
            ("lb.example.org", None, true),
        ] {
            let reason = expected
                .check(&identity(api, ca))
                .err()
                .and_then(|e| e.reason);
            assert_eq!(reason, is_other.then_some(ErrorReason::OtherCluster));
        }
    }

    #[test]
    fn debug_output_hides_the_payload() {
        let payload = Payload::encode(&"s3cret").unwrap();
        assert!(!format!("{payload:?}").contains("s3cret"));
        assert_eq!(payload.decode::<String>().unwrap(), "s3cret");
    }
}
