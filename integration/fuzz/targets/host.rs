//! Fuzzes the parsers for data from a host and its network: k3s, etcd, keepalived, firewalls,
//! boot loaders, packets, and the state files of smartup.
#![no_main]

use std::fmt::Debug;

use config::{AgeRecipient, JoinToken, Role};
use host::Membership;
use host::age::{self, AgeIdentity};
use integration_fuzz::split_input;
use k3s::restore::RestoreMarker;
use libfuzzer_sys::{Corpus, fuzz_target};
use serde::{Serialize, de::DeserializeOwned};
use system::JournalEntry;
use updates_installer::life_cycle::OperatorManifest;

fuzz_target!(|data: &[u8]| -> Corpus {
    match (data.split_first(), split_input(data)) {
        (Some((b'a', packet)), _) => keepalived::wire::fuzzing::read_packet(packet),
        (Some((b'b', bytes)), _) => k3s::fuzzing::read_etcd_response(bytes),
        (Some((b'c', file)), _) => age_file(file),
        (_, Some((b'd', text))) => k3s::fuzzing::read_flags(text),
        (_, Some((b'e', text))) => k3s::fuzzing::read_env_file(text),
        (_, Some((b'f', text))) => k3s::fuzzing::compare_versions(text),
        (_, Some((b'g', text))) => k3s::fuzzing::read_output(text),
        (_, Some((b'h', text))) => {
            keepalived::fuzzing::read_config(text);
            firewall::fuzzing::read_output(text);
            system::fuzzing::read_network(text);
        }
        (_, Some((b'i', text))) => state_files(text),
        (_, Some((b'j', text))) => manifest(text),
        (_, Some((b'k', text))) => {
            updates_boot::fuzzing::read_menu(text);
            updates_boot::check::fuzzing::read_output(text);
        }
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

/// Parses the input as an age-encrypted file (raw or hexadecimal), as an identity file, and as a
/// recipient.
fn age_file(file: &[u8]) {
    const IDENTITY: &str =
        "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
    let identities = AgeIdentity::parse_all(IDENTITY).expect("an identity");
    let digits = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    let decoded: Option<Vec<u8>> = file.chunks(2).map(digits).collect();
    let _ = age::decrypt(&decoded.unwrap_or_else(|| file.to_vec()), &identities);
    if let Ok(text) = std::str::from_utf8(file) {
        let _ = AgeIdentity::parse_all(text);
        integration_fuzz::round_trip::<AgeRecipient>(text);
    }
}

/// Asserts that a valid value survives a JSON round trip. Returns `None` if `json` is invalid.
fn json_round_trip<T: Serialize + DeserializeOwned + Debug>(json: &str) -> Option<T> {
    let parsed: T = serde_json::from_str(json).ok()?;
    let written = serde_json::to_string(&parsed).expect("serialization succeeds");
    let reparsed: T = serde_json::from_str(&written).expect("the serialized form is valid");
    assert_eq!(serde_json::to_string(&reparsed).ok(), Some(written));
    Some(parsed)
}

fn state_files(json: &str) {
    json_round_trip::<JournalEntry>(json);
    json_round_trip::<RestoreMarker>(json);
    if let Some(membership) = json_round_trip::<Membership>(json) {
        let token = JoinToken::parse("s3cret").expect("a token");
        let settings = membership.k3s_settings(
            token,
            config::K3sConfig::default(),
            config::SetupMode::Merge,
        );
        assert_eq!(
            settings.role == Role::Server,
            membership.role == Role::Server
        );
    }
}

fn manifest(text: &str) {
    if let Ok(manifest) = OperatorManifest::parse(text) {
        assert!(!manifest.in_order().is_empty());
    }
}
