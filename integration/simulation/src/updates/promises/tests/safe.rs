use super::stage::Stage;
use crate::updates::promises::Action;
use crate::{A1, A2, S2, S3};

/// Only the quorum limits the actions on these servers.
const SERVERS: &str = "cluster servers=3\nset maxUnavailable=3";
const KUBEADM: &str = "cluster servers=3\ndistribution kubeadm\nset maxUnavailable=3";
/// The window is always open.
const AGENTS: &str = "cluster servers=1 agents=2\nset maintenanceWindows=null";

pub fn reboot_while_a_server_is_down(violates: bool) -> Stage {
    let mut stage = Stage::new(SERVERS);
    stage.run("power-off s2");
    stage.pass(if violates { "2m" } else { "1m50s" });
    stage.act(S3, Action::Reboot);
    stage
}

pub fn reboot_while_a_server_reboots(violates: bool) -> Stage {
    let mut stage = Stage::new("cluster servers=3 agents=1\nset maxUnavailable=3");
    stage.start_boot(if violates { S2 } else { A1 });
    stage.act(S3, Action::Reboot);
    stage
}

pub fn reboot_while_a_failing_server_reboots(violates: bool) -> Stage {
    let mut stage = Stage::new(SERVERS);
    stage.run("break-host s2 breaks=dns\nrun 5m");
    if violates {
        stage.start_boot(S2);
    }
    stage.act(S3, Action::Reboot);
    stage
}

pub fn reboot_of_the_last_server_but_one(violates: bool) -> Stage {
    let mut stage = Stage::new(SERVERS);
    stage.run("power-off s1");
    if !violates {
        stage.run("power-off s2");
    }
    stage.pass("2m");
    stage.act(S3, Action::Reboot);
    stage
}

pub fn installation_that_disconnects_a_second_server(violates: bool) -> Stage {
    let mut stage = Stage::new(SERVERS);
    let effect = if violates { "api" } else { "dns" };
    stage.run(&format!(
        "publish tool breaks={effect}\npower-off s2\nrun 2m"
    ));
    stage.activate(S3, "tool");
    stage.act(S3, Action::Installation);
    stage
}

/// Reboots s3 of a kubeadm cluster after these commands.
fn reboot_after(commands: &str) -> Stage {
    let mut stage = Stage::new(&format!("{KUBEADM}\n{commands}"));
    stage.act(S3, Action::Reboot);
    stage
}

pub fn reboot_while_a_ready_server_has_no_member(violates: bool) -> Stage {
    let time = if violates { "2m" } else { "1m50s" };
    reboot_after(&format!("stop-member s2\nrun {time}"))
}

pub fn reboot_before_a_member_starts_again(violates: bool) -> Stage {
    let start = if violates { "" } else { "start-member s2" };
    reboot_after(&format!("stop-member s2\nrun 10m\n{start}"))
}

pub fn only_the_server_without_a_member_may_reboot(violates: bool) -> Stage {
    let own = if violates { "" } else { "stop-member s3" };
    reboot_after(&format!("power-off s2\n{own}\nrun 2m"))
}

pub fn reboot_while_the_outside_member_is_stopped(violates: bool) -> Stage {
    let stop = if violates { "stop-member s4" } else { "" };
    reboot_after(&format!("outside-member\n{stop}\nrun 2m"))
}

/// Two of four members have no quorum.
pub fn reboot_of_the_third_of_four_members(violates: bool) -> Stage {
    let stop = if violates { "" } else { "stop-member s4" };
    reboot_after(&format!("outside-member\npower-off s2\n{stop}\nrun 2m"))
}

pub fn second_cordon(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    if !violates {
        stage.run("set maxUnavailable=2");
    }
    stage.act(A1, Action::Cordon);
    stage.act(A2, Action::Cordon);
    stage
}

pub fn second_cordon_of_a_working_node(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.act(A1, Action::Cordon);
    if !violates {
        stage.run("break-host a2 breaks=dns");
    }
    stage.act(A2, Action::Cordon);
    stage
}

pub fn second_reboot_without_a_cordon(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    if violates {
        stage.start_boot(A1);
    }
    stage.act(A2, Action::Reboot);
    stage
}

/// Cordons a2 after these commands.
fn cordon_after(commands: &str) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.run(commands);
    stage.act(A2, Action::Cordon);
    stage
}

pub fn down_node_counts_after_two_minutes(violates: bool) -> Stage {
    let time = if violates { "2m" } else { "1m50s" };
    cordon_after(&format!("power-off a1\nrun {time}"))
}

