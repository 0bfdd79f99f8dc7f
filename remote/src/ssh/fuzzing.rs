//! Entry points for fuzzing the parsers of the SSH configuration and of `known_hosts`.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use russh::keys::PublicKey;
use russh::keys::ssh_key::public::KeyData;

use super::SshTarget;
use super::config::ConfigRequest;
use super::known_name::KnownName;
use super::route::{RouteContext, find_route};
use super::trust::known_hosts::{KeyTrust, KnownKeys};

/// Finds the route to a host, with `text` as the output of every `ssh -G` call.
pub fn read_config(text: &str) {
    let env = |name: &str| (name == "HOME").then(|| "/home/u".to_owned());
    let query =
        |_: &ConfigRequest<'_>, _: Option<&str>| -> system::Result<String> { Ok(text.to_owned()) };
    let target = SshTarget {
        name: "h1".into(),
        ..SshTarget::default()
    };

    let route = find_route(
        &target,
        &RouteContext {
            known_hosts: &[],
            home: Path::new("/home/u"),
            local_user: "u",
            env: &env,
            query: &query,
        },
    );

    if let Ok(route) = route {
        assert_eq!(route.last().map(|hop| hop.name.as_str()), Some("h1"));
        assert!(
            route
                .iter()
                .all(|hop| hop.port != 0 && !hop.host.is_empty())
        );
    }
}

/// Verifies a host key against `text` as a `known_hosts` file. Asserts that appending a line for
/// the key makes the key trusted, unless the key is revoked.
pub fn read_known_hosts(text: &str) {
    let key = [&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[7; 32]].concat();
    let key = PublicKey::from_openssh(&format!("ssh-ed25519 {}", BASE64_STANDARD.encode(key)))
        .expect("a key")
        .key_data()
        .clone();

    for (port, salt) in [(22, None), (2222, Some([1; 20]))] {
        let name = KnownName::of_host("h1.example", port);
        let before = key_trust(text, &name, &key);
        let line = name.to_line(&key, salt).expect("a line");
        let after = key_trust(&format!("{text}\n{line}\n"), &name, &key);
        match before {
            KeyTrust::Revoked(_) => assert_eq!(after, before),
            _ => assert_eq!(after, KeyTrust::Trusted),
        }
    }
}

/// Returns the result of verifying a host key against a `known_hosts` file with the content `text`.
fn key_trust(text: &str, name: &KnownName, key: &KeyData) -> KeyTrust {
    let mut known = KnownKeys::new(name.clone());
    known.add_file(Path::new("known_hosts"), text);
    assert!(known.warnings.iter().all(|w| !w.contains('\n')));
    known.verify_key(key, None, 1 << 31)
}
