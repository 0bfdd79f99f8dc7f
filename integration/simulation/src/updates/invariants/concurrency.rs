//! Checks how many nodes are updated at the same time.

use updates_api::api::UpdateManagerSpec;

use crate::updates::judge::Invariant;
use crate::updates::model::{Model, manager};
use crate::{HostId, NAMES, SERVERS, State};

impl Model {
    /// Checks the start of an update against `maxUnavailable`, and against the limit of one server.
    /// Only the updates of working hosts count, because an update of another host may never end.
    pub(in crate::updates) fn judge_start(&mut self, state: &State, id: HostId) {
        self.record_witnesses(id);
        self.judge.attempted.remove(&id);

        let spec: UpdateManagerSpec =
            serde_json::from_value(manager(state)["spec"].clone()).unwrap();
        let others = self.hosts.iter().filter(|(other, host)| {
            let is_updating = host.phase.as_ref().is_some_and(|phase| phase != "Broken");
            **other != id && is_updating && !self.judge.troubled.contains(other)
        });
        let others: Vec<_> = others.map(|(other, _)| *other).collect();

        let text = if others.len() >= spec.max_unavailable.count_of(self.hosts.len()) {
            "exceeds maxUnavailable"
        } else if SERVERS.contains(&id) && others.iter().any(|other| SERVERS.contains(other)) {
            "overlaps with the update of another server"
        } else {
            return;
        };
        let text = format!("the update of {} {text}", NAMES[id]);
        self.violate(state.now, Invariant::DisruptionIsSafe, "concurrency", text);
    }
}
