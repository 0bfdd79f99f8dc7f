//! Finds the modules for containers and pod networking that a new kernel would lack.

use system::{Machine, Result, is_built_in};

use super::BootProblem;

/// The modules that the container runtime, kube-proxy, flannel, Calico and Cilium can use. Other loaded
/// modules do not count, because a new kernel may rename or merge them.
const NODE_MODULES: [&str; 17] = [
    "overlay",
    "br_netfilter",
    "veth",
    "vxlan",
    "wireguard",
    "nf_conntrack",
    "nf_tables",
    "nft_compat",
    "xt_comment",
    "xt_conntrack",
    "ip_set",
    "xt_set",
    "ip_vs",
    "ipip",
    "geneve",
    "cls_bpf",
    "sch_ingress",
];

/// Returns a finding if the installed kernel `release` lacks a module for Kubernetes that is loaded
/// or built into the running kernel. Does not apply to a kernel without `modules.builtin`, which can
/// have any module built in.
pub fn missing_modules(machine: &Machine, release: &str) -> Result<Vec<BootProblem>> {
    let read = |index: &str| {
        machine
            .fs
            .read_text(format!("/lib/modules/{release}/{index}"))
    };
    let Some(built_in) = read("modules.builtin")? else {
        return Ok(Vec::new());
    };
    // Without this index, modprobe cannot load any module.
    let loadable = read("modules.dep")?.unwrap_or_default();

    let mut missing = Vec::new();
    for module in NODE_MODULES {
        let is_available = built_in
            .lines()
            .chain(loadable.lines())
            .any(|line| module_name(line) == Some(module));
        if !is_available && is_in_use(machine, module)? {
            missing.push(module);
        }
    }
    if missing.is_empty() {
        return Ok(Vec::new());
    }

    Ok(vec![BootProblem {
        problem: format!(
            "the kernel {release} lacks modules that Kubernetes needs ({})",
            missing.join(", ")
        ),
        remedy: "install kernel-modules-extra or linux-modules-extra for that kernel".into(),
    }])
}

fn is_in_use(machine: &Machine, module: &str) -> Result<bool> {
    Ok(machine.fs.exists(format!("/sys/module/{module}"))? || is_built_in(machine, module)?)
}

/// Parses a line such as `kernel/net/bridge/br_netfilter.ko.xz: kernel/net/bridge/bridge.ko.xz`.
fn module_name(line: &str) -> Option<&str> {
    let (path, _) = line.split_once(".ko")?;
    path.rsplit('/').next()
}
