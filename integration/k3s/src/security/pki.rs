//! Generates CAs and certificates with the same paths and names as k3s.

use crate::layout::{Layout, write};
use crate::security::token::random_hex;
use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Usage, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};
use std::net::IpAddr;
use std::path::Path;

/// The CAs, each with its file name in `server/tls` and its common name.
const CAS: &[(&str, &str)] = &[
    ("client-ca", "k3s-client-ca"),
    ("server-ca", "k3s-server-ca"),
    ("request-header-ca", "k3s-request-header-ca"),
    ("etcd/server-ca", "etcd-server-ca"),
    ("etcd/peer-ca", "etcd-peer-ca"),
];

/// The client certificates of the control plane, each with its file name, common name and
/// organization.
const CLIENTS: &[(&str, &str, &str)] = &[
    ("client-admin", "system:admin", "system:masters"),
    ("client-controller", "system:kube-controller-manager", ""),
    ("client-scheduler", "system:kube-scheduler", ""),
    (
        "client-kube-apiserver",
        "system:apiserver",
        "system:masters",
    ),
    ("client-kube-proxy", "system:kube-proxy", ""),
    ("client-k3s-controller", "system:k3s-controller", ""),
];

/// The files that all servers share, each with its name in k3s and its path in `server`. Not every
/// file exists on every cluster.
pub const BOOTSTRAP: &[(&str, &str)] = &[
    ("ServerCA", "tls/server-ca.crt"),
    ("ServerCAKey", "tls/server-ca.key"),
    ("ClientCA", "tls/client-ca.crt"),
    ("ClientCAKey", "tls/client-ca.key"),
    ("ServiceKey", "tls/service.key"),
    ("PasswdFile", "cred/passwd"),
    ("RequestHeaderCA", "tls/request-header-ca.crt"),
    ("RequestHeaderCAKey", "tls/request-header-ca.key"),
    ("IPSECKey", "cred/ipsec.psk"),
    ("ETCDServerCA", "tls/etcd/server-ca.crt"),
    ("ETCDServerCAKey", "tls/etcd/server-ca.key"),
    ("ETCDPeerCA", "tls/etcd/peer-ca.crt"),
    ("ETCDPeerCAKey", "tls/etcd/peer-ca.key"),
    ("EncryptionConfig", "cred/encryption-config.json"),
    ("EncryptionHash", "cred/encryption-state.json"),
];

/// The subject alternative names of a certificate: DNS names and IP addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sans {
    names: Vec<String>,
    addresses: Vec<IpAddr>,
}

impl Sans {
    /// Creates subject alternative names from `texts`. Each text that is not an IP address becomes
    /// a DNS name.
    pub fn new<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> Self {
        let mut sans = Self::default();
        for text in texts {
            match text.as_ref().parse() {
                Ok(a) => sans.addresses.push(a),
                Err(_) => sans.names.push(text.as_ref().to_owned()),
            }
        }
        sans
    }
}

/// The subject and the key usages of a certificate to sign.
pub struct Request<'a> {
    pub name: &'a str,
    /// The organization of the subject, which Kubernetes uses as a group. Omitted if empty.
    pub organisation: &'a str,
    /// The subject alternative names of the requested certificate.
    pub sans: Sans,
    /// If true, the certificate is valid for TLS server authentication.
    pub server: bool,
    /// If true, the certificate is valid for TLS client authentication.
    pub client: bool,
}

