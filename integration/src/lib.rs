//! The lab: real hosts on one machine, and the tests that use it.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! use integration::{Lab, LabSpec};
//! let lab = Lab::up(&LabSpec::hosts(3))?;
//! let h1 = lab.host("h1")?;
//! h1.run(["systemctl", "start", "keepalived"])?;
//! h1.power_cut()?;
//! # Ok(())
//! # } // and the lab is gone
//! ```

pub mod api;
mod cgroup;
pub mod clock;
mod clock_shift;
mod disk;
pub mod gc;
mod host;
mod lab;
mod layout;
mod limits;
mod lock;
pub mod mirror;
mod net;
mod nspawn;
pub mod outage;
pub mod page;
pub mod paths;
mod programs;
mod random;
pub mod reboot_supervisor;
mod recipe;
pub mod report;
pub mod requests;
mod run;
mod seeded_rng;
pub mod snapshot;
mod template;
pub mod watch;
pub mod writes;

use anyhow::Context as _;
pub use host::{Host, Outcome, Probe, Running, exit_code};
pub use lab::{Lab, LabSpec};
pub use layout::{NETWORK, NETWORK6, PREFIX, PREFIX6};
pub use recipe::{Variant, debian_packages};
pub use run::{Violation, until};
pub use seeded_rng::SeededRng;

/// The flags without which no k3s works on this machine: from 1.35 on a kubelet refuses control
/// groups of v1 unless it is told that they are meant. The hosts' users pass them to smartup, or to
/// k3s.
pub fn k3s_flags() -> &'static [&'static str] {
    static V1: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        cgroup::Hierarchies::of_machine().is_ok_and(|groups| groups.is_v1())
    });
    if *V1 {
        &["--kubelet-arg=fail-cgroupv1=false"]
    } else {
        &[]
    }
}

/// Waits until this server's own API says that it is ready.
///
/// # Errors
/// When it does not within 180 s.
pub fn wait_for_readyz(server: &Host) -> anyhow::Result<()> {
    let what = format!("{}: /readyz is ok", server.name());
    until(&what, std::time::Duration::from_secs(180), || {
        Ok((server.sh("k3s kubectl get --raw /readyz")? == "ok").then_some(()))
    })
}

/// What this server's etcd answers to etcdctl with these words; a shell reads them. Only with the
/// lab's own k3s.
///
/// # Errors
/// When etcd does not answer.
pub fn etcdctl(host: &Host, words: &str) -> anyhow::Result<String> {
    host.sh(&format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd
         /usr/libexec/lab-kubernetes/etcdctl --endpoints https://127.0.0.1:2379 --cacert server-ca.crt --cert client.crt --key client.key \
             {words}"
    ))
}

/// What etcd holds of a Secret, as far as it is text. Asked with curl, since hosts with a real k3s
/// have no etcdctl.
///
/// # Errors
/// When etcd does not answer, or has no such Secret.
pub fn stored_secret(host: &Host, name: &str) -> anyhow::Result<String> {
    let key = format!("/registry/secrets/default/{name}");
    let length = key.len();
    anyhow::ensure!(length < 128, "{key} is too long for a length of one byte");
    // a gRPC frame (not compressed, its length), and in it a RangeRequest with its field 1
    let request = format!(r"\0\0\0\0\{:03o}\n\{length:03o}{key}", length + 2);
    let response = host.sh(&format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd
         printf '{request}' | curl -sS --http2 --cacert server-ca.crt --cert client.crt \\
             --key client.key -H 'content-type: application/grpc' --data-binary @- \\
             https://127.0.0.1:2379/etcdserverpb.KV/Range | tr -cd '[:print:]'"
    ))?;
    // Kubernetes begins each value so, encrypted or not
    let value = response
        .split_once(&key)
        .and_then(|(_, rest)| rest.split_once("k8s"));
    match value {
        Some((_, value)) => Ok(format!("k8s{value}")),
        None => anyhow::bail!("{}: etcd did not report {key}: {response:?}", host.name()),
    }
}

/// A host's line in a cluster.yaml: `host` is what stands in its braces first, such as
/// `h1, role: server`.
pub fn yaml_host(host: &str) -> String {
    format!(
        "  - {{host: {host}, k3sArgs: [{}]}}\n",
        k3s_flags().join(", ")
    )
}

/// A command line of smartup's; where it makes a node of the host, k3s gets the flags that this
/// machine asks for.
pub fn smartup_command(args: &[&str]) -> Vec<String> {
    let node = matches!(args, ["init" | "join", ..]);
    let flags = k3s_flags()
        .iter()
        .filter(|_| node)
        .map(|flag| format!("--k3s-arg={flag}"));
    std::iter::once("smartup")
        .chain(args.iter().copied())
        .map(str::to_owned)
        .chain(flags)
        .collect()
}

/// The smartup that new labs' hosts get: `$SMARTUP_LAB_BIN`, else what cargo built.
pub fn smartup() -> anyhow::Result<std::path::PathBuf> {
    let programs = programs::smartup()?.into_iter();
    let mut paths = programs.map(|(_, path)| path);
    paths.next().context("there is no smartup")
}

/// The k3s that new labs' hosts get: `$SMARTUP_LAB_K3S`, downloaded if it is a release, else the
/// lab's own.
pub fn k3s() -> anyhow::Result<std::path::PathBuf> {
    k3s_among(programs::k3s()?)
}

/// Returns the k3s binary that a lab with a real k3s is upgraded to: `$SMARTUP_LAB_K3S_UPGRADE`,
/// which is a path or a release. Returns `None` if the lab runs the stand-in.
///
/// # Errors
/// Fails if the lab runs a real k3s and the variable is unset, or if the download fails.
pub fn k3s_upgrade_target() -> anyhow::Result<Option<std::path::PathBuf>> {
    if programs::want_kubernetes(&programs::k3s()?)? {
        return Ok(None);
    }
    let programs = programs::k3s_from("SMARTUP_LAB_K3S_UPGRADE")?.context(
        "a real k3s needs a newer k3s to upgrade to; set SMARTUP_LAB_K3S_UPGRADE to a release or a path",
    )?;
    k3s_among(programs).map(Some)
}

fn k3s_among(programs: Vec<(String, std::path::PathBuf)>) -> anyhow::Result<std::path::PathBuf> {
    programs
        .into_iter()
        .find_map(|(name, path)| (name == "k3s").then_some(path))
        .context("there is no k3s")
}

/// Builds the named trees that are not cached yet.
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
