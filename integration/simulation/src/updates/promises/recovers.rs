//! Recovers: after a repair, the cluster returns to normal without further help.

use std::time::Duration;

use jiff::Timestamp;

use super::harm::works;
use super::{Condition, Judge, Scene, Status, needs_action};
use crate::NAMES;
use crate::updates::calendar::HOUR;
use crate::updates::truth::Power;

/// The time within which a cluster must come to rest: twice a window. Otherwise, the run ends early.
pub(in crate::updates) const REST_TIMEOUT: Duration = HOUR.saturating_mul(8);

impl Scene<'_> {
    /// Returns the time by which a cluster that is repaired now must have recovered.
    pub fn recovery_deadline(&self) -> Timestamp {
        let windows = if self.windows.is_weekly() { 3 } else { 7 };
        self.windows.closing_after(self.now, windows)
    }
}

impl Judge {
    /// Checks a cluster that was last at rest, or last received a command, at `rested`.
    pub fn check_rest(&mut self, scene: &Scene<'_>, rested: Timestamp) {
        if rested + REST_TIMEOUT <= scene.now {
            let text = "the cluster does not come to rest, so the run ends early".into();
            self.violate(Condition::NoRest, text);
        }
    }

    /// Records that the run has used up its real time.
    pub fn on_deadline(&mut self) {
        let text = "the run does not end in time, so it ends early".into();
        self.violate(Condition::NoRest, text);
    }

    pub fn check_recovery(&mut self, scene: &Scene<'_>, status: Option<&Status>) {
        for (id, host) in scene.hosts {
            if host.power != Power::On || host.is_cordoned || !works(scene, *id) {
                let text = format!("{} does not serve after the repair", NAMES[*id]);
                self.violate(Condition::NodeAfterRepair, text);
            }
        }

        for (fix, _) in scene.missing_fixes() {
            let text = format!("the fix {fix} is missing after the repair");
            self.violate(Condition::FixAfterRepair, text);
        }

        if status.is_none_or(|status| needs_action(&status.verdict)) {
            let text = "an alarm remains after the repair".into();
            self.violate(Condition::AlarmAfterRepair, text);
        }
    }
}
