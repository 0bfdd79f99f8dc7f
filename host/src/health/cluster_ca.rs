//! Records the CA that the health checks trust.
//!
//! Without its data, k3s can create a second cluster with a new CA. The copy outside the data
//! directory keeps the VIP and the load balancer away from that cluster. Unlike a hash, the copy
//! also accepts the cross-signed CA from `k3s certificate rotate-ca`.

use std::path::PathBuf;

use async_trait::async_trait;
use k3s::K3sHost;
use k3s::restore::RestoreMarker;
use keepalived::paths::CLUSTER_CA;
use system::{Context as _, Error, FileStep, Host, Result, Step, StepState};

/// A step that copies the server CA of k3s. Only a restore can replace the copy with an unrelated
/// CA.
pub(crate) struct ClusterCaStep {
    pub k3s: K3sHost,
}

impl ClusterCaStep {
    fn file(&self) -> Result<FileStep> {
        if RestoreMarker::load(&self.k3s)?.is_none() {
            check_cluster_ca(&self.k3s)?;
        }
        Ok(FileStep::new(CLUSTER_CA, read_server_ca(&self.k3s)?).with_hidden_diff())
    }
}

#[async_trait(?Send)]
impl Step for ClusterCaStep {
    fn name(&self) -> String {
        format!("file {CLUSTER_CA}")
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if !host.fs.exists(server_ca_path(&self.k3s))? {
            return Ok(StepState::drifted("record the CA of the cluster"));
        }
        self.file()?.check(host).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        self.file()?.apply(host).await
    }
}

/// Checks that the data directory belongs to the recorded cluster. Passes if no CA is recorded.
///
/// # Errors
/// Refuses an unrelated CA. Fails if one of the two files cannot be read.
pub(super) fn check_cluster_ca(k3s: &K3sHost) -> Result<()> {
    let Some(recorded) = k3s.fs.read_text(CLUSTER_CA)? else {
        return Ok(());
    };
    if share_a_certificate(&recorded, &read_server_ca(k3s)?) {
        return Ok(());
    }

    Err(Error::refused(format!(
        "k3s on this server runs another cluster: {} is unrelated to the recorded CA in \
         {CLUSTER_CA}",
        server_ca_path(k3s).display()
    ))
    .hint(format!(
        "check that the data directory of k3s is mounted. If you replaced the CA on purpose, run \
         `rm {CLUSTER_CA}` on this server"
    )))
}

fn server_ca_path(k3s: &K3sHost) -> PathBuf {
    k3s::paths::data(k3s).join("server/tls/server-ca.crt")
}

fn read_server_ca(k3s: &K3sHost) -> Result<String> {
    let path = server_ca_path(k3s);
    k3s.fs
        .read_to_string(&path)
        .context(format!("cannot read {}", path.display()))
}

/// Returns true if two PEM bundles have a certificate in common. A rotated bundle contains the
/// previous root (k3s, `contrib/util/rotate-default-ca-certs.sh`).
fn share_a_certificate(first: &str, second: &str) -> bool {
    certificates(first).any(|one| certificates(second).any(|other| one == other))
}

fn certificates(bundle: &str) -> impl Iterator<Item = String> {
    bundle
        .split("-----BEGIN CERTIFICATE-----")
        .skip(1)
        .filter_map(|block| Some(block.split_once("-----END")?.0.split_whitespace().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bundle_with_a_recorded_certificate_is_related() {
        let pem =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        assert!(share_a_certificate(
            &pem("old"),
            &(pem("new") + &pem("ol\r\nd"))
        ));
        assert!(!share_a_certificate(&pem("old"), &pem("new")));
        assert!(!share_a_certificate("", ""));
    }
}
