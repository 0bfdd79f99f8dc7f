//! The validated name of a cluster.

use std::str::FromStr;

use derive_more::Display;

use crate::names::is_dns_label;
use crate::{ApiAddress, InvalidInput};

/// The name of a cluster: a DNS label (RFC 1123).
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub struct ClusterName(String);

impl ClusterName {
    /// Returns the cluster name for a generated config: `cluster-` and the host of `api`, with `-`
    /// in place of dots and colons, truncated to 63 characters.
    pub fn for_api(api: &ApiAddress) -> Self {
        let mut name = format!("cluster-{}", api.host()).replace(['.', ':'], "-");
        // Hosts consist of ASCII characters, so every index is a character boundary.
        name.truncate(63);
        Self(name.trim_end_matches('-').to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.len() <= 63 && is_dns_label(s) {
            return Ok(Self(s.to_owned()));
        }
        Err(InvalidInput::new(
            "cluster name",
            s,
            "must be a DNS label: at most 63 lowercase letters, digits and '-', starting and \
             ending with a letter or a digit",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_endpoint_gives_a_valid_cluster_name() {
        let label = "a".repeat(54);
        let api = ApiAddress::Endpoint(format!("{label}.example.org:6443").parse().unwrap());
        assert_eq!(
            format!("cluster-{label}").parse(),
            Ok(ClusterName::for_api(&api))
        );
    }
}
