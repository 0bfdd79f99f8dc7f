//! The wire format of a job. `host::job` defines the jobs and their result types.

use std::fmt;

use config::ApiHost;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, ErrorReason, Result};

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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The VIP or the host part of the endpoint, which identifies the cluster until the CA is known.
    /// `None` on a host without a membership record, and for a job that can move the address.
    pub api: Option<ApiHost>,
    /// The SHA-256 of the server CA certificate in hexadecimal. `None` if the CA is not known yet.
    pub ca: Option<String>,
}

impl ClusterIdentity {
    /// Checks that a host with the identity `actual` belongs to this cluster.
    ///
    /// # Errors
    /// Refuses with [`ErrorReason::OtherCluster`] if the CAs differ. If one of the CAs is unknown,
    /// refuses if the API addresses differ.
    pub fn check(&self, actual: &Self) -> Result<()> {
        if let (Some(actual), Some(expected)) = (&actual.ca, &self.ca) {
            if actual != expected {
                return Err(other_ca_error());
            }
            return Ok(());
        }

        match (&actual.api, &self.api) {
            (Some(actual), Some(expected)) if actual != expected => Err(Error::refused(format!(
                "the host uses the API address {actual} instead of {expected}, and may belong to \
                 another cluster"
            ))
            .with_reason(ErrorReason::OtherCluster)
            .hint(
                "if you changed `vip` or `endpoint` in cluster.yaml, run `smartup apply` to move \
                 the cluster to the new address. If the host is listed by mistake, delete its entry",
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the refusal for a host whose CA differs from the CA of the cluster.
pub fn other_ca_error() -> Error {
    Error::refused(
        "the host belongs to another cluster: the CA on the host differs from the CA on the other \
         hosts",
    )
    .with_reason(ErrorReason::OtherCluster)
    .hint(
        "check the host's address in cluster.yaml. If the host is listed by mistake, \
         delete its entry",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_address_decides_only_if_a_ca_is_unknown() {
        let identity = |api: &str, ca: Option<&str>| ClusterIdentity {
            api: api.parse().ok(),
            ca: ca.map(str::to_owned),
        };
        let expected = identity("10.0.0.10", Some("a"));
        for (api, ca, is_other) in [
            ("10.0.0.10", Some("a"), false),
            ("10.0.0.10", None, false),
            ("10.0.0.10", Some("b"), true),
            ("10.0.0.20", Some("a"), false),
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
