//! Requests to a cluster before this host joins the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use cluster::{ApiAddress, JoinToken, Role, TcpPort};
use engine::{Error, Result};
use reqwest::{Certificate, Client, StatusCode};
use serde::Deserialize;

use crate::ClusterNetwork;
use crate::resolver::NameResolver;
use crate::shared_files::{SharedFiles, parse_secrets};

/// The cluster that a host is about to join.
#[derive(Debug)]
pub struct JoinTarget {
    /// The VIP or the endpoint.
    pub api: ApiAddress,
    /// The API's port.
    pub port: TcpPort,
    /// The token.
    pub token: JoinToken,
}

/// Answer of a server before anything was touched.
#[derive(Debug, Clone)]
pub struct JoinAnswer {
    /// Seconds by which its clock is ahead of ours; None when it does not tell.
    pub clock_ahead: Option<i64>,
    /// The CA that it answered with, as bytes: what is on this host's disk must be the same.
    pub ca: Vec<u8>,
    /// True if the token pinned that CA.
    pub pinned: bool,
    /// The agents' secret, as a server gets to know it; None for an agent, and where the cluster
    /// has one secret for all.
    pub agent_token: Option<JoinToken>,
    /// The cluster's network, as an agent gets to know it; None for a server, whose own flags say
    /// it.
    pub network: Option<ClusterNetwork>,
    /// True if the servers encrypt Secrets in etcd; None for an agent, and where they do not tell.
    pub secrets_encryption: Option<bool>,
}

/// A server that does not answer within this is not there.
const LIMIT: Duration = Duration::from_secs(5);

/// Client that trusts the cluster's CA alone, and what was learnt on the way to it.
struct TrustedClient {
    client: Client,
    base: String,
    ca: Vec<u8>,
    pinned: bool,
    clock_ahead: Option<i64>,
}

impl JoinTarget {
    fn no_answer(&self, e: reqwest::Error) -> Error {
        let base = self.api.url(self.port);
        Error::failed(format!("cannot reach a server at {base}"))
            .because(e)
            .hint(format!(
                "check that (1) `smartup status` shows the first server as running, (2) the {} \
                 is correct, (3) the firewall allows this host to reach the API port",
                self.api.kind()
            ))
    }

    /// Fetches the cluster's CA, compares it with what the token pins, and trusts it.
    async fn trusted_client(&self) -> Result<TrustedClient> {
        let base = self.api.url(self.port);
        // as k3s does: the CA is not known yet, its hash in the token is what is trusted
        let blind = build_client(Client::builder().tls_danger_accept_invalid_certs(true))?;
        let answer = blind
            .get(format!("{base}/cacerts"))
            .send()
            .await
            .map_err(|e| self.no_answer(e))?;
        if answer.status() != StatusCode::OK {
            return Err(Error::failed(format!(
                "{base}/cacerts returned {}: the address does not belong to a ready k3s server",
                answer.status()
            ))
            .hint("check that the API port is correct and that the first server is ready"));
        }
        let clock_ahead = answer
            .headers()
            .get("date")
            .and_then(|d| d.to_str().ok())
            .and_then(|d| jiff::fmt::rfc2822::parse(d).ok())
            .map(|d| d.timestamp().as_second() - jiff::Timestamp::now().as_second());
        let ca = answer
            .bytes()
            .await
            .map_err(|e| self.no_answer(e))?
            .to_vec();
        let pinned = match self.token.matches_ca(&ca) {
            Some(false) => {
                return Err(Error::invalid(format!(
                    "the CA hash in the token does not match the CA of the cluster at {base}"
                ))
                .hint(
                    "run `smartup token create` on a server of the cluster that you want to join, \
                     and use the new join token",
                ));
            }
            Some(true) => true,
            None => false,
        };
        let roots = Certificate::from_pem_bundle(&ca).map_err(|e| {
            Error::failed(format!(
                "{base}/cacerts did not return a valid CA certificate"
            ))
            .because(e)
        })?;
        let client = build_client(Client::builder().tls_certs_only(roots))?;
        Ok(TrustedClient {
            client,
            base,
            ca,
            pinned,
            clock_ahead,
        })
    }

    /// Name or address of a server that is a learner of etcd now, if there is one; None, too, where
    /// the cluster does not tell.
    ///
    /// # Errors
    /// As [`ask_cluster`](Self::ask_cluster) when nobody answers, or with another CA.
    pub async fn find_learner(&self) -> Result<Option<String>> {
        Ok(first_learner(self.etcd_members().await?))
    }

    /// Returns the client addresses of the voting etcd members. The list is empty if the cluster
    /// does not report its members.
    pub(crate) async fn etcd_addresses(&self) -> Result<Vec<SocketAddr>> {
        Ok(client_addresses(&self.etcd_members().await?))
    }

