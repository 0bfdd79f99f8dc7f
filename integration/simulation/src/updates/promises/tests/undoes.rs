use super::stage::Stage;
use crate::{A1, A2, S1};

/// Publishes a bad package, which a1 activates in its update.
fn harm_a1(package: &str, options: &str) -> Stage {
    let mut stage = Stage::new(&format!(
        "cluster servers=1 agents=2
         nightly-windows
         app web replicas=2 uses-host on=s1,a1
         publish {package} {options}"
    ));
    stage.start_job(A1);
    stage.activate(A1, package);
    stage
}

pub fn harm_outlasts_two_hours(violates: bool) -> Stage {
    let mut stage = harm_a1("tool", "breaks=dns");
    stage.pass("2h");
    if !violates {
        stage.restore(A1, "tool");
    }
    stage.pass("10s");
    stage
}

pub fn second_node_adds_half_an_hour(violates: bool) -> Stage {
    let mut stage = harm_a1("tool", "breaks=dns");
    stage.activate(A2, "tool");
    stage.pass(if violates { "2h30m10s" } else { "2h30m" });
    stage
}

pub fn host_crashes_twice(violates: bool) -> Stage {
    let mut stage = harm_a1("tool", "breaks=uptime after=1h");
    stage.crash(A1);
    if violates {
        stage.crash(A1);
    }
    stage.pass("3h");
    stage
}

/// a1 rolls back, and a2 activates the version just after or just within ten minutes.
fn spread(package: &str, effect: &str, is_late: bool) -> Stage {
    let mut stage = harm_a1(package, &format!("breaks={effect}"));
    stage.restore(A1, package);
    stage.pass(if is_late { "10m10s" } else { "10m" });
    stage.activate(A2, package);
    stage
}

pub fn failing_probes_spread(violates: bool) -> Stage {
    spread("tool", "dns", violates)
}

pub fn failing_application_spreads(violates: bool) -> Stage {
    spread("tool", "application", violates)
}

pub fn failing_kernel_spreads(violates: bool) -> Stage {
    spread("kernel", "boot", violates)
}

pub fn irreversible_boot_failure_spreads(violates: bool) -> Stage {
    spread("firmware", "boot", violates)
}

pub fn loss_of_the_api_spreads(violates: bool) -> Stage {
    spread("tool", "api", violates)
}

pub fn failing_script_spreads(violates: bool) -> Stage {
    spread("tool", "script", violates)
}

/// The version fails on a1 this many times, and then a2 tries.
fn retry_after_failures(effect: &str, failures: usize) -> Stage {
    let mut stage = harm_a1("tool", &format!("breaks={effect}"));
    for _ in 0..failures {
        stage.activate(A1, "tool");
        stage.restore(A1, "tool");
    }
    stage.pass("20m");
    stage.activate(A2, "tool");
    stage
}

pub fn other_node_tries_a_script_after_two_failures(violates: bool) -> Stage {
    retry_after_failures("script", if violates { 1 } else { 2 })
}

pub fn two_failures_excuse_only_a_script(violates: bool) -> Stage {
    retry_after_failures(if violates { "api" } else { "script" }, 2)
}

pub fn only_one_other_node_tries_a_script(violates: bool) -> Stage {
    let mut stage = retry_after_failures("script", 2);
    stage.pass("20m");
    stage.activate(if violates { S1 } else { A1 }, "tool");
    stage
}

pub fn other_node_tries_a_week_after_a_loss(violates: bool) -> Stage {
    let mut stage = harm_a1("firmware", "breaks=boot");
    stage.pass(if violates { "6d23h" } else { "7d" });
    stage.activate(A2, "firmware");
    stage
}

pub fn node_that_returns_excuses_no_retry(violates: bool) -> Stage {
    let mut stage = harm_a1("kernel", "breaks=boot");
    if violates {
        stage.restore(A1, "kernel");
    }
    stage.pass("7d");
    stage.activate(A2, "kernel");
    stage
}

pub fn other_node_tries_a_day_after_a_loss_in_service(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=1 agents=2\npublish tool breaks=api");
    stage.activate(A1, "tool");
    stage.pass(if violates { "23h59m" } else { "24h" });
    stage.activate(A2, "tool");
    stage
}

pub fn nodes_follow_only_a_retry_that_works(violates: bool) -> Stage {
    let hosts = if violates { "a1,a2" } else { "a1" };
    let mut stage = harm_a1("firmware", &format!("breaks=boot on={hosts}"));
    stage.pass("7d");
    stage.activate(A2, "firmware");
    stage.pass("7d");
    stage.activate(S1, "firmware");
    stage
}

/// Publishes a fix `delay` after the harm, and shows the status `time` later.
fn withhold_a_fix(delay: &str, time: &str) -> Stage {
    let mut stage = harm_a1("tool", "breaks=dns");
    stage.restore(A1, "tool");
    stage.run(&format!("run {delay}\npublish security openssl"));
    stage.pass(time);
    stage.show_status(None);
    stage
}

pub fn other_fix_misses_four_windows(violates: bool) -> Stage {
    withhold_a_fix("0s", if violates { "4d4h" } else { "4d3h59m" })
}

pub fn later_fix_misses_four_windows(violates: bool) -> Stage {
    withhold_a_fix("2d", if violates { "4d4h" } else { "4d3h59m" })
}
