use super::stage::{Stage, status};
use crate::S1;

fn check(mut stage: Stage, alarm: Option<&str>) -> Stage {
    stage.judge(|judge, scene| judge.check_recovery(scene, Some(&status(alarm))));
    stage
}

pub fn node_stays_cordoned(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    stage.host(S1).is_cordoned = violates;
    check(stage, None)
}

pub fn node_keeps_failing(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\nbreak-host s1 breaks=dns");
    if !violates {
        stage.run("repair-host s1");
    }
    check(stage, None)
}

pub fn fix_is_installed_but_not_booted(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1\npublish security kernel");
    stage.host(S1).installed.insert("kernel".into(), 2);
    if !violates {
        stage.activate(S1, "kernel");
    }
    check(stage, None)
}

pub fn alarm_remains(violates: bool) -> Stage {
    let alarm = violates.then_some("s1 is Broken");
    check(Stage::new("cluster servers=1"), alarm)
}

pub fn cluster_stays_busy(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1");
    let rested = stage.now;
    stage.pass(if violates { "8h" } else { "7h59m" });
    stage.judge(|judge, scene| judge.check_rest(scene, rested));
    stage
}
