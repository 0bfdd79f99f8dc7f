//! Recovers: after a repair, the cluster returns to normal without further help.

use jiff::Timestamp;

use super::harm::works;
use super::{Judge, Promise, Scene, Status, needs_action};
use crate::NAMES;
use crate::updates::truth::Power;

impl Scene<'_> {
    /// Returns the time by which a cluster that is repaired now must have recovered.
    pub fn recovery_deadline(&self) -> Timestamp {
        let windows = if self.windows.is_weekly() { 3 } else { 7 };
        self.windows.closing_after(self.now, windows)
    }
}

impl Judge {
    pub fn check_recovery(&mut self, scene: &Scene<'_>, status: Option<&Status>) {
        for (id, host) in scene.hosts {
            if host.power != Power::On || host.is_cordoned || !works(scene, *id) {
                let text = format!("{} does not serve after the repair", NAMES[*id]);
                self.violate(Promise::Recovers, "node", text);
            }
        }

        for (fix, _) in scene.missing_fixes() {
            let text = format!("the fix {fix} is missing after the repair");
            self.violate(Promise::Recovers, "fix", text);
        }

        if status.is_none_or(|status| needs_action(&status.verdict)) {
            let text = "an alarm remains after the repair".into();
            self.violate(Promise::Recovers, "alarm", text);
        }
    }
}
