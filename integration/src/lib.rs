//! The test lab, which runs real hosts on a single machine.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! use integration::{Lab, LabSpec};
//! let lab = Lab::up(&LabSpec::hosts(3))?;
//! let h1 = lab.host("h1")?;
//! h1.run(["systemctl", "start", "keepalived"])?;
//! h1.power_cut()?;
//! # Ok(())
//! # } // Dropping `lab` removes the lab.
//! ```

pub mod api;
mod binaries;
pub mod clock;
pub mod gc;
mod host;
mod lab;
mod layout;
pub mod mirror;
pub mod outage;
pub mod page;
pub mod paths;
pub mod reboot_supervisor;
mod recipe;
pub mod report;
pub mod requests;
mod sandbox;
pub mod simulated_fleet;
pub mod snapshot;
mod template;
mod util;
mod vm;
pub mod watch;
pub mod writes;

use anyhow::Context as _;
pub use binaries::boot_tool;
pub use host::{Host, Outcome, Probe, Running, exit_code};
pub use lab::{Lab, LabSpec};
pub use layout::NETWORK;
pub use recipe::{
    Variant, debian_packages, debian_with_archives, newest_ufw_package,
    unattended_upgrades_archive, uses_oldest_kubernetes,
};
pub use util::run::{Violation, until};
pub use util::seeded_rng::SeededRng;
pub use vm::{DiskBus, Firmware, Vm};

/// Returns the flags that k3s needs on this machine. Since Kubernetes 1.35, the kubelet rejects
/// cgroup v1 by default. Tests pass the flags to smartup or to k3s.
pub fn k3s_flags() -> &'static [&'static str] {
    static V1: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        sandbox::cgroup::Hierarchies::of_machine().is_ok_and(|groups| groups.is_v1())
    });
    // The kubelet of 1.30 has no flag for cgroup v1, and ignores `resolvConf` in a drop-in.
    if uses_oldest_kubernetes() {
        &["--kubelet-arg=resolv-conf=/run/systemd/resolve/resolv.conf"]
    } else if *V1 {
        &["--kubelet-arg=fail-cgroupv1=false"]
    } else {
        &[]
    }
}

/// Waits until the local API of `server` reports readiness on `/readyz`.
///
/// # Errors
/// Fails if the API is not ready within 180 s.
pub fn wait_for_readyz(server: &Host) -> anyhow::Result<()> {
    let description = format!("{}: /readyz is ok", server.name());
    until(&description, std::time::Duration::from_secs(180), || {
        Ok((server.sh("k3s kubectl get --raw /readyz")? == "ok").then_some(()))
    })
}

/// Runs etcdctl against the etcd member on `host`, and returns the output. A shell interprets
/// `args`. Works only with the k3s stand-in.
///
/// # Errors
/// Fails if etcdctl fails, for example because etcd is unreachable.
pub fn etcdctl(host: &Host, args: &str) -> anyhow::Result<String> {
    host.sh(&format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd
         /usr/libexec/lab-kubernetes/etcdctl --endpoints https://127.0.0.1:2379 --cacert server-ca.crt --cert client.crt --key client.key \
             {args}"
    ))
}

/// Returns the printable characters of the value that etcd stores for a Secret in the namespace
/// `default`. Uses curl, because hosts with a real k3s have no etcdctl.
///
/// # Errors
/// Fails if etcd is unreachable or does not contain the Secret.
pub fn stored_secret(host: &Host, name: &str) -> anyhow::Result<String> {
    let key = format!("/registry/secrets/default/{name}");
    let length = key.len();
    anyhow::ensure!(
        length < 128,
        "{key} is too long for a one-byte length field"
    );
    // The request is a gRPC frame (compression flag and length) that contains a RangeRequest with
    // field 1, the key.
    let request = format!(r"\0\0\0\0\{:03o}\n\{length:03o}{key}", length + 2);
    let response = host.sh(&format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd
         printf '{request}' | curl -sS --http2 --cacert server-ca.crt --cert client.crt \\
             --key client.key -H 'content-type: application/grpc' --data-binary @- \\
             https://127.0.0.1:2379/etcdserverpb.KV/Range | tr -cd '[:print:]'"
    ))?;
    // Kubernetes starts every value with `k8s`, whether or not the value is encrypted.
    let value = response
        .split_once(&key)
        .and_then(|(_, rest)| rest.split_once("k8s"));
    match value {
        Some((_, value)) => Ok(format!("k8s{value}")),
        None => anyhow::bail!("{}: etcd did not report {key}: {response:?}", host.name()),
    }
}

