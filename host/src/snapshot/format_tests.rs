//! Opens the backups and the snapshot tokens of earlier releases, which are encrypted for [`IDENTITY`].

use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use config::JoinToken;
use integration_formats::samples;
use system::Machine;

use super::StoredToken;
use super::sealed_archive::open_snapshot;
use super::store::StoredName;
use crate::age::tests::IDENTITY;
use crate::age::{AgeIdentity, decrypt};

fn identities() -> Vec<AgeIdentity> {
    AgeIdentity::parse_all(IDENTITY).unwrap()
}

#[test]
fn each_stored_backup_opens_whole() {
    for sample in samples("backup-archive") {
        let archive = decrypt(&fs::read(&sample.path).unwrap(), &identities()).unwrap();
        let mut archive = tar::Archive::new(archive.as_slice());
        let mut stored = Vec::new();
        for entry in archive.entries().unwrap() {
            let mut content = Vec::new();
            std::io::copy(&mut entry.unwrap(), &mut content).unwrap();
            stored.push(content);
        }

        let opened = open_snapshot(&sample.path, &identities()).unwrap();
        let token = format!("{}\n", opened.token.expose());
        let loaded = [fs::read(&opened.path).unwrap(), token.into_bytes()];
        assert_eq!(stored, loaded, "{sample:?}");
    }
}

#[test]
fn each_stored_backup_name_loads_whole() {
    for sample in samples("backup-name") {
        for name in sample.text().lines() {
            assert_eq!(name.parse::<StoredName>().unwrap().to_string(), name);
        }
    }
}

#[test]
fn each_stored_snapshot_token_is_found() {
    const DATABASE: &str = "/var/lib/rancher/k3s/server/db";
    for sample in samples("snapshot-token") {
        let file = sample.path.file_name().unwrap().to_str().unwrap();
        let root = sample.on_host(&format!("{DATABASE}/snapshot-tokens/{file}"));
        let (snapshot, _) = file.split_once(".token").unwrap();
        let snapshot = Path::new(DATABASE).join("snapshots").join(snapshot);

        match StoredToken::of(&Machine::at(root.path()), &snapshot).unwrap() {
            StoredToken::Plain(token) => assert_eq!(token.expose(), sample.text().trim()),
            StoredToken::Sealed(encoded) => {
                let sealed = BASE64_STANDARD.decode(encoded).unwrap();
                let text = String::from_utf8(decrypt(&sealed, &identities()).unwrap()).unwrap();
                assert_eq!(JoinToken::parse(&text).unwrap().expose(), text.trim());
            }
            StoredToken::None => panic!("{sample:?} is not found"),
        }
    }
}
