use super::stage::Stage;
use crate::A1;
use crate::updates::promises::Action;
use crate::updates::truth::{KUBELET, NEXT_MINOR};

const CLUSTER: &str = "cluster servers=1 agents=1\ndistribution kubeadm";
const NAMED: &str = "publish kubelet\nupdate-now a1 package=kubelet";

/// Installs a version of the kubelet on a1 after these commands.
fn install_after(commands: &str, version: u32, is_drained: bool) -> Stage {
    let mut stage = Stage::new(&format!("{CLUSTER}\n{commands}"));
    if is_drained {
        stage.act(A1, Action::Cordon);
    }
    stage.host(A1).installed.insert(KUBELET.into(), version);
    stage.act(A1, Action::Installation);
    stage
}

pub fn plain_request_names_no_kubelet(violates: bool) -> Stage {
    let plain = "publish kubelet\nupdate-now a1";
    install_after(if violates { plain } else { NAMED }, 2, true)
}

pub fn kubelet_is_named_for_another_host(violates: bool) -> Stage {
    let other = "publish kubelet\nupdate-now s1 package=kubelet";
    install_after(if violates { other } else { NAMED }, 2, true)
}

pub fn kubelet_is_published_after_the_request(violates: bool) -> Stage {
    let version = if violates { 3 } else { 2 };
    install_after(&format!("{NAMED}\nrun 1m\npublish kubelet"), version, true)
}

pub fn named_kubelet_is_too_new(violates: bool) -> Stage {
    let commands = "publish kubelet\npublish kubelet next-minor\nupdate-now a1 package=kubelet";
    install_after(commands, if violates { NEXT_MINOR } else { 2 }, true)
}

pub fn named_kubelet_has_no_drain(violates: bool) -> Stage {
    install_after(NAMED, 2, !violates)
}
