//! The tests that `make vm` runs, on a host with its own kernel.

#[path = "../common/mod.rs"]
mod common;

mod cloud_image;
mod foreign_grub;
mod kernels;
mod loaders;
mod node;
mod patching;
mod power_cuts;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::{Lab, LabSpec};

use crate::node::Node;

type Scenario = fn(&Node<'_>) -> Result<()>;

/// The scenarios share a cluster, because an emulated join takes minutes. All need `join`, and
/// `cut-rollback` also needs `good`.
const SCENARIOS: [(&str, Scenario); 9] = [
    ("join", power_cuts::during_join),
    ("bad-initramfs", kernels::bad_initramfs_is_banned),
    ("no-network", kernels::kernel_without_network_is_banned),
    ("unhealthy", kernels::kernel_that_fails_a_check_is_banned),
    ("no-controller", kernels::controller_outage_bans_no_kernel),
    ("cut-trial-boot", power_cuts::during_trial_boot),
    ("good", kernels::good_kernel_stays_the_default),
    ("cut-rollback", power_cuts::during_rollback),
    ("cut-install", power_cuts::during_installation),
];

#[test]
fn node_survives_bad_kernels_and_power_cuts() -> Result<()> {
    let all = SCENARIOS.map(|(name, _)| name);
    let selected = std::env::var("SMARTUP_VM_SCENARIOS").unwrap_or_else(|_| all.join(","));
    let selected: Vec<_> = selected.split(',').collect();
    ensure!(
        selected.iter().all(|name| all.contains(name)),
        "the scenarios are {all:?}"
    );

    let spec = LabSpec::hosts(1).with_fastest_kubernetes();
    let lab = match std::env::var("SMARTUP_VM_LAB") {
        Ok(name) if !selected.contains(&"join") => Lab::open(&name)?,
        Ok(name) => node::prepare(&spec.named(&name).kept())?,
        Err(_) => node::prepare(&spec)?,
    };

    let node = Node::open(&lab)?;
    for (name, scenario) in SCENARIOS.iter().filter(|(name, _)| selected.contains(name)) {
        let start = now();
        scenario(&node)
            .inspect_err(|_| node.print_state())
            .context(*name)?;
        eprintln!(
            "{name}: passed in {} s",
            now().saturating_sub(start).as_secs()
        );
    }
    Ok(())
}