/// Generates the missing files in `server/tls`, and `server/cred/ipsec.psk`. Keeps existing CAs and
/// keys. Reissues a certificate if its CA has changed, if a name is missing, or if the certificate
/// expires within 90 days.
///
/// # Errors
/// Fails if a file cannot be read, parsed or written.
pub fn ensure_server(layout: &Layout, api: &Sans, etcd: &Sans) -> Result<()> {
    for (file, name) in CAS {
        let (crt, key) = (
            layout.tls(&format!("{file}.crt")),
            layout.tls(&format!("{file}.key")),
        );
        if !(crt.exists() && key.exists()) {
            let (certificate, pair) = generate_ca(name)?;
            write(&key, pair.as_bytes(), 0o600)?;
            write(&crt, certificate.as_bytes(), 0o644)?;
        }
    }
    let service = layout.tls("service.key");
    if !service.exists() {
        write(
            &service,
            KeyPair::generate()?.serialize_pem().as_bytes(),
            0o600,
        )?;
    }
    // Write the public key separately. Kubernetes can derive a public key only from a private key
    // format that rcgen does not write.
    write(
        &layout.tls("service.pub"),
        KeyPair::from_pem(&read(&service)?)?
            .public_key_pem()
            .as_bytes(),
        0o644,
    )?;
    let psk = layout.cred("ipsec.psk");
    if !psk.exists() {
        write(&psk, format!("{}\n", random_hex(48)?).as_bytes(), 0o600)?;
    }
    for (file, name, organisation) in CLIENTS {
        let request = Request {
            name,
            organisation,
            sans: Sans::default(),
            server: false,
            client: true,
        };
        ensure(layout, file, "client-ca", &request)?;
    }
    let proxy = Request {
        name: "system:auth-proxy",
        organisation: "",
        sans: Sans::default(),
        server: false,
        client: true,
    };
    ensure(layout, "client-auth-proxy", "request-header-ca", &proxy)?;
    ensure(
        layout,
        "serving-kube-apiserver",
        "server-ca",
        &Request {
            name: "kube-apiserver",
            organisation: "",
            sans: api.clone(),
            server: true,
            client: false,
        },
    )?;
    ensure(
        layout,
        "etcd/client",
        "etcd/server-ca",
        &Request {
            name: "etcd-client",
            organisation: "",
            sans: Sans::default(),
            server: false,
            client: true,
        },
    )?;
    ensure(
        layout,
        "etcd/server-client",
        "etcd/server-ca",
        &Request {
            name: "etcd-server",
            organisation: "",
            sans: etcd.clone(),
            server: true,
            client: true,
        },
    )?;
    ensure(
        layout,
        "etcd/peer-server-client",
        "etcd/peer-ca",
        &Request {
            name: "etcd-peer",
            organisation: "",
            sans: etcd.clone(),
            server: true,
            client: true,
        },
    )?;
    for key in ["client-kubelet", "serving-kubelet"] {
        let path = layout.tls(&format!("{key}.key"));
        if !path.exists() {
            write(
                &path,
                KeyPair::generate()?.serialize_pem().as_bytes(),
                0o600,
            )?;
        }
    }
    Ok(())
}

/// Issues a certificate, and generates the key if necessary. Keeps an existing certificate that is
/// signed by the given CA, covers the requested names, and is valid for at least 90 more days (the
/// threshold of k3s).
fn ensure(layout: &Layout, file: &str, ca_name: &str, request: &Request<'_>) -> Result<()> {
    let (crt, key) = (
        layout.tls(&format!("{file}.crt")),
        layout.tls(&format!("{file}.key")),
    );
    if crt.exists()
        && key.exists()
        && is_reusable(&crt, &layout.tls(&format!("{ca_name}.crt")), request)?
    {
        return Ok(());
    }
    let pair = if key.exists() {
        KeyPair::from_pem(&read(&key)?)?
    } else {
        KeyPair::generate()?
    };
    let signed = sign(layout, ca_name, request, &pair)?;
    write(&key, pair.serialize_pem().as_bytes(), 0o600)?;
    write(&crt, signed.as_bytes(), 0o644)
}

