//! Runs the add-ons that take part in a drain.

use super::model::Model;
use crate::State;

impl Model {
    /// Lets the operators react to the pods and the cordons of this tick.
    pub(super) fn tick_addons(&mut self, state: &mut State) {
        let now = state.now;
        for (host, text) in self.workloads.run_storage(now) {
            self.timeline.change(now, host, text);
        }

        for (host, pod) in self.workloads.finish_jobs(now) {
            self.timeline
                .change(now, host, format_args!("{pod} finishes"));
        }

        if state.api_server(0).is_some() {
            self.workloads.rewrite_budgets();
            if let Some(index) = self.workloads.restart_marked_pod(now) {
                let pod = &self.workloads.pods[index];
                if let Some(host) = pod.host() {
                    let text = format!("the operator of {} restarts the pod", pod.name);
                    self.timeline.change(now, host, text);
                }
                self.ledger.cost.evictions += 1;
            }
        }
        self.workloads.publish(state);
    }
}
