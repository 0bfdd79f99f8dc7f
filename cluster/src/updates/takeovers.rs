//! Describes the hosts' automatic updaters that the operator would replace.

use std::collections::BTreeMap;

use config::HostSpec;
use config::json::read_or_default;
use host::job::operator::PreviewTakeover;
use system::{Error, Result};

use crate::console::shorten_names;
use crate::hosts::set::HostSet;

/// Describes the automatic updaters that the operator would replace on `hosts`, with one line for
/// each distinct policy. `spec` is the spec of the `UpdateManager`.
pub async fn preview_takeovers<'a>(
    remote: &dyn HostSet,
    hosts: impl IntoIterator<Item = &'a HostSpec>,
    spec: &serde_json::Value,
) -> Vec<String> {
    let job: PreviewTakeover = read_or_default(spec);
    describe_takeovers(
        remote
            .call_all(hosts, &job)
            .await
            .into_iter()
            .map(|(host, result)| {
                (
                    if remote.is_local() {
                        "this host"
                    } else {
                        host.host.as_str()
                    },
                    result,
                )
            }),
    )
}

/// Groups the results of [`PreviewTakeover`] by policy.
pub fn describe_takeovers<'a>(
    results: impl IntoIterator<Item = (&'a str, Result<Option<String>>)>,
) -> Vec<String> {
    let mut updaters = BTreeMap::<String, Vec<&str>>::new();
    for (host, result) in results {
        let unknown = |e: Error| Some(format!("an unknown updater, if any: {}", e.chain()));
        if let Some(updater) = result.unwrap_or_else(unknown) {
            updaters.entry(updater).or_default().push(host);
        }
    }

    let lines = updaters.into_iter().map(|(updater, hosts)| {
        let updater = updater.replace(char::is_control, " ");
        format!("on {}, take over from {updater}", shorten_names(&hosts))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeovers_are_grouped_by_policy_and_show_failed_queries() {
        let dnf = || Ok(Some("dnf-automatic".to_owned()));
        let failed = Err(Error::failed("timed out"));
        let results = [("a", dnf()), ("b", Ok(None)), ("c", dnf()), ("d", failed)];
        insta::assert_snapshot!(describe_takeovers(results).join("\n"), @"
        on d, take over from an unknown updater, if any: timed out
        on a, c, take over from dnf-automatic
        ");
    }
}
