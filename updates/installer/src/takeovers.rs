//! Describes the hosts' automatic updaters that the operator replaces.

use std::collections::BTreeMap;

use config::shorten_names;
use serde::{Deserialize, Serialize};
use system::{Error, Result};

/// The effect of the operator on the automatic updater of a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Takeover {
    /// The value describes the updater and its policy.
    Replaces(String),
    /// The host keeps its updater, because the update agent lacks this fact about the node.
    LacksFact(String),
}

/// Groups the automatic updater of each host by policy, with one line for each policy.
pub fn describe_takeovers<'a>(
    results: impl IntoIterator<Item = (&'a str, Result<Option<Takeover>>)>,
) -> Vec<String> {
    let mut updaters = BTreeMap::<Takeover, Vec<&str>>::new();
    for (host, result) in results {
        let unknown = |e: Error| {
            let updater = format!("an unknown updater, if any: {}", e.chain());
            Some(Takeover::Replaces(updater))
        };
        if let Some(updater) = result.unwrap_or_else(unknown) {
            updaters.entry(updater).or_default().push(host);
        }
    }

    let lines = updaters.into_iter().map(|(takeover, hosts)| {
        let effect = match takeover {
            Takeover::Replaces(updater) => format!("take over from {updater}"),
            Takeover::LacksFact(fact) => format!("keep the host's own updater: {fact}"),
        };
        let effect = effect.replace(char::is_control, " ");
        format!("on {}, {effect}", shorten_names(&hosts))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeovers_are_grouped_by_policy_and_show_failed_queries() {
        let dnf = || Ok(Some(Takeover::Replaces("dnf-automatic".into())));
        let failed = Err(Error::failed("timed out"));
        let results = [("a", dnf()), ("b", Ok(None)), ("c", dnf()), ("d", failed)];
        insta::assert_snapshot!(describe_takeovers(results).join("\n"), @"
        on d, take over from an unknown updater, if any: timed out
        on a, c, take over from dnf-automatic
        ");
    }

    #[test]
    fn a_node_with_a_missing_fact_keeps_its_updater() {
        let takeover = Takeover::LacksFact("the kubelet is unknown".into());
        assert_eq!(
            describe_takeovers([("a", Ok(Some(takeover)))]),
            ["on a, keep the host's own updater: the kubelet is unknown"]
        );
    }
}
