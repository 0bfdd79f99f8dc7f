//! Issues the emergency stop at each tick of a good and of a bad update. The judge checks "Safe", and its
//! own scenes show that an action after the stop is a violation.

use integration_simulation::updates::Script;

use crate::episodes::on_all_cores;

/// The simulation has one tick in this many seconds.
const TICK_SECONDS: usize = 10;

/// Issues the stop in the first `minutes` of the window, with and without a controller afterwards. Without
/// `SIM_ALL`, only every `stride`th tick is tried.
fn sweep(setup: &str, minutes: usize, stride: usize) {
    let stride = match std::env::var_os("SIM_ALL") {
        Some(_) => 1,
        None => stride,
    };
    let times = (TICK_SECONDS..=minutes * 60).step_by(stride * TICK_SECONDS);

    on_all_cores(times.enumerate(), |(index, seconds)| {
        let controller = if index % 2 == 0 {
            ""
        } else {
            "stop-controller"
        };
        let text = format!(
            "{setup}\nrun until=window\nrun {seconds}s\nemergency-stop\n{controller}\nrun 45m\n\
             start-controller\nrun 10m\nresume\nrun 10m"
        );

        let outcome = text.parse::<Script>().unwrap().run();
        assert!(
            outcome.violations.is_empty(),
            "{text}\n{}",
            outcome.timeline
        );
    });
}

#[test]
fn the_stop_holds_in_a_good_update() {
    let setup = "cluster servers=1 agents=1
        set healthChecks.watchTime=0m
        app web service on=a1
        publish security libc reboot
        publish security kernel";
    sweep(setup, 6, 7);
}

/// `make test` runs this module only with `FULL=1`.
mod safety {
    #[test]
    fn the_stop_holds_in_a_bad_kernel() {
        let setup = "cluster servers=1 agents=1
            app web replicas=2 pdb=1
            publish security kernel breaks=pod-network";
        super::sweep(setup, 16, 17);
    }

    #[test]
    fn the_stop_holds_in_the_moves_of_a_search() {
        let setup = "cluster servers=1 agents=1
            app files on=s1 uses-host
            publish security kernel breaks=process";
        super::sweep(setup, 16, 17);
    }
}
