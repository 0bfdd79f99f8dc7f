//! Reports of update agents that lack many packages, without a running simulation.

use anyhow::Result;
use jiff::{SignedDuration, Timestamp};
use kube::api::{Api, DynamicObject, ListParams};
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::{Value, json};
use updates_api::api::{MAX_HISTORY_LEN, NodeUpdate};
use updates_api::names;

use super::agent::{KERNEL, first_report};
use super::objects::Write;
use super::simulator::send_all;
use super::{kind, package};

/// The name of each `NodeUpdate`, with the check that its spec requests.
#[derive(Debug)]
pub struct Reporters(Vec<(String, Value)>);

impl Reporters {
    /// Returns `None` until the controller has created `count` objects.
    pub async fn list(client: &Client, count: u16) -> Result<Option<Self>> {
        let updates = kind(names::GROUP, "NodeUpdate");
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), names::NAMESPACE, &updates);
        let all = api.list(&ListParams::default()).await?.items;

        let check = |u: &DynamicObject| (u.name_any(), u.data["spec"]["check"].clone());
        Ok((all.len() == usize::from(count)).then(|| Self(all.iter().map(check).collect())))
    }

    /// Makes every node lack the same number of `packages`, including a kernel.
    pub async fn report(&self, client: &Client, packages: u16) -> Result<()> {
        let now = Timestamp::now();
        let (available, history) = (available(packages, now), history(now));
        let path = NodeUpdate::url_path(&(), Some(names::NAMESPACE));

        let writes = self.0.iter().map(|(name, check)| {
            let mut status = first_report(check, false, now);
            status["reportedAt"] = json!(now);
            status["packages"]["available"] = available.clone();
            status["history"] = history.clone();
            Write::status(path.clone(), name.clone(), status)
        });
        send_all(client, writes).await
    }
}

/// Returns updates that are due in every stage. Every fifth is a security fix.
fn available(count: u16, now: Timestamp) -> Value {
    let since = now - SignedDuration::from_hours(60 * 24);
    let names = std::iter::once(KERNEL.to_owned()).chain((1..usize::from(count)).map(package));
    names
        .enumerate()
        .map(|(n, name)| {
            let stem = name.rsplitn(3, '-').last().unwrap_or_default();
            let installed = format!("{stem}-0-0.el9.x86_64");
            let mut update = json!({ "name": name, "installed": installed, "since": since });
            if n.is_multiple_of(5) {
                update["security"] = json!({ "names": [format!("CVE-2026-{}", 1000 + n)] });
            }
            update
        })
        .collect()
}

/// Returns a full history of weekly updates, each of which has taken 10 minutes.
fn history(now: Timestamp) -> Value {
    (1..)
        .take(MAX_HISTORY_LEN)
        .map(|weeks: i64| {
            let start = now - SignedDuration::from_hours(weeks * 7 * 24);
            json!({
                "transaction": format!("{weeks:016x}"), "packages": 5, "patches": 0, "rebooted": true,
                "startedAt": start, "finishedAt": start + SignedDuration::from_mins(10),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use updates_api::PackageId;
    use updates_api::api::{AvailableUpdate, UpdateRun};

    use super::*;

    #[test]
    fn the_listing_and_the_history_are_valid() {
        let now = Timestamp::now();
        let builds: Vec<AvailableUpdate<PackageId>> =
            serde_json::from_value(available(50, now)).unwrap();
        assert_eq!(builds.len(), 50);
        for build in builds {
            assert!(build.installed.unwrap().is_same_package(&build.name));
        }

        let runs: Vec<UpdateRun> = serde_json::from_value(history(now)).unwrap();
        assert_eq!(runs.len(), MAX_HISTORY_LEN);
    }
}