fn is_reusable(crt: &Path, ca_path: &Path, request: &Request<'_>) -> Result<bool> {
    use x509_parser::prelude::{GeneralName, parse_x509_pem};
    let (text, ca_text) = (std::fs::read(crt)?, std::fs::read(ca_path)?);
    let (Ok((_, pem)), Ok((_, ca_pem))) = (parse_x509_pem(&text), parse_x509_pem(&ca_text)) else {
        return Ok(false);
    };
    let (Ok(leaf), Ok(ca)) = (pem.parse_x509(), ca_pem.parse_x509()) else {
        return Ok(false);
    };
    let renewal_threshold =
        (time::OffsetDateTime::now_utc() + time::Duration::days(90)).unix_timestamp();
    if leaf.verify_signature(Some(ca.public_key())).is_err()
        || leaf.validity().not_after.timestamp() < renewal_threshold
    {
        return Ok(false);
    }
    let mut actual = Sans::default();
    if let Ok(Some(extension)) = leaf.subject_alternative_name() {
        for name in &extension.value.general_names {
            match name {
                GeneralName::DNSName(n) => actual.names.push((*n).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    if let Ok(v4) = <[u8; 4]>::try_from(*bytes) {
                        actual.addresses.push(v4.into());
                    } else if let Ok(v6) = <[u8; 16]>::try_from(*bytes) {
                        actual.addresses.push(v6.into());
                    }
                }
                _ => {}
            }
        }
    }
    Ok(request.sans.names.iter().all(|n| actual.names.contains(n))
        && request
            .sans
            .addresses
            .iter()
            .all(|a| actual.addresses.contains(a)))
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

fn validity(params: &mut CertificateParams, lifetime: time::Duration) {
    let now = time::OffsetDateTime::now_utc();
    // Backdate the certificate by an hour to tolerate clock skew between hosts.
    params.not_before = now - time::Duration::hours(1);
    params.not_after = now + lifetime;
}

fn generate_ca(name: &str) -> Result<(String, String)> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{name}@{now}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::KeyCertSign,
    ];
    validity(&mut params, time::Duration::days(3650));
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Signs a certificate for `key` with the CA `server/tls/<ca_name>`. Returns the certificate and
/// the CA certificate as PEM.
///
/// # Errors
/// Fails if the CA cannot be read or the request is invalid.
pub fn sign(
    layout: &Layout,
    ca_name: &str,
    request: &Request<'_>,
    key: &KeyPair,
) -> Result<String> {
    let ca = read(&layout.tls(&format!("{ca_name}.crt")))?;
    let ca_key = KeyPair::from_pem(&read(&layout.tls(&format!("{ca_name}.key")))?)?;
    let issuer = Issuer::from_ca_cert_pem(&ca, ca_key)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    if !request.organisation.is_empty() {
        params
            .distinguished_name
            .push(DnType::OrganizationName, request.organisation);
    }
    params
        .distinguished_name
        .push(DnType::CommonName, request.name);
    for name in &request.sans.names {
        params
            .subject_alt_names
            .push(SanType::DnsName(name.as_str().try_into()?));
    }
    for address in &request.sans.addresses {
        params.subject_alt_names.push(SanType::IpAddress(*address));
    }
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    if request.server {
        params.extended_key_usages.push(Usage::ServerAuth);
    }
    if request.client {
        params.extended_key_usages.push(Usage::ClientAuth);
    }
    params.use_authority_key_identifier_extension = true;
    validity(&mut params, time::Duration::days(365));
    Ok(params.signed_by(key, &issuer)?.pem() + &ca)
}

/// Signs a kubelet certificate. Returns a PEM bundle of the certificate, the CA certificate and the
/// key, in the format that k3s serves.
///
/// # Errors
/// Fails if the key cannot be read, or if [`sign`] fails.
pub fn kubelet_bundle(
    layout: &Layout,
    key_file: &str,
    ca_name: &str,
    request: &Request<'_>,
) -> Result<String> {
    let pem = read(&layout.tls(key_file))?;
    Ok(sign(layout, ca_name, request, &KeyPair::from_pem(&pem)?)? + &pem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate_pki(dir: &tempfile::TempDir, sans: &[&str]) -> Layout {
        let layout = Layout::new(dir.path());
        ensure_server(&layout, &Sans::new(sans), &Sans::new(["127.0.0.1"])).unwrap();
        layout
    }

    #[test]
    fn reissues_a_certificate_only_for_new_names() {
        let dir = tempfile::tempdir().unwrap();
        let layout = generate_pki(&dir, &["10.0.0.1", "kubernetes"]);
        let files = [
            "server-ca.crt",
            "serving-kube-apiserver.crt",
            "client-admin.crt",
        ];
        let first: Vec<_> = files
            .iter()
            .map(|f| std::fs::read(layout.tls(f)).unwrap())
            .collect();
        generate_pki(&dir, &["10.0.0.1"]);
        let second: Vec<_> = files
            .iter()
            .map(|f| std::fs::read(layout.tls(f)).unwrap())
            .collect();
        assert_eq!(first, second);
        generate_pki(&dir, &["10.0.0.1", "10.0.0.10"]);
        let third: Vec<_> = files
            .iter()
            .map(|f| std::fs::read(layout.tls(f)).unwrap())
            .collect();
        assert_eq!(first[0], third[0]);
        assert_ne!(first[1], third[1]);
        assert_eq!(first[2], third[2]);
    }

    #[test]
    fn reissues_certificates_for_a_new_ca() {
        let dir = tempfile::tempdir().unwrap();
        let layout = generate_pki(&dir, &["10.0.0.1"]);
        let before = std::fs::read(layout.tls("client-admin.crt")).unwrap();
        std::fs::remove_file(layout.tls("client-ca.crt")).unwrap();
        generate_pki(&dir, &["10.0.0.1"]);
        assert_ne!(
            before,
            std::fs::read(layout.tls("client-admin.crt")).unwrap()
        );
    }

    #[test]
    fn keys_are_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let layout = generate_pki(&dir, &["10.0.0.1"]);
        for key in [
            "server-ca.key",
            "client-admin.key",
            "service.key",
            "etcd/peer-ca.key",
        ] {
            let mode = std::fs::metadata(layout.tls(key))
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
    }
}
