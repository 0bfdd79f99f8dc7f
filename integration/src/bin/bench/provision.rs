//! Creates a lab cluster with `smartup apply`, for the benchmarks that need a running cluster.

use anyhow::Result;
use integration::Lab;

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, boot, etcd_timing, wait_for_servers};
use crate::control::Control;

/// The etcd election timeout of the benchmark clusters, in milliseconds. A fixed timeout keeps
/// clusters comparable. By default, smartup measures the disks to choose the timeout.
pub const ELECTION_TIMEOUT_MS: u32 = 1000;

/// Boots `hosts` hosts, and creates a cluster of three servers and any number of agent nodes.
pub fn create(binary: &Binary, hosts: u8) -> Result<Lab> {
    let lab = boot(hosts)?;
    run_with_config(&lab, binary, &["apply", "--yes"])?;
    wait_for_servers(ClusterHosts::of(&lab).servers)?;
    Ok(lab)
}

pub fn run_with_config(lab: &Lab, binary: &Binary, arguments: &[&str]) -> Result<()> {
    let control = Control::new(lab)?;
    let file = control.cluster_file(&ClusterHosts::of(lab), &etcd_timing(ELECTION_TIMEOUT_MS))?;
    control.run(binary.command(arguments, &file))
}
