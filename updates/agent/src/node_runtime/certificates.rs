//! Finds the expired certificates that a restart of Kubernetes would not renew. A running process keeps
//! its open connections, so a node can work with such a certificate until the next boot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use system::{Context as _, Error, Machine, Result};
use updates_boot::check::BootProblem;
use x509_parser::pem::Pem;

use super::kubeconfig::client_certificate;
use super::process::{Process, flag};
use super::value::{CertificateFile, Kubelet};

/// The processes of the control plane, with the flags that name their own certificates.
const COMPONENTS: [(&str, &[&str]); 4] = [
    (
        "kube-apiserver",
        &[
            "tls-cert-file",
            "kubelet-client-certificate",
            "etcd-certfile",
            "proxy-client-cert-file",
        ],
    ),
    ("kube-controller", &[KUBECONFIG_FLAG]),
    ("kube-scheduler", &[KUBECONFIG_FLAG]),
    ("etcd", &["cert-file", "peer-cert-file"]),
];
const KUBECONFIG_FLAG: &str = "kubeconfig";

/// Returns the certificates that the running control plane uses, by the name of the process. `member` is
/// the process of the host's etcd member.
pub(super) fn in_use(
    host: &Machine,
    processes: &[Process],
    member: Option<u32>,
) -> BTreeMap<String, BTreeSet<CertificateFile>> {
    let mut found = BTreeMap::new();
    for (name, flags) in COMPONENTS {
        let is_component = |process: &&Process| {
            process.name == name
                && (name != "etcd" || Some(process.id) == member)
                // A supervisor issues the certificates of its child processes at each start.
                && (process.is_in_container(host) || process.first_ancestor(host).id == process.id)
        };
        let Some(process) = processes.iter().find(is_component) else {
            continue;
        };
        let Some(arguments) = process.arguments(host) else {
            continue;
        };

        let files = flags.iter().filter_map(|&option| {
            let path: PathBuf = match flag(&arguments, option) {
                Some(path) => path.into(),
                None => process.etcd_variable(host, option)?.into(),
            };
            path.is_absolute().then_some(CertificateFile {
                path,
                is_kubeconfig: option == KUBECONFIG_FLAG,
            })
        });
        found.insert(name.to_owned(), files.collect());
    }
    found
}

/// Returns a finding for each expired certificate of the `kubelet` and of the `control_plane`.
///
/// # Errors
/// Fails if a certificate is unreadable, because that certificate might have expired.
pub(super) fn expired(
    host: &Machine,
    kubelet: &Kubelet,
    control_plane: &[&CertificateFile],
) -> Result<Vec<BootProblem>> {
    let mut findings = Vec::new();
    let mut check = |path: &Path, is_kubeconfig: bool, remedy: &str| {
        if let Some(expiry) = expiry(host, path, is_kubeconfig)?
            && expiry <= host.now()
        {
            findings.push(BootProblem {
                problem: format!(
                    "the certificate of {} expired on {}, and a restart does not renew it",
                    path.display(),
                    expiry.strftime("%Y-%m-%d")
                ),
                remedy: remedy.to_owned(),
            });
        }
        Ok::<_, Error>(())
    };

    // The new credential of a kubelet needs a working control plane.
    for file in control_plane {
        let remedy = "renew the certificate, for example with `kubeadm certs renew all`";
        check(&file.path, file.is_kubeconfig, remedy)?;
    }
    let remedy = "replace the file, for example with the output of `kubeadm kubeconfig user --org \
                  system:nodes --client-name system:node:NODE` on a control plane node";
    check(&kubelet.kubeconfig, true, remedy)?;
    Ok(findings)
}

/// Returns `None` for a kubeconfig without a client certificate.
fn expiry(host: &Machine, path: &Path, is_kubeconfig: bool) -> Result<Option<Timestamp>> {
    let failure = format!("cannot read the certificate of {}", path.display());
    let text = if is_kubeconfig {
        client_certificate(host, path)?
    } else {
        Some(host.fs.read(path).context(&failure)?)
    };
    let Some(text) = text else {
        return Ok(None);
    };

    // The file can also contain the key, and the chain follows the certificate.
    for block in Pem::iter_from_buffer(&text) {
        let block = block.context(&failure)?;
        if block.label == "CERTIFICATE" {
            let certificate = block.parse_x509().context(&failure)?;
            let seconds = certificate.validity().not_after.timestamp();
            // The date for "no expiry" in RFC 5280 is beyond the range of a timestamp.
            return Ok(Some(
                Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX),
            ));
        }
    }
    Err(Error::failed(format!("{failure}: not in PEM format")))
}
