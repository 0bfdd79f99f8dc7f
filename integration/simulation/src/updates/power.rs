//! Shutdowns, power cuts and boots.

use std::time::Duration;

use super::model::Model;
use super::truth::{Effect, KERNEL, Power, kernel_version};
use crate::machine::Shutdown;
use crate::{HostId, State};

/// The time from the end of a shutdown until the kernel has started.
const BOOT_DELAY: Duration = Duration::from_secs(30);

impl Model {
    /// Completes the requested shutdowns, the crashes, and the boots that are due.
    pub(super) fn tick_power(&mut self, state: &mut State) {
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            if let Some(shutdown) = state.hosts[id].machine.shutdown {
                self.timeline.change(state.now, id, "reboot");
                self.observe_reboot(state.now, id);
                self.workloads
                    .stop_host(id, shutdown == Shutdown::Graceful, state);

                state.power_off(id);
                let installed = &self.hosts[&id].installed;
                let delay = self
                    .builds
                    .iter()
                    .filter(|build| installed[&build.name] == build.version)
                    .filter_map(|build| build.boot_time)
                    .max();
                let delay = self.hosts[&id].shutdown_time + delay.unwrap_or(BOOT_DELAY);
                self.set_power(id, Power::Booting(state.now + delay));
            } else if matches!(self.hosts[&id].power, Power::Booting(at) if at <= state.now) {
                self.boot(state, id);
            } else if self.workloads.nodes[&id].effects.contains(&Effect::Uptime)
                && self.hosts[&id].power == Power::On
            {
                self.timeline.change(state.now, id, "crash");
                self.cut_power(state, id);
                self.restore_power(state, id);
            }
        }
    }

    pub(super) fn cut_power(&mut self, state: &mut State, id: HostId) {
        self.judge(state.now, |judge, scene| judge.on_crash(scene, id));

        self.workloads.stop_host(id, false, state);
        state.power_off(id);
        self.set_power(id, Power::Off);
    }

    pub(super) fn restore_power(&mut self, state: &State, id: HostId) {
        if matches!(self.hosts[&id].power, Power::Off | Power::Hung) {
            self.set_power(id, Power::Booting(state.now + BOOT_DELAY));
        }
    }

    fn set_power(&mut self, id: HostId, power: Power) {
        self.hosts.get_mut(&id).unwrap().power = power;
    }

    fn boot(&mut self, state: &mut State, id: HostId) {
        let entry = state.run_boot_loader(id);
        let (host, kernel) = (
            self.hosts.get_mut(&id).unwrap(),
            kernel_version(&entry.release),
        );
        host.booted = host.installed.clone();
        host.booted.insert(KERNEL.into(), kernel);

        if let Some(fault) = &mut host.own_fault {
            fault.acts_at_boot = false;
        }

        let fails = self.builds.iter().any(|build| {
            build.breaks(Effect::Boot) && build.affects(id, &host.installed, &host.booted)
        });
        let suffix = if state.is_in_trial_boot(id) {
            " on trial"
        } else {
            ""
        };
        self.timeline.change(
            state.now,
            id,
            format_args!("boot {KERNEL}={kernel}{suffix}"),
        );

        // A kernel that panics reboots only if its command line has a timeout.
        host.power = match (fails, entry.parameters.contains("panic=")) {
            (true, true) => Power::Booting(state.now + BOOT_DELAY),
            (true, false) => Power::Hung,
            (false, _) => {
                state.power_on(id);
                Power::On
            }
        };
    }
}
