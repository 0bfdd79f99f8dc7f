use super::stage::Stage;
use crate::updates::promises::Action;
use crate::{A1, S1};

fn status_without_the_fix(windows: &str, time: &str) -> Stage {
    let mut stage = Stage::new(&format!(
        "cluster servers=1\n{windows}\npublish security openssl\nrun {time}"
    ));
    stage.show_status(None);
    stage
}

pub fn fix_is_late_with_nightly_windows(violates: bool) -> Stage {
    let time = if violates { "3d4h10s" } else { "3d4h" };
    status_without_the_fix("nightly-windows", time)
}

pub fn fix_is_late_with_weekly_windows(violates: bool) -> Stage {
    status_without_the_fix("", if violates { "9d4h10s" } else { "9d4h" })
}

/// Announces a fix for 02:00, lets `change` happen at that time, and shows the status an hour later.
fn state_a_date(change: impl FnOnce(&mut Stage)) -> Stage {
    let mut stage = Stage::new("cluster servers=1 agents=1\npublish security openssl");
    let verdict = "1 security fix will be installed starting on Sunday 2027-01-10 at 02:00 UTC. \
                   No action is needed.";
    stage.judge(|judge, scene| judge.on_verdict(scene, verdict));

    stage.pass("1h");
    change(&mut stage);
    stage.pass("1h");
    stage.show_status(None);
    stage
}

pub fn no_fix_arrives_on_the_date(violates: bool) -> Stage {
    state_a_date(|stage| {
        if !violates {
            stage.activate(A1, "openssl");
        }
    })
}

pub fn date_lapses_if_a_waiting_node_leaves(violates: bool) -> Stage {
    state_a_date(|stage| stage.run(if violates { "" } else { "leave a1" }))
}

pub fn person_is_called(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    stage.show_status(violates.then_some("s1 is Broken"));
    stage
}

pub fn node_rolls_back_without_a_fault(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    stage.run(if violates {
        "publish tool"
    } else {
        "publish tool breaks=dns"
    });
    stage.act(S1, Action::Rollback);
    stage
}

pub fn node_reboots_twice_in_a_window(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\nnightly-windows");
    stage.act(S1, Action::Reboot);
    stage.pass(if violates { "3h" } else { "24h" });
    stage.act(S1, Action::Reboot);
    stage
}

pub fn only_a_request_excuses_a_second_reboot(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    stage.act(S1, Action::Reboot);
    if !violates {
        stage.run("update-now s1");
    }
    stage.start_job(S1);
    stage.act(S1, Action::Reboot);
    stage
}

/// An application without the option `on` has no pod.
pub fn stateless_service_has_no_pod(violates: bool) -> Stage {
    let pods = if violates { "" } else { "on=a1" };
    Stage::new(&format!(
        "cluster servers=1 agents=1\napp web service {pods}"
    ))
}

pub fn outage_counts_only_with_a_second_node(violates: bool) -> Stage {
    let agents = usize::from(violates);
    Stage::new(&format!(
        "cluster servers=1 agents={agents}\napp web service"
    ))
}

/// Only a Job that outlasts the waits may be killed.
pub fn eviction_kills_a_job(violates: bool) -> Stage {
    let time = if violates { "2h59m" } else { "3h" };
    let mut stage = Stage::new(&format!("cluster servers=1\njob backup on=s1 takes={time}"));
    stage.act(S1, Action::Eviction(0));
    stage
}

pub fn reboot_kills_a_job(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\njob backup on=s1 takes=20m");
    stage.pass(if violates { "19m" } else { "20m" });
    stage.act(S1, Action::Reboot);
    stage
}
