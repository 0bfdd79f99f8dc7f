//! The kubelet argument that allows cgroup v1.

use system::{HostOption, OptionSyntax};

use crate::K3sFlags;

const ALLOW_V1_ARG: &str = "fail-cgroupv1=false";

pub(crate) fn allows_v1(flags: &K3sFlags) -> bool {
    flags.values("--kubelet-arg").any(|arg| arg == ALLOW_V1_ARG)
}

pub(crate) fn cgroup_v1_hint(syntax: OptionSyntax) -> String {
    format!(
        "boot the host with systemd.unified_cgroup_hierarchy=1, or run {} with {}",
        syntax.setup_command(),
        HostOption::K3sArg.with_value(syntax, &format!("--kubelet-arg={ALLOW_V1_ARG}"))
    )
}
