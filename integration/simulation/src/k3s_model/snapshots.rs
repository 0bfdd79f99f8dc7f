//! `k3s etcd-snapshot save` and `k3s server --cluster-reset` (pkg/etcd/snapshot.go and
//! pkg/etcd/etcd.go).

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use k3s::EffectiveSettings;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::DATA;
use super::startup::password;
use crate::{Cluster, HostId, NAMES, State};

/// The magic number and the version of bbolt.
const MAGIC: &[u8] = b"\xed\xda\x0c\xed\x02\0\0\0";
/// The size of the first page header, in which the model stores the index of the saved data.
const HEADER_BYTES: usize = 16;
const SALT: &str = "salt";

/// The config keys that `k3s etcd-snapshot` also accepts under a second name.
const SHORT_NAMES: [(&str, &str); 3] = [
    ("etcd-s3", "s3"),
    ("etcd-snapshot-compress", "snapshot-compress"),
    ("etcd-snapshot-dir", "dir"),
];

impl State {
    /// Returns the settings of `k3s etcd-snapshot` by their config keys. The command adds the keys of
    /// the config files to its flags, unless `--config` is empty (pkg/configfilearg).
    fn snapshot_settings(
        &self,
        host: HostId,
        flags: &[&str],
    ) -> Result<BTreeMap<&'static str, String>, String> {
        let files = if flags.contains(&"--config=") {
            EffectiveSettings::default()
        } else {
            let argv = ["k3s", "server"].map(str::to_owned);
            self.read_settings(host, &argv, &BTreeMap::new())?
        };
        let flag = |name: &str| {
            let prefix = format!("--{name}=");
            flags
                .iter()
                .find_map(|flag| flag.strip_prefix(prefix.as_str()))
                .map(str::to_owned)
        };

        let mut settings = BTreeMap::new();
        for (key, short) in SHORT_NAMES {
            let value = flag(key).or_else(|| files.value(key).map(str::to_owned));
            if value.is_some() && flag(short).is_some() {
                return Err(format!(
                    "Cannot use two forms of the same flag: {key} {short}"
                ));
            }
            settings.extend(value.or_else(|| flag(short)).map(|value| (key, value)));
        }
        Ok(settings)
    }

    pub(super) fn save_snapshot(&mut self, host: HostId, flags: &[&str]) -> Result<String, String> {
        let Some(name) = flags.iter().find_map(|flag| flag.strip_prefix("--name=")) else {
            return Err("the snapshot has no name".into());
        };
        let settings = self.snapshot_settings(host, flags)?;
        if !self.serves_api(host) {
            return Err("connection refused".into());
        }
        // The model has no bucket, and the server connects before it saves (snapshot_handler.go).
        if settings.get("etcd-s3").is_some_and(|value| value == "true") {
            return Err("failed to initialize S3 client".into());
        }
        let (cluster, _) = self.running_member(host).ok_or("connection refused")?;
        let cluster = &self.clusters[cluster];
        let process = self.hosts[host].k3s.as_ref().unwrap();
        let compresses = settings.get("etcd-snapshot-compress").map_or_else(
            || process.settings.is_true("etcd-snapshot-compress"),
            |value| value == "true",
        );
        if compresses {
            return Err("the model cannot compress a snapshot".into());
        }

        let mut file = format!("{:0HEADER_BYTES$}", self.snapshots.len()).into_bytes();
        file.extend(MAGIC);
        file.extend(bootstrap_entry(cluster));
        if process.settings.is_true("secrets-encryption") {
            file.extend(b"/registry/secrets/default/a k8s:enc:");
        }
        file.resize(file.len().next_multiple_of(512), 0);
        file.extend(Sha256::digest(&file));

        let name = format!("{name}-{}-{}", process.node_name, self.now.as_second());
        // As in k3s 1.30, the server does not apply its own directory.
        let path = match settings.get("etcd-snapshot-dir") {
            Some(directory) => format!("{directory}/{name}"),
            None => format!("{DATA}/server/db/snapshots/{name}"),
        };
        self.hosts[host].disk.write(path, file);
        self.snapshots.push(Arc::new(cluster.clone()));
        Ok(String::new())
    }

    /// Makes `host` the only member of a new cluster with the data of a snapshot.
    pub(super) fn reset_cluster(
        &mut self,
        host: HostId,
        settings: &EffectiveSettings,
    ) -> Result<(), String> {
        if let Some(other) =
            (0..self.hosts.len()).find(|other| self.running_member(*other).is_some())
        {
            return Err(self.unmodeled(format!("a restore while etcd runs on {}", NAMES[other])));
        }
        if settings.value("server").is_some_and(|url| !url.is_empty()) {
            return Err("cannot perform cluster-reset while server URL is set".into());
        }

        if settings.is_true("etcd-s3") {
            return Err("failed to initialize S3 client".into());
        }

        let disk = self.hosts[host].disk.clone();
        let path = disk.path(settings.value("cluster-reset-restore-path").unwrap());
        let file = std::fs::read(path).map_err(|error| error.to_string())?;
        let index: usize = String::from_utf8_lossy(&file[..HEADER_BYTES])
            .parse()
            .unwrap();
        let mut cluster = Cluster::clone(&self.snapshots[index]);
        let token = settings
            .value("token")
            .map(str::to_owned)
            .or_else(|| disk.read(format!("{DATA}/server/token")));
        if token.as_deref().map(password) != Some(&cluster.server_token) {
            return Err("bootstrap data already found and encrypted with different token".into());
        }

        let etcd = format!("{DATA}/server/db/etcd");
        if disk.exists(&etcd) {
            let old = format!("{etcd}-old-{}", self.now.as_second());
            std::fs::rename(disk.path(etcd), disk.path(old)).map_err(|error| error.to_string())?;
        }

        let index = self.clusters.len();
        let name = settings
            .value("node-name")
            .unwrap_or(&self.hosts[host].name)
            .to_owned();
        cluster.members.clear();
        self.clusters.push(cluster);
        self.add_member(index, host, &name, false);
        self.write_bootstrap_files(host, index);
        Ok(())
    }
}

/// Returns the etcd key and value of the bootstrap data (pkg/cluster/encrypt.go).
fn bootstrap_entry(cluster: &Cluster) -> Vec<u8> {
    let Cluster {
        server_token,
        agent_token,
        ca_key,
        ..
    } = cluster;
    let passwords = format!("{agent_token},node\n{server_token},server\n");
    let files = json!({
        "ServerCAKey": BASE64_STANDARD.encode(ca_key),
        "PasswdFile": BASE64_STANDARD.encode(passwords),
    });

    let mut key = [0; 32];
    let rounds = 4096.try_into().unwrap();
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA1,
        rounds,
        SALT.as_bytes(),
        server_token.as_bytes(),
        &mut key,
    );
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).unwrap());
    let nonce = [0; 12];
    let mut sealed = files.to_string().into_bytes();
    key.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::empty(),
        &mut sealed,
    )
    .unwrap();
    let value = format!(
        "{SALT}:{}",
        BASE64_STANDARD.encode([&nonce[..], &sealed].concat())
    );

    // The value is field 5 of etcd's `KeyValue` message.
    let hash = system::encode_hex(&Sha256::digest(server_token));
    let mut entry = format!("/bootstrap/{}", &hash[..12]).into_bytes();
    prost::encoding::string::encode(5, &value, &mut entry);
    entry
}
