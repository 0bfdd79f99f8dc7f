//! Fair: smartup bans no good version.

use std::collections::BTreeSet;

use super::{Condition, Judge, Scene};

impl Judge {
    /// Checks the banned builds, which have the form `name=version`.
    pub fn on_bans(&mut self, scene: &Scene<'_>, bans: &BTreeSet<String>) {
        if !self.class.has_sound_hosts() {
            return;
        }

        for ban in bans {
            let is_justified = scene.builds.iter().filter(|b| b.is_bad()).any(|bad| {
                let is_other_half = bad.partner().as_ref() == Some(ban);
                *ban == bad.to_string() || is_other_half && !bans.contains(&bad.to_string())
            });
            if !is_justified {
                self.violate(Condition::Ban, format!("the good version {ban} is banned"));
            }
        }
    }
}
