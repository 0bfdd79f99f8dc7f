//! The certificate of the API port. As in k3s, the servers share its names through the Secret
//! `kube-system/k3s-serving`, and no name is ever removed.

use crate::layout::{Layout, write};
use crate::security::kubeconfig;
use crate::security::pki::{Request, Sans, sign};
use crate::security::token::hash;
use crate::{info, warning};
use anyhow::Result;
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::watcher::watch_object;
use kube::{Api, Client, ResourceExt as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

const SECRET: &str = "k3s-serving";
/// The key prefix of the annotations on the Secret `k3s-serving`. Each annotation holds one subject
/// alternative name of the serving certificate.
const NAME_PREFIX: &str = "listener.cattle.io/cn-";
/// The file in `server/tls` that stores the names of the serving certificate, so that a restarted
/// server serves the names without the API.
const NAMES_FILE: &str = "dynamic-cert.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The TLS certificate of the API port, which is reissued with additional subject alternative names
/// while the server runs.
#[derive(Debug)]
pub struct ServingCertificate {
    layout: Layout,
    /// The private key of the serving certificate, as PEM.
    key: String,
    current: RwLock<Issued>,
}

#[derive(Debug)]
struct Issued {
    names: BTreeSet<String>,
    certificate: Arc<CertifiedKey>,
}

impl ServingCertificate {
    /// Issues a certificate for `names` and for all names that this server has served before.
    ///
    /// # Errors
    /// A name is invalid, or a file below `server/tls` cannot be read or written.
    pub fn new(layout: &Layout, names: &[String]) -> Result<Arc<Self>> {
        let key = std::fs::read_to_string(layout.tls("serving-kube-apiserver.key"))?;
        let mut all: BTreeSet<String> = std::fs::read(layout.tls(NAMES_FILE))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default();
        all.extend(names.iter().cloned());
        Ok(Arc::new(Self {
            layout: layout.clone(),
            current: RwLock::new(issue(layout, &key, all)?),
            key,
        }))
    }

    /// Synchronizes the names of the serving certificate with the other servers through the Secret
    /// `k3s-serving`, until the process ends.
    pub async fn share(self: Arc<Self>, client: Client) {
        let api: Api<Secret> = Api::namespaced(client, "kube-system");
        loop {
            if let Err(e) = Box::pin(self.follow(&api)).await {
                warning!("cannot synchronize the Secret kube-system/{SECRET}: {e:#}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn follow(&self, api: &Api<Secret>) -> Result<()> {
        let mut versions = std::pin::pin!(watch_object(api.clone(), SECRET));
        while let Some(secret) = versions.try_next().await? {
            let shared = secret.as_ref().map_or_default(names_of);
            let own = self.add(&shared)?;
            if own == shared {
                continue;
            }
            let update = secret_with(&own);
            if secret.is_some() {
                // A merge patch keeps the names that another server adds at the same time.
                let (params, patch) = (PatchParams::default(), Patch::Merge(&update));
                kubeconfig::with_timeout(api.patch(SECRET, &params, &patch)).await?;
            } else {
                kubeconfig::with_timeout(api.create(&PostParams::default(), &update)).await?;
            }
        }
        Ok(())
    }

    /// Issues a new certificate if one of `names` is new. Returns all names of the certificate.
    fn add(&self, names: &BTreeSet<String>) -> Result<BTreeSet<String>> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        if !names.is_subset(&current.names) {
            let all = &current.names | names;
            *current = issue(&self.layout, &self.key, all)?;
            info!("Updated the serving certificate from the Secret kube-system/{SECRET}");
        }
        Ok(current.names.clone())
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        Some(current.certificate.clone())
    }
}

fn issue(layout: &Layout, key: &str, names: BTreeSet<String>) -> Result<Issued> {
    let request = Request {
        name: "k3s",
        organisation: "k3s",
        sans: Sans::new(&names),
        server: true,
        client: false,
    };
    let pem = sign(
        layout,
        "server-ca",
        &request,
        &rcgen::KeyPair::from_pem(key)?,
    )?;
    let certificate = CertifiedKey::from_der(
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>()?,
        PrivateKeyDer::from_pem_slice(key.as_bytes())?,
        &crate::security::tls_provider(),
    )?;
    write(&layout.tls(NAMES_FILE), &serde_json::to_vec(&names)?, 0o600)?;
    Ok(Issued {
        names,
        certificate: Arc::new(certificate),
    })
}

fn names_of(secret: &Secret) -> BTreeSet<String> {
    secret
        .annotations()
        .iter()
        .filter(|(key, _)| key.starts_with(NAME_PREFIX))
        .map(|(_, name)| name.clone())
        .collect()
}

fn secret_with(names: &BTreeSet<String>) -> Secret {
    // An annotation key can contain neither an IPv6 address nor a long name.
    let annotations: BTreeMap<String, String> = names
        .iter()
        .map(|name| {
            let key = format!("{NAME_PREFIX}{:.16}", hash(name.as_bytes()));
            (key, name.clone())
        })
        .collect();
    Secret {
        metadata: ObjectMeta {
            name: Some(SECRET.to_owned()),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        ..Secret::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::pki::ensure_server;

    #[test]
    fn shared_names_are_served_and_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        ensure_server(&layout, &Sans::default(), &Sans::default()).unwrap();
        let served = |serving: &ServingCertificate| {
            let certificate = serving.current.read().unwrap().certificate.clone();
            let (_, leaf) = x509_parser::parse_x509_certificate(&certificate.cert[0]).unwrap();
            let extension = leaf.subject_alternative_name().unwrap().unwrap();
            extension.value.general_names.len()
        };
        let first = ServingCertificate::new(&layout, &["a.example.org".to_owned()]).unwrap();
        assert_eq!(served(&first), 1);
        let shared = secret_with(&BTreeSet::from(["fd00::1".to_owned()]));
        first.add(&names_of(&shared)).unwrap();
        assert_eq!(served(&first), 2);
        let restarted = ServingCertificate::new(&layout, &["10.0.0.1".to_owned()]).unwrap();
        assert_eq!(served(&restarted), 3);
    }
}
