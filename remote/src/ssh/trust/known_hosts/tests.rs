use proptest::prelude::*;
use russh::keys::ssh_key::certificate::Builder;
use russh::keys::{PrivateKey, key::safe_rng};

use super::*;

const NOW: u64 = 2_000_000_000;

fn key() -> PrivateKey {
    PrivateKey::random(&mut safe_rng(), Algorithm::Ed25519).unwrap()
}

fn public(key: &PrivateKey) -> String {
    key.public_key().to_openssh().unwrap()
}

fn known(text: &str, name: &KnownName) -> KnownKeys {
    let mut known = KnownKeys::new(name.clone());
    known.add_file(Path::new("known_hosts"), text);
    known
}

fn verify(text: &str, name: &KnownName, key: &PrivateKey) -> KeyTrust {
    known(text, name).verify_key(key.public_key().key_data(), None, NOW)
}

fn locations(lines: &[usize]) -> Vec<LineLocation> {
    lines
        .iter()
        .map(|line| LineLocation {
            file: Arc::new("known_hosts".into()),
            line: *line,
        })
        .collect()
}

const UNKNOWN: KeyTrust = KeyTrust::Unknown {
    certificate: None,
    first_use: true,
};

#[test]
fn skips_malformed_known_hosts_lines_with_a_warning() {
    let key = key();
    let text = format!(
        "# a comment\n\n  # another\nh1\n@revoked\n@unknown h1 {0}\n|1|xx h1\nh1 ssh-ed25519 AAAA\nh1 ssh-rsa {1}\n h1\t{0}\tcomment # more\n",
        public(&key),
        public(&key).split(' ').nth(1).unwrap()
    );
    assert_eq!(
        verify(&text, &KnownName::of_host("h1", 22), &key),
        KeyTrust::Trusted
    );
    let warnings = known(&text, &KnownName::of_host("h1", 22))
        .warnings
        .join("\n");
    insta::assert_snapshot!(warnings, @"
        skipping known_hosts:4: missing key
        skipping known_hosts:5: missing hostname
        skipping known_hosts:6: unknown marker
        skipping known_hosts:7: invalid hashed hostname
        skipping known_hosts:8: invalid key
        skipping known_hosts:9: invalid key
        ");
}

#[test]
fn the_lines_of_other_hosts_are_not_kept() {
    let key = public(&key());
    let text = format!("h1 {key}\nh2 {key}\n[h1]:2222 {key}\n[h1]:23 {key}\n@revoked * {key}\n");
    let known = known(&text, &KnownName::of_host("h1", 2222));
    let with_port: Vec<_> = known.lines.into_iter().map(|l| l.location).collect();
    let without_port: Vec<_> = known.without_port.into_iter().map(|l| l.location).collect();
    assert_eq!(with_port, locations(&[3, 5]));
    assert_eq!(without_port, locations(&[1, 5]));
}

#[test]
fn combines_several_known_hosts_files() {
    let (current, old) = (key(), key());
    let name = KnownName::of_host("H1", 22);
    let mut known = known(&format!("h1 {}\n", public(&old)), &name);
    known.add_file(
        Path::new("/etc/ssh/ssh_known_hosts"),
        &format!("h1 {}\n", public(&current)),
    );
    assert_eq!(
        known.verify_key(current.public_key().key_data(), None, NOW),
        KeyTrust::Trusted
    );
    known.add_file(
        Path::new("more"),
        &format!("@revoked * {}\n", public(&current)),
    );
    let location = LineLocation {
        file: Arc::new("more".into()),
        line: 1,
    };
    assert_eq!(
        known.verify_key(current.public_key().key_data(), None, NOW),
        KeyTrust::Revoked(location)
    );
}

#[test]
fn parses_a_revocation_with_tab_separators() {
    let key = key();
    let text = format!("h1 {0}\n@revoked\th1\t{0}\n", public(&key));
    assert_eq!(
        verify(&text, &KnownName::of_host("h1", 22), &key),
        KeyTrust::Revoked(locations(&[2]).remove(0))
    );
}

#[test]
fn reports_the_known_key_types_and_cas() {
    let name = KnownName::of_host("h1", 2222);
    let text = format!("[h1]:2222 {0}\n@cert-authority h2 {0}\n", public(&key()));
    let h1_keys = known(&text, &name);
    assert!(h1_keys.has_type(&Algorithm::Ed25519));
    assert!(!h1_keys.has_type(&Algorithm::Rsa { hash: None }));
    assert!(!h1_keys.has_authority());
    assert!(known(&text, &KnownName::of_host("h2", 2222)).has_authority());
}

#[test]
fn rejects_a_certificate_with_a_forged_signature() {
    let (host, authority) = (key(), key());
    let mut builder =
        Builder::new_with_random_nonce(&mut safe_rng(), host.public_key().clone(), 0, u64::MAX)
            .unwrap();
    builder.cert_type(CertType::Host).unwrap();
    builder.valid_principal("h1").unwrap();
    let valid = builder.sign(&authority).unwrap();
    let text = format!("@cert-authority *.example,h? {}\n", public(&authority));
    let verify = |certificate: &Certificate, name: &KnownName| {
        known(&text, name).verify_key(host.public_key().key_data(), Some(certificate), NOW)
    };
    assert_eq!(
        verify(&valid, &KnownName::of_host("h1", 22)),
        KeyTrust::Trusted
    );
    assert!(matches!(
        verify(&valid, &KnownName::of_host("h2", 22)),
        KeyTrust::Unknown {
            first_use: false,
            ..
        }
    ));
    assert_eq!(
        verify(&valid, &KnownName::Alias("h1".into())),
        KeyTrust::Trusted
    );

    // Flipping a single bit of the signature must invalidate the certificate.
    let mut bytes = valid.to_bytes().unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    let forged = Certificate::from_bytes(&bytes).unwrap();
    let KeyTrust::Unknown {
        certificate: Some(reason),
        first_use: false,
    } = verify(&forged, &KnownName::of_host("h1", 22))
    else {
        panic!()
    };
    assert!(
        reason.ends_with("signature verification failed"),
        "{reason}"
    );
}

proptest! {
    /// Compares the result with a direct implementation of the rules in sshd(8).
    #[test]
    fn the_key_trust_follows_the_sshd_man_page(
        lines in prop::collection::vec((0..3_u8, prop::sample::select(vec!["h1", "h2", "h1,h2", "*", "*,!h1", "!h1", "H1", "[h1]:22"]), 0..3_usize), 0..6)
    ) {
        let keys = [key(), key(), key()];
        let text = lines.iter().map(|(marker, names, key)| {
            format!("{}{names} {}", ["", "@revoked ", "@cert-authority "][usize::from(*marker)], public(&keys[*key]))
        }).collect::<Vec<_>>().join("\n");
        let matches = |names: &str| matches!(names, "h1" | "h1,h2" | "*" | "H1");
        let with_marker = |marker: u8| lines.iter().enumerate().filter(move |(_, l)| l.0 == marker && matches(l.1)).map(|(n, l)| (n + 1, l.2));
        let trust = verify(&text, &KnownName::of_host("h1", 22), &keys[0]);
        if let Some((line, _)) = with_marker(1).find(|(_, key)| *key == 0) {
            prop_assert_eq!(trust, KeyTrust::Revoked(locations(&[line]).remove(0)));
        } else if with_marker(0).any(|(_, key)| key == 0) {
            prop_assert_eq!(trust, KeyTrust::Trusted);
        } else if with_marker(0).count() > 0 {
            prop_assert_eq!(trust, KeyTrust::Changed(locations(&with_marker(0).map(|(n, _)| n).collect::<Vec<_>>())));
        } else {
            let KeyTrust::Unknown { certificate, first_use: true } = trust else { panic!("{trust:?}") };
            prop_assert_eq!(certificate.is_some(), with_marker(2).count() > 0);
        }
    }

    #[test]
    fn a_generated_line_matches_only_its_hostname(
        name in "[a-z0-9.:-]{1,20}", port in 1..=u16::MAX, other in "[a-z0-9.:-]{1,20}", salt in prop::option::of(any::<[u8; 20]>())
    ) {
        let key = key();
        let line = KnownName::of_host(&name, port).to_line(key.public_key().key_data(), salt).unwrap();
        prop_assert_eq!(verify(&line, &KnownName::of_host(&name.to_ascii_uppercase(), port), &key), KeyTrust::Trusted);
        if other != name {
            prop_assert_eq!(verify(&line, &KnownName::of_host(&other, port), &key), UNKNOWN);
        }
        if salt.is_some() {
            prop_assert!(line.starts_with("|1|"), "{}", line);
        }
    }

    #[test]
    fn never_trusts_an_unlisted_key(text in "([@|!*#, \t\n1a-z]|ssh-ed25519|cert-authority|revoked){0,60}") {
        prop_assert_ne!(verify(&text, &KnownName::of_host("h1", 22), &key()), KeyTrust::Trusted);
    }
}
