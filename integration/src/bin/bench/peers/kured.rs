//! Runs kured as a DaemonSet.

use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::Host;

use crate::binary::Binary;

/// The default interval at which kured checks whether the host requires a reboot.
pub const DEFAULT_PERIOD: Duration = Duration::from_secs(3600);

const MANIFEST: &str = include_str!("../../../../fixtures/kured.yaml");

/// Starts `kured`, which must be statically linked, on `servers`, and waits for the pods. kured
/// checks for a required reboot once per `period`.
pub fn start(servers: &[Host], kured: &Binary, period: Duration) -> Result<()> {
    for server in servers {
        server.write("/usr/local/bin/kured", 0o755, &kured.content)?;
    }

    let names: Vec<&str> = servers.iter().map(Host::name).collect();
    let manifest = MANIFEST
        .replace("HOSTS", &names.join(", "))
        .replace("PERIOD", &format!("{}s", period.as_secs()));
    let server = servers.first().context("kured needs a server")?;
    server.write("/root/kured.yaml", 0o600, manifest)?;
    server.sh("k3s kubectl apply -f /root/kured.yaml
        k3s kubectl -n kube-system rollout status daemonset kured --timeout=180s")?;
    Ok(())
}
