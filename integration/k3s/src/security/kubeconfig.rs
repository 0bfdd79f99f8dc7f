//! Writes kubeconfig files, and creates Kubernetes clients from kubeconfig files.

use crate::layout::write;
use anyhow::{Context as _, Result};
use base64::Engine as _;
use std::path::Path;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes a kubeconfig that refers to the certificates and the key by path.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn by_reference(path: &Path, url: &str, ca: &Path, cert: &Path, key: &Path) -> Result<()> {
    let text = format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- cluster:\n    server: {url}\n    certificate-authority: {}\n  name: local\ncontexts:\n- context:\n    cluster: local\n    namespace: default\n    user: user\n  name: Default\ncurrent-context: Default\npreferences: {{}}\nusers:\n- name: user\n  user:\n    client-certificate: {}\n    client-key: {}\n",
        ca.display(),
        cert.display(),
        key.display(),
    );
    write(path, text.as_bytes(), 0o600)
}

/// Returns a kubeconfig with embedded certificates and key, like `k3s.yaml`.
///
/// # Errors
/// Fails if a certificate or the key cannot be read.
pub fn embedded(url: &str, ca: &Path, cert: &Path, key: &Path) -> Result<String> {
    let data = |p: &Path| {
        Ok::<_, std::io::Error>(base64::engine::general_purpose::STANDARD.encode(std::fs::read(p)?))
    };
    Ok(format!(
        "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: {}\n    server: {url}\n  name: default\ncontexts:\n- context:\n    cluster: default\n    user: default\n  name: default\ncurrent-context: default\nkind: Config\npreferences: {{}}\nusers:\n- name: default\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n",
        data(ca)?,
        data(cert)?,
        data(key)?,
    ))
}

/// Creates a Kubernetes client from the kubeconfig at `path`.
///
/// # Errors
/// Fails if the kubeconfig or its certificates are missing or invalid.
pub async fn client(path: &Path) -> Result<kube::Client> {
    let file = kube::config::Kubeconfig::read_from(path)?;
    let mut config =
        kube::Config::from_custom_kubeconfig(file, &kube::config::KubeConfigOptions::default())
            .await?;
    // The callers implement their own retries and need to see each failure.
    config.default_retry = false;
    Ok(kube::Client::try_from(config)?)
}

/// Awaits a short API request with a timeout of 5 s. An API server that is starting or stopping may
/// never respond.
///
/// # Errors
/// Fails if the request times out or the API server returns an error.
pub async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    Ok(tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .context("no answer")??)
}