    async fn etcd_members(&self) -> Result<Vec<ListedMember>> {
        let TrustedClient { client, base, .. } = self.trusted_client().await?;
        let answer = client
            .get(format!("{base}/db/info"))
            .basic_auth("server", Some(self.token.password()))
            .send()
            .await
            .map_err(|e| self.no_answer(e))?;
        if answer.status() != StatusCode::OK {
            return Ok(Vec::new());
        }
        let told = answer.bytes().await.map_err(|e| self.no_answer(e))?;
        Ok(parse_members(&told))
    }

    /// Asks the cluster for its CA, compares it with what the token pins, and has the token
    /// checked.
    ///
    /// # Errors
    /// Failed when nobody answers; invalid when the CA is not the token's or the token is refused.
    pub async fn ask_cluster(&self, role: Role) -> Result<JoinAnswer> {
        let TrustedClient {
            client,
            base,
            ca,
            pinned,
            clock_ahead,
        } = self.trusted_client().await?;
        let (user, path) = match role {
            Role::Server => ("server", "/v1-k3s/server-bootstrap"),
            Role::Agent => ("node", "/v1-k3s/config"),
        };
        let request = client.get(format!("{base}{path}"));
        let request = match self.token.bootstrap_id() {
            Some(_) => request.bearer_auth(self.token.password()),
            None => request.basic_auth(user, Some(self.token.password())),
        };
        let answer = request.send().await.map_err(|e| {
            if !about_certificate(&e) {
                return self.no_answer(e);
            }
            Error::failed(format!(
                "cannot verify the TLS certificate of {base} with the cluster CA"
            ))
            .because(e)
            .hint(format!(
                "if {host} is missing from the certificate, add {host} to the k3s setting \
                 `tls-san` on one existing server, and restart k3s on that server",
                host = self.api.host()
            ))
        })?;
        match answer.status() {
            StatusCode::OK => {
                let mut joined = JoinAnswer {
                    clock_ahead,
                    ca,
                    pinned,
                    agent_token: None,
                    secrets_encryption: None,
                    network: None,
                };
                let told = answer.bytes().await.map_err(|e| self.no_answer(e))?;
                if role == Role::Server {
                    let shared = SharedFiles::parse(&told);
                    joined.agent_token = self.agent_token(&shared);
                    let agents = joined.agent_token.as_ref().unwrap_or(&self.token);
                    joined.secrets_encryption = secrets_encryption(&client, &base, agents).await;
                    if shared.lack_secrets_key(joined.secrets_encryption) {
                        return Err(Error::refused(
                            "cannot join while encryption of Secrets is being enabled: this host \
                             would not receive the encryption key",
                        )
                        .hint(
                            "wait until the cluster has finished enabling Secrets encryption, \
                             then run the command again. If the encryption was interrupted, first \
                             finish it by running `smartup apply` without the new servers",
                        ));
                    }
                } else {
                    joined.network = ClusterNetwork::from_config(&told);
                }
                Ok(joined)
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let more = match (role, self.token.bootstrap_id()) {
                    (Role::Server, _) => " (a server cannot join with an agent token)",
                    (Role::Agent, Some(_)) => " (join tokens for agent nodes expire after 24h)",
                    (Role::Agent, None) => "",
                };
                Err(Error::invalid(format!(
                    "the cluster at {base} rejected the token for the {role} role{more}"
                ))
                .hint(format!(
                    "create a new join token with `smartup token create --role {role}` on a server"
                )))
            }
            other => Err(Error::failed(format!("{base}{path} returned {other}"))
                .hint("wait until the first server is ready, then run the command again")),
        }
    }

    /// The agents' secret, if it is one of its own, from what servers share.
    fn agent_token(&self, shared: &SharedFiles) -> Option<JoinToken> {
        let Some(secrets) = parse_secrets(shared) else {
            tracing::warn!(
                "cannot read the agent token from the bootstrap data of the cluster: unknown \
                 format"
            );
            return None;
        };
        if secrets.node == secrets.server {
            return None;
        }
        self.token.with_agent_secret(&secrets.node).ok()
    }
}

/// Returns true if a k3s server responds at the URL `base`. The request contains no credentials.
/// A successful connection is not sufficient, because a load balancer accepts connections without
/// any backend.
pub(crate) async fn has_k3s_server(base: &str) -> bool {
    let Ok(client) = build_client(Client::builder().tls_danger_accept_invalid_certs(true)) else {
        return false;
    };
    let request = client.get(format!("{base}/cacerts"));
    let body = async { request.send().await?.error_for_status()?.bytes().await };
    body.await.is_ok_and(|body| {
        body.trim_ascii_start()
            .starts_with(b"-----BEGIN CERTIFICATE-----")
    })
}