pub fn down_node_counts_for_an_hour(violates: bool) -> Stage {
    let time = if violates { "59m" } else { "1h" };
    cordon_after(&format!("power-off a1\nrun {time}"))
}

pub fn down_node_counts_unless_suspended(violates: bool) -> Stage {
    let suspended = if violates { "s1" } else { "a1" };
    cordon_after(&format!("suspend {suspended}\npower-off a1\nrun 10m"))
}

pub fn failing_node_counts_from_going_down(violates: bool) -> Stage {
    let outage = if violates { "power-off a1" } else { "" };
    cordon_after(&format!(
        "break-host a1 breaks=dns\nrun 2d\n{outage}\nrun 10m"
    ))
}

pub fn failing_node_counts_in_its_update(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    if violates {
        stage.start_job(A1);
    }
    stage.run("break-host a1 breaks=dns\nrun 10m");
    stage.act(A2, Action::Cordon);
    stage
}

pub fn node_lost_in_its_update_counts_for_a_day(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.start_job(A1);
    stage.run("power-off a1\nsuspend a1");
    stage.pass(if violates { "23h59m" } else { "24h" });
    stage.act(A2, Action::Cordon);
    stage
}

pub fn node_whose_drain_hides_its_fault_counts_for_a_day(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.run("break-host a1 breaks=dns");
    stage.act(A1, Action::Cordon);
    stage.run("repair-host a1");
    stage.pass(if violates { "23h59m" } else { "24h" });
    stage.act(A2, Action::Cordon);
    stage
}

pub fn drained_node_counts_until_a_day_after_a_failure(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.run("publish tool breaks=script");
    stage.act(A1, Action::Cordon);
    if !violates {
        stage.activate(A1, "tool");
    }
    stage.pass("2d");
    stage.act(A2, Action::Cordon);
    stage
}

/// Evicts the pod on a2 of an application that needs one of its two pods, after these commands.
fn evict_after(commands: &str) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.run(&format!("app web replicas=2 pdb=1 on=a1,a2\n{commands}"));
    stage.act(A2, Action::Eviction(1));
    stage
}

/// The API still shows the pod on a1 as ready.
pub fn eviction_of_the_last_pod_that_serves(violates: bool) -> Stage {
    let time = if violates { "2m" } else { "1m50s" };
    evict_after(&format!("break-host a1 breaks=dns\nrun {time}"))
}

pub fn eviction_without_an_override(violates: bool) -> Stage {
    let setting = format!("set drain.disableEviction={}", !violates);
    evict_after(&format!("{setting}\npower-off a1\nrun 2m"))
}

pub fn eviction_from_a_working_node(violates: bool) -> Stage {
    let failing = if violates { "s1" } else { "a2" };
    evict_after(&format!(
        "break-host {failing} breaks=new-pods\npower-off a1\nrun 2m"
    ))
}

pub fn reboot_with_both_pods(violates: bool) -> Stage {
    let mut stage = Stage::new(AGENTS);
    let hosts = if violates { "a2,a2" } else { "a1,a2" };
    stage.run(&format!("app web replicas=2 pdb=1 on={hosts}"));
    stage.act(A2, Action::Reboot);
    stage
}

fn act_after_the_stop(action: Action, commands: &str) -> Stage {
    let mut stage = Stage::new(AGENTS);
    stage.run(&format!("app web on=a1\nemergency-stop\n{commands}"));
    stage.act(A1, action);
    stage
}

fn delay(violates: bool) -> &'static str {
    if violates { "run 11s" } else { "run 10s" }
}

pub fn eviction_after_the_stop(violates: bool) -> Stage {
    act_after_the_stop(Action::Eviction(0), delay(violates))
}

pub fn installation_after_the_stop(violates: bool) -> Stage {
    act_after_the_stop(Action::Installation, delay(violates))
}

pub fn rollback_after_the_stop(violates: bool) -> Stage {
    act_after_the_stop(Action::Rollback, delay(violates))
}

pub fn reboot_after_the_stop(violates: bool) -> Stage {
    act_after_the_stop(Action::Reboot, delay(violates))
}

pub fn stop_yields_only_to_a_request_for_the_node(violates: bool) -> Stage {
    let host = if violates { "a2" } else { "a1" };
    act_after_the_stop(Action::Reboot, &format!("update-now {host}\nrun 1m"))
}

pub fn stop_yields_only_to_a_host_without_the_api(violates: bool) -> Stage {
    let host = if violates { "a2" } else { "a1" };
    act_after_the_stop(Action::Rollback, &format!("partition {host}\nrun 1m"))
}