/// Returns a host entry for cluster.yaml that includes the [`k3s_flags`]. `host` is the start of
/// the entry, for example `h1, role: server`.
pub fn yaml_host(host: &str) -> String {
    format!(
        "  - {{host: {host}, k3sArgs: [{}]}}\n",
        k3s_flags().join(", ")
    )
}

/// Returns a smartup command line. Adds the [`k3s_flags`] for `init` and `join`, and lets both
/// commands install the [oldest Kubernetes](uses_oldest_kubernetes).
pub fn smartup_command(args: &[&str]) -> Vec<String> {
    let mut command = vec!["smartup".to_owned()];
    command.extend(args.iter().copied().map(str::to_owned));
    if matches!(args, ["init" | "join", ..]) {
        command.extend(k3s_flags().iter().map(|flag| format!("--k3s-arg={flag}")));
        if uses_oldest_kubernetes() {
            command.push("--ignore=k3s-version".to_owned());
        }
    }
    command
}

/// Returns the path of the smartup binary for the hosts of new labs. Uses `$SMARTUP_LAB_BIN` if
/// set, and otherwise the Cargo build.
pub fn smartup() -> anyhow::Result<std::path::PathBuf> {
    binaries::smartup()?
        .into_iter()
        .map(|(_, path)| path)
        .next()
        .context("smartup binary not found")
}

/// Returns the path of the k3s binary for the hosts of new labs. Uses `$SMARTUP_LAB_K3S` if set,
/// and otherwise the stand-in. Downloads the binary if the variable names a release.
pub fn k3s() -> anyhow::Result<std::path::PathBuf> {
    k3s_among(binaries::k3s()?)
}

/// Returns true if new labs run the stand-in instead of a real k3s.
///
/// # Errors
/// Fails if the k3s binary is unavailable.
pub fn uses_stand_in() -> anyhow::Result<bool> {
    binaries::is_stand_in(&binaries::k3s()?)
}

/// Returns the k3s binary that a lab with a real k3s is upgraded to: `$SMARTUP_LAB_K3S_UPGRADE`,
/// which is a path or a release. Returns `None` if the lab runs the stand-in.
///
/// # Errors
/// Fails if the lab runs a real k3s and the variable is unset, or if the download fails.
pub fn k3s_upgrade_target() -> anyhow::Result<Option<std::path::PathBuf>> {
    if uses_stand_in()? {
        return Ok(None);
    }
    let binaries = binaries::k3s_from("SMARTUP_LAB_K3S_UPGRADE")?.context(
        "a real k3s needs a newer k3s to upgrade to; set SMARTUP_LAB_K3S_UPGRADE to a release or a path",
    )?;
    k3s_among(binaries).map(Some)
}

fn k3s_among(binaries: Vec<(String, std::path::PathBuf)>) -> anyhow::Result<std::path::PathBuf> {
    binaries
        .into_iter()
        .find_map(|(name, path)| (name == "k3s").then_some(path))
        .context("k3s binary not found")
}

/// Builds the named file system trees for lab hosts, unless the trees are already cached.
pub fn fill_cache(names: &[String]) -> anyhow::Result<()> {
    // `debs` is built last, because its recipe reads another tree.
    let (debs, others): (Vec<String>, Vec<String>) =
        names.iter().cloned().partition(|name| name == recipe::DEBS);
    recipe::trees(&recipe::select(&others)?)?;
    if !debs.is_empty() {
        debian_packages()?;
    }
    Ok(())
}
