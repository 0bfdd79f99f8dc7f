//! The times at which the wall clock stops during a jump.

use jiff::Timestamp;
use serde_json::Value;

use crate::State;
use crate::updates::calendar::{self, CHECK_INTERVAL, HOUR, MINUTE};
use crate::updates::cluster::{Pod, Storage};
use crate::updates::model::{Model, manager, node_update};

/// Returns true if the cluster publishes its rollout status.
pub(super) fn shares_status(state: &State) -> bool {
    manager(state)["spec"]["rollout"]["shareStatus"] == true
}

/// Returns the next time at which the wall clock can make smartup or a fault act, or at which
/// the judge must look.
pub(super) fn next_stop(model: &Model, state: &State) -> Timestamp {
    let now = state.now;
    let time = |value: &Value| value.as_str()?.parse::<Timestamp>().ok();
    // The updates of a short window can outlast that window. A shared status expires after two hours.
    let busy_until = model.windows.last_opening(now) + model.windows.duration.max(4 * HOUR);
    let period = if now < busy_until || shares_status(state) {
        HOUR
    } else {
        model.windows.period
    };

    let checks = model.hosts.keys().filter_map(|host| {
        Some(time(&node_update(state, *host)["status"]["packages"]["checkedAt"])? + CHECK_INTERVAL)
    });
    // The hosts repeat a failed check, at least once an hour.
    let retry = (now < model.mirror_down_until + 2 * HOUR).then_some(now + 10 * MINUTE);
    // Outside a window, the end of a wait only changes the status.
    let waits = manager(state)["status"]["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|node| time(&node["rpmPackages"]["until"]))
        .filter(|until| model.windows.is_open(*until));

    let onsets = model
        .hosts
        .values()
        .flat_map(|host| host.onsets.values().copied());

    let experiments = model
        .hosts
        .keys()
        .map(|host| &node_update(state, *host)["spec"]["watch"])
        .filter(|watch| watch["subject"] != "Update")
        .filter_map(|watch| time(&watch["until"]));
    let rebuilds = model
        .workloads
        .storage
        .iter()
        .flat_map(Storage::rebuild_ends);
    checks
        .chain(retry)
        .chain(waits)
        .chain(rebuilds)
        .chain(model.workloads.pods.iter().filter_map(Pod::job_end))
        .chain(experiments)
        .chain(onsets)
        .chain(model.judge.deadlines())
        .filter(|stop| now < *stop)
        .fold(
            calendar::next_multiple(now, period).min(now + CHECK_INTERVAL),
            Timestamp::min,
        )
}