/// Builds a client that goes through no proxy, and has a time limit.
pub(crate) fn build_client(builder: reqwest::ClientBuilder) -> Result<Client> {
    builder
        .no_proxy()
        .dns_resolver(NameResolver::default())
        // The addresses of a DNS name share this timeout, so that each address is tried.
        .connect_timeout(LIMIT)
        .timeout(LIMIT)
        .build()
        .map_err(|e| Error::failed("cannot create an HTTPS client").because(e))
}

/// The members of etcd, as `/db/info` tells of them.
#[derive(Deserialize)]
struct EtcdMembers {
    #[serde(default)]
    members: Vec<ListedMember>,
}

#[derive(Deserialize)]
struct ListedMember {
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", default)]
    client_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    learner: bool,
}

/// Parses a response of `/db/info`. A malformed response has no members.
fn parse_members(response: &[u8]) -> Vec<ListedMember> {
    serde_json::from_slice::<EtcdMembers>(response)
        .map(|list| list.members)
        .unwrap_or_default()
}

fn client_addresses(members: &[ListedMember]) -> Vec<SocketAddr> {
    members
        .iter()
        .filter(|member| !member.learner)
        .flat_map(|member| &member.client_urls)
        .filter_map(|url| url.strip_prefix("https://")?.parse().ok())
        .collect()
}

/// Returns the name of the first learner, or its peer URLs if the learner has not started yet.
fn first_learner(members: Vec<ListedMember>) -> Option<String> {
    let learner = members.into_iter().find(|m| m.learner)?;
    if learner.name.is_empty() {
        Some(learner.peer_urls.join(", "))
    } else {
        Some(learner.name)
    }
}

/// True if the servers run with `--secrets-encryption`, as k3s itself compares it when a server
/// joins: in what it tells nodes, whom the agents' secret proves.
async fn secrets_encryption(client: &Client, base: &str, agents: &JoinToken) -> Option<bool> {
    #[derive(Deserialize)]
    struct Config {
        #[serde(rename = "EncryptSecrets")]
        encrypt_secrets: Option<bool>,
    }
    let request = client
        .get(format!("{base}/v1-k3s/config"))
        .basic_auth("node", Some(agents.password()));
    let answer = async { request.send().await?.error_for_status()?.bytes().await };
    let config = answer
        .await
        .map_err(|e| e.to_string())
        .and_then(|text| serde_json::from_slice::<Config>(&text).map_err(|e| e.to_string()));
    match config {
        Ok(config) => config.encrypt_secrets,
        Err(e) => {
            tracing::warn!("cannot determine whether the cluster encrypts Secrets: {e}");
            None
        }
    }
}

/// True if the connection failed for what the server showed, rather than for the network or a
/// server that is starting.
fn about_certificate(error: &reqwest::Error) -> bool {
    let mut next: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(e) = next {
        if e.to_string().contains("certificate") {
            return true;
        }
        next = e.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_a_ca_certificate_indicates_a_k3s_server() {
        let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n-----BEGIN CERTIFICATE-----\n", true),
            ("HTTP/1.1 200 OK\r\n\r\n<html>", false),
            // A load balancer without a backend closes the connection.
            ("", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let base = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let (reader, mut writer) = stream.split();
                let mut lines = BufReader::new(reader).lines();
                while !lines.next_line().await.unwrap().unwrap().is_empty() {}
                writer.write_all(response.as_bytes()).await.unwrap();
            });
            assert_eq!(has_k3s_server(&base).await, expected, "{response}");
        }
    }

    #[test]
    fn a_learner_is_found_also_before_it_has_a_name() {
        let told = |more: &str| {
            let list = format!(
                r#"{{"members":[{{"ID":1,"name":"h1-a","peerURLs":["https://10.0.0.11:2380"]}}{more}]}}"#
            );
            first_learner(parse_members(list.as_bytes()))
        };
        assert_eq!(told(""), None);
        assert_eq!(
            told(r#",{"ID":2,"peerURLs":["https://10.0.0.12:2380"],"isLearner":true}"#).as_deref(),
            Some("https://10.0.0.12:2380")
        );
        assert_eq!(
            told(r#",{"ID":2,"name":"h2-b","isLearner":true}"#).as_deref(),
            Some("h2-b")
        );
        assert_eq!(first_learner(parse_members(b"404 page not found")), None);
    }

    #[test]
    fn only_voting_members_have_client_addresses() {
        let members = parse_members(
            br#"{"members":[
                {"clientURLs":["https://10.0.0.11:2379"]},
                {"clientURLs":["https://[fd00::12]:2379"]},
                {"clientURLs":["https://10.0.0.13:2379"],"isLearner":true},
                {"name":""}]}"#,
        );
        let expected: [SocketAddr; 2] =
            ["10.0.0.11:2379", "[fd00::12]:2379"].map(|text| text.parse().unwrap());
        assert_eq!(client_addresses(&members), expected);
    }
}
