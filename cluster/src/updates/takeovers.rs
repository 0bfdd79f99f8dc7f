//! Describes the hosts' automatic updaters that the operator would replace.

use config::HostSpec;
use config::json::read_or_default;
use host::job::operator::PreviewTakeover;
use updates_installer::takeovers::describe_takeovers;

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
