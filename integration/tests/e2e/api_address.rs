//! A single node grows into a cluster with a VIP, and the cluster moves to other addresses.

use anyhow::{Result, bail, ensure};
use integration::{Lab, LabSpec};

use crate::common::{CLUSTER, Control, VIP, smartup_ok, wait_for_healthy_members, yaml};

const OTHER_VIP: &str = "10.79.0.201";

#[test]
fn a_single_node_grows_and_moves() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, workstation] = lab.hosts() else {
        bail!("the lab has five hosts")
    };
    smartup_ok(h1, &["init"])?;
    wait_for_healthy_members(&[h1], &[])?;

    let config = yaml("", &CLUSTER);
    let control = Control::on(&lab, workstation.name(), &config)?;
    // The address of one server stands in for a load balancer.
    let endpoint = format!("endpoint: {}", h1.ipv4());
    for (key, held) in [
        (format!("vip: {VIP}"), Some(VIP)),
        (format!("vip: {OTHER_VIP}"), Some(OTHER_VIP)),
        (endpoint, None),
    ] {
        control.write_config(&config.replace(&format!("vip: {VIP}"), &key))?;
        control.apply_ok(&[])?;
        wait_for_healthy_members(&[h1, h2, h3], &[h4])?;
        control.ensure_converged()?;

        let mut addresses = Vec::new();
        for server in [h1, h2, h3] {
            addresses.extend(server.addresses()?);
        }
        for vip in [VIP, OTHER_VIP] {
            let prefix = format!("{vip}/");
            let holders = addresses.iter().filter(|own| own.starts_with(&prefix));
            ensure!(
                holders.count() == usize::from(held == Some(vip)),
                "{key}: {addresses:?}"
            );
        }
    }
    Ok(())
}
