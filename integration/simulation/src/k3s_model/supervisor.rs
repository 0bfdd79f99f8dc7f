//! The HTTP endpoints of a k3s server for joining nodes (pkg/server/handlers).

use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{AUTHORIZATION, DATE};
use http::{Request, Response};
use serde_json::{Value, json};

use super::DATA;
use crate::{Cluster, HostId, State};

impl Cluster {
    /// Returns true if `password` is the agent token, the server token or a bootstrap token.
    pub(super) fn admits_agent(&self, password: &str) -> bool {
        let id = password.split('.').next().unwrap();
        let secret = format!("/api/v1/namespaces/kube-system/secrets/bootstrap-token-{id}");
        password == self.agent_token
            || password == self.server_token
            || self.objects.get(&secret).is_some()
    }
}

fn credential(request: &Request<Vec<u8>>) -> Option<String> {
    let (scheme, value) = request
        .headers()
        .get(AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    if scheme == "Bearer" {
        return Some(value.to_owned());
    }
    let pair = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
    Some(pair.split_once(':')?.1.to_owned())
}

impl State {
    /// Handles an HTTP request to k3s on `server`.
    pub(crate) fn serve_supervisor(
        &mut self,
        server: HostId,
        cluster: usize,
        request: &Request<Vec<u8>>,
    ) -> Response<String> {
        let data = &self.clusters[cluster];
        let password = credential(request).unwrap_or_default();
        let (code, body) = match request.uri().path() {
            "/ping" => (200, "pong".into()),
            "/cacerts" => (200, data.ca.clone()),
            "/v1-k3s/config" if data.admits_agent(&password) => {
                (200, self.server_config(server).to_string())
            }
            "/v1-k3s/token" => self.rotate_token(server, cluster, &password, request.body()),
            _ if password.is_empty() => (403, "forbidden".into()),
            _ if password != data.server_token => (401, "not authorized".into()),
            "/v1-k3s/server-bootstrap" => (200, self.bootstrap_data(server).to_string()),
            "/db/info" if data.fails_member_list => (500, "failed to get etcd MemberList".into()),
            "/db/info" => (200, self.member_list(data).to_string()),
            path => (501, self.unmodeled(format!("{} {path}", request.method()))),
        };

        let now = self.now.strftime("%a, %d %b %Y %T GMT").to_string();
        Response::builder()
            .status(code)
            .header(DATE, now)
            .body(body)
            .unwrap()
    }

    fn server_config(&self, server: HostId) -> Value {
        let settings = &self.hosts[server].k3s.as_ref().unwrap().settings;
        let network = |key, default| {
            let (address, length) = settings
                .value(key)
                .unwrap_or(default)
                .split_once('/')
                .unwrap();
            let mask = u32::MAX << (32 - length.parse::<u32>().unwrap());
            json!([{ "IP": address, "Mask": BASE64_STANDARD.encode(mask.to_be_bytes()) }])
        };

        json!({
            "ClusterIPRanges": network("cluster-cidr", "10.42.0.0/16"),
            "ServiceIPRanges": network("service-cidr", "10.43.0.0/16"),
            "FlannelBackend": settings.value("flannel-backend").unwrap_or("vxlan"),
            "EmbeddedRegistry": settings.is_true("embedded-registry"),
            "DisableNPC": settings.is_true("disable-network-policy"),
            "EncryptSecrets": settings.is_true("secrets-encryption"),
        })
    }

    /// Returns the files that all servers share, as they are stored on `server`.
    pub(super) fn bootstrap_data(&self, server: HostId) -> Value {
        let files = [
            ("PasswdFile", "cred/passwd"),
            ("ServerCA", "tls/server-ca.crt"),
            ("ServerCAKey", "tls/server-ca.key"),
            ("EncryptionConfig", "cred/encryption-config.json"),
            ("EncryptionHash", "cred/encryption-state.json"),
        ];
        let stored = files.into_iter().filter_map(|(key, file)| {
            let text = self.hosts[server]
                .disk
                .read(format!("{DATA}/server/{file}"))?;
            Some((key, json!({ "Content": BASE64_STANDARD.encode(text) })))
        });
        stored.collect()
    }

    fn member_list(&self, cluster: &Cluster) -> Value {
        let members = cluster.members.iter().map(|member| {
            let url = |port| format!("https://{}:{port}", self.hosts[member.host].address);
            json!({ "name": member.name, "peerURLs": [url(2380)], "clientURLs": [url(2379)], "isLearner": member.learner })
        });
        json!({ "members": members.collect::<Value>() })
    }
}
