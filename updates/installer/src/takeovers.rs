//! Describes the hosts' automatic updaters that the operator replaces.

use std::collections::BTreeMap;

use config::shorten_names;
use system::{Error, Result};

/// Groups the automatic updater of each host by policy, with one line for each policy.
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
