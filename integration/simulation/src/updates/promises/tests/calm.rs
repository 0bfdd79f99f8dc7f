use super::stage::Stage;
use crate::S1;
use crate::updates::promises::Action;

pub fn installation_of_a_job_that_starts_after_the_window(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    stage.pass(if violates { "4h" } else { "3h59m" });
    stage.start_job(S1);
    stage.pass("10m");
    stage.act(S1, Action::Installation);
    stage
}

pub fn installation_after_a_request_has_expired(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\nrun 1d\nupdate-now s1");
    stage.pass(if violates { "1h" } else { "59m" });
    stage.start_job(S1);
    stage.act(S1, Action::Installation);
    stage
}

/// Acts outside a window, an hour or almost an hour after a failure.
fn act_after_a_failure(action: Action, has_worked_for_an_hour: bool) -> Stage {
    let mut stage =
        Stage::new("cluster servers=1\nrun 1d\nbreak-host s1 breaks=dns\nrepair-host s1");
    stage.pass(if has_worked_for_an_hour { "1h" } else { "59m" });
    stage.start_job(S1);
    stage.act(S1, action);
    stage
}

pub fn cordon_of_a_node_that_works_again(violates: bool) -> Stage {
    act_after_a_failure(Action::Cordon, violates)
}

pub fn rollback_of_a_node_that_works_again(violates: bool) -> Stage {
    act_after_a_failure(Action::Rollback, violates)
}

pub fn reboot_of_a_node_that_works_again(violates: bool) -> Stage {
    act_after_a_failure(Action::Reboot, violates)
}

pub fn reboot_loop(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\nbreak-host s1 breaks=dns");
    for _ in 0..20 {
        stage.act(S1, Action::Reboot);
    }
    stage.pass(if violates { "23h59m" } else { "24h" });
    stage.act(S1, Action::Reboot);
    stage
}

pub fn installation_after_a_request_for_a_package_has_expired(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\npublish tool\nupdate-now s1 package=tool");
    stage.pass(if violates { "24h" } else { "23h59m" });
    stage.start_job(S1);
    stage.act(S1, Action::Installation);
    stage
}
