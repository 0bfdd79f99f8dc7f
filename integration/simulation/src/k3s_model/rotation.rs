//! The rotation of the server token (pkg/server/handlers/token.go), and the age of certificates.

use std::fs::File;

use jiff::SignedDuration;
use serde_json::Value;

use super::DATA;
use super::files::{SERVER_CERTIFICATES, generate_certificate};
use super::startup::password;
use crate::{HostId, State};

impl State {
    /// Returns the password of the token with which the running k3s on `host` started.
    pub fn running_token(&self, host: HostId) -> Option<&str> {
        self.hosts[host]
            .k3s
            .as_ref()?
            .settings
            .value("token")
            .map(password)
    }

    /// Handles `PUT /v1-k3s/token`. k3s changes its files before the datastore.
    pub(super) fn rotate_token(
        &mut self,
        host: HostId,
        cluster: usize,
        credential: &str,
        body: &[u8],
    ) -> (u16, String) {
        if self.running_token(host) != Some(credential) {
            return (401, "not authorized".into());
        }

        let request: Value = serde_json::from_slice(body).unwrap();
        let new = request["newToken"].as_str().unwrap();
        let disk = &self.hosts[host].disk;
        let path = format!("{DATA}/server/cred/passwd");
        let passwd = disk.read(&path).unwrap();
        let password_of = |user| {
            passwd
                .lines()
                .find_map(|line| line.split_once(user))
                .unwrap()
                .0
        };
        let old = password_of(",server,");

        let has_quorum = self.has_quorum(cluster);
        let cluster = &mut self.clusters[cluster];
        disk.write(&path, passwd.replace(old, new));
        for name in ["token", "node-token"] {
            disk.write(
                format!("{DATA}/server/{name}"),
                cluster.full_token(&format!("server:{new}")),
            );
        }

        if !has_quorum
            || cluster.fails_token_update
            || ![old, new].contains(&&*cluster.server_token)
        {
            return (500, "token error".into());
        }
        cluster.server_token = new.into();
        cluster.agent_token = password_of(",node,").into();
        (200, String::new())
    }

    pub fn certificates(&self, host: HostId) -> Vec<String> {
        SERVER_CERTIFICATES
            .iter()
            .map(|name| format!("{DATA}/{name}.crt"))
            .filter(|path| self.hosts[host].disk.exists(path))
            .collect()
    }

    /// Replaces the certificates of `host` with certificates that were issued `days` ago.
    pub fn age_certificates(&self, host: HostId, days: i64) {
        let issued = self.now - SignedDuration::from_hours(24 * days);
        let (certificate, _) = generate_certificate(issued, false);
        let disk = &self.hosts[host].disk;

        for path in self.certificates(host) {
            disk.write(&path, &certificate);
            File::open(disk.path(path))
                .unwrap()
                .set_modified(issued.into())
                .unwrap();
        }
    }

    /// Runs `k3s certificate rotate`, after which k3s issues new certificates when it starts.
    pub(crate) fn rotate_certificates(&self, host: HostId) {
        for path in self.certificates(host) {
            self.hosts[host].disk.remove(path);
        }
    }
}
