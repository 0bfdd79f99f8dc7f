use super::stage::Stage;
use crate::A1;

/// The fault ends "Punctual" and "Undoes".
const CLUSTER: &str = "cluster servers=1 agents=1\nnightly-windows\nrestart-controller";

fn status_after(commands: &str, alarm: Option<&str>) -> Stage {
    let mut stage = Stage::new(CLUSTER);
    stage.run(&format!("publish security openssl\n{commands}"));
    stage.show_status(alarm);
    stage
}

/// A host finds the fix after 24 hours and 45 minutes. The delay is a day.
pub fn fix_is_overdue_a_week_after_its_delay(violates: bool) -> Stage {
    status_after(if violates { "run 9d45m" } else { "run 9d44m" }, None)
}

pub fn alarm_omits_the_overdue_fix(violates: bool) -> Stage {
    let alarm = if violates {
        "openssl-doc is overdue"
    } else {
        "openssl is overdue"
    };
    status_after("run 10d", Some(alarm))
}

pub fn overdue_fix_is_not_excluded(violates: bool) -> Stage {
    let package = if violates { "sudo" } else { "openssl" };
    let commands = format!("set excludedPackages=[\"{package}\"]\nrun 10d");
    status_after(&commands, None)
}

pub fn only_a_kubelet_is_never_overdue(violates: bool) -> Stage {
    let package = if violates { "containerd" } else { "kubelet" };
    let mut stage = Stage::new(&format!(
        "cluster servers=1\ndistribution kubeadm\nrestart-controller\npublish security {package}\nrun 30d"
    ));
    stage.show_status(None);
    stage
}

/// Shows the status two hours after an update has had this effect on a1.
fn status_after_harm(app: &str, effect: &str, alarm: &str) -> Stage {
    let mut stage = Stage::new(CLUSTER);
    stage.run(&format!("{app}\npublish tool breaks={effect}"));
    stage.activate(A1, "tool");
    stage.pass("2h");
    stage.show_status(Some(alarm));
    stage
}

pub fn alarm_omits_the_failing_node(violates: bool) -> Stage {
    status_after_harm("", "dns", if violates { "s1 fails" } else { "a1 fails" })
}

pub fn node_fails_within_a_day_of_an_update(violates: bool) -> Stage {
    let mut stage = Stage::new(CLUSTER);
    stage.run("publish tool");
    stage.activate(A1, "tool");
    stage.pass(if violates { "23h59m" } else { "24h" });
    stage.run("break-host a1 breaks=dns\nrun 2h");
    stage.show_status(None);
    stage
}

pub fn alarm_omits_the_failing_application(violates: bool) -> Stage {
    let alarm = if violates { "db fails" } else { "web fails" };
    status_after_harm("app web uses-host on=a1", "application", alarm)
}
