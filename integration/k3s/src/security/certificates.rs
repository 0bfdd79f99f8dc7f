//! Implements `k3s certificate check|rotate` for the certificates on this host. The next start of
//! k3s regenerates missing certificates.

use crate::info;
use crate::layout::{Layout, directory};
use crate::options::cli::Parsed;
use anyhow::{Context as _, Result, bail};
use jiff::{SignedDuration, Timestamp};
use std::path::{Path, PathBuf};
use x509_parser::prelude::{Pem, X509Certificate};

/// The remaining validity below which k3s warns about a certificate and renews the certificate at
/// startup.
const RENEWAL_THRESHOLD: SignedDuration = SignedDuration::from_hours(90 * 24);

/// Each service with its certificate names in `server/tls` and in `agent`, without file extensions.
const SERVICES: &[(&str, &[&str], &[&str])] = &[
    (
        "api-server",
        &["client-kube-apiserver", "serving-kube-apiserver"],
        &[],
    ),
    ("admin", &["client-admin"], &[]),
    ("auth-proxy", &["client-auth-proxy"], &[]),
    ("controller-manager", &["client-controller"], &[]),
    (
        "etcd",
        &[
            "etcd/client",
            "etcd/server-client",
            "etcd/peer-server-client",
        ],
        &[],
    ),
    ("scheduler", &["client-scheduler"], &[]),
    ("kube-proxy", &["client-kube-proxy"], &["client-kube-proxy"]),
    (
        "kubelet",
        &["client-kubelet", "serving-kubelet"],
        &["client-kubelet", "serving-kubelet"],
    ),
    (
        "k3s-controller",
        &["client-k3s-controller"],
        &["client-k3s-controller"],
    ),
];

/// Runs `k3s certificate <verb>`.
///
/// # Errors
/// Fails if the service, output format or subcommand is unknown, or if a file cannot be read or
/// moved.
pub fn command(verb: &str, flags: &Parsed) -> Result<()> {
    let layout = Layout::new(flags.one("data-dir").unwrap_or_default());
    let chosen = flags.comma_separated("service");
    if let Some(unknown) = chosen
        .iter()
        .find(|name| !SERVICES.iter().any(|(service, ..)| service == name))
    {
        bail!("service {unknown} is not recognized");
    }
    let files: Vec<PathBuf> = SERVICES
        .iter()
        .filter(|(service, ..)| chosen.is_empty() || chosen.iter().any(|name| name == service))
        .flat_map(|(_, server, agent)| {
            server
                .iter()
                .map(|f| layout.tls(f))
                .chain(agent.iter().map(|f| layout.agent(f)))
        })
        .collect();
    match verb {
        "check" => check(&files, flags.one("output").unwrap_or_default()),
        "rotate" => rotate(&layout, &files),
        other => bail!("No help topic for '{other}'"),
    }
}

fn with_extension(path: &Path, extension: &str) -> PathBuf {
    path.with_extension(extension)
}

fn check(files: &[PathBuf], output: &str) -> Result<()> {
    let mut found = Vec::new();
    for path in files
        .iter()
        .map(|file| with_extension(file, "crt"))
        .filter(|path| path.exists())
    {
        for pem in Pem::iter_from_buffer(&std::fs::read(&path)?) {
            found.push(describe(&path, &pem?.parse_x509()?)?);
        }
    }
    match output {
        "json" => println!("{}", serde_json::json!({"Certificates": found})),
        "text" => {
            for certificate in found {
                let text = |key: &str| certificate[key].as_str().unwrap_or_default().to_owned();
                let (file, subject, expiry) =
                    (text("Filename"), text("Subject"), text("ExpiryTime"));
                match certificate["Status"].as_str() {
                    Some("OK") => info!("{file}: certificate {subject} is ok, expires at {expiry}"),
                    Some("WARNING") => crate::warning!(
                        "{file}: certificate {subject} will expire within 90 days at {expiry}"
                    ),
                    _ => crate::error!("{file}: certificate {subject} expired at {expiry}"),
                }
            }
        }
        other => bail!("invalid output format {other}"),
    }
    Ok(())
}

fn describe(path: &Path, certificate: &X509Certificate<'_>) -> Result<serde_json::Value> {
    let expiry = Timestamp::from_second(certificate.validity().not_after.timestamp())?;
    let remaining = Timestamp::now().duration_until(expiry);
    let name = |name: &x509_parser::x509::X509Name<'_>| {
        name.iter_common_name()
            .next()
            .and_then(|name| name.as_str().ok())
            .unwrap_or_default()
            .to_owned()
    };
    Ok(serde_json::json!({
        "Filename": path.file_name().unwrap_or_default().to_string_lossy(),
        "Subject": name(certificate.subject()),
        "Issuer": name(certificate.issuer()),
        "ExpiryTime": expiry.to_string(),
        "Status": if remaining.is_negative() { "EXPIRED" } else if remaining < RENEWAL_THRESHOLD { "WARNING" } else { "OK" },
    }))
}

/// Moves certificates and keys to a new backup directory next to `server/tls`. On an agent node,
/// the backup directory is in `agent`.
fn rotate(layout: &Layout, files: &[PathBuf]) -> Result<()> {
    let name = format!("tls-{}", Timestamp::now().as_second());
    let backup = if layout.server("tls").exists() {
        layout.server(&name)
    } else {
        layout.agent(&name)
    };
    directory(&backup)?;
    for path in files
        .iter()
        .flat_map(|file| [with_extension(file, "crt"), with_extension(file, "key")])
        .filter(|path| path.exists())
    {
        // Keep the parent directory, because agent and server certificates have the same file
        // names.
        let parent = path.parent().and_then(Path::file_name).unwrap_or_default();
        let target = backup
            .join(parent)
            .join(path.file_name().unwrap_or_default());
        directory(target.parent().unwrap_or(&backup))?;
        std::fs::rename(&path, &target)
            .with_context(|| format!("failed to move {}", path.display()))?;
    }
    info!(
        "Successfully backed up certificates to {}, please restart k3s server or agent to rotate certificates",
        backup.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::pki::{Sans, ensure_server};

    #[test]
    fn rotation_regenerates_certificates_and_keeps_cas() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let start = || ensure_server(&layout, &Sans::default(), &Sans::default()).unwrap();
        let read = |file: &str| std::fs::read(layout.tls(file)).unwrap();
        start();
        let before = (
            read("client-ca.crt"),
            read("client-admin.crt"),
            read("client-scheduler.crt"),
        );
        rotate(&layout, &[layout.tls("client-admin")]).unwrap();
        assert!(
            !layout.tls("client-admin.crt").exists() && !layout.tls("client-admin.key").exists()
        );
        start();
        assert_eq!(before.0, read("client-ca.crt"));
        assert_ne!(before.1, read("client-admin.crt"));
        assert_eq!(before.2, read("client-scheduler.crt"));
    }
}
