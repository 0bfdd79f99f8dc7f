//! Requests to a cluster before this host joins the cluster.

use std::net::SocketAddr;

use config::{ApiAddress, JoinToken, Role, TcpPort};
use kubernetes::BoundedBody;
use kubernetes::http_client::{Destination, HttpError, HttpRequest, ServerTrust};
use reqwest::{Certificate, StatusCode};
use serde::Deserialize;
use system::{Context as _, Error, Result};

use crate::etcd::shared_files::{SharedFiles, parse_secrets};
use crate::{ClusterNetwork, ClusterSettings, K3sHost};

/// The API address, the port and the token of the cluster that a host is about to join.
#[derive(Debug)]
pub struct JoinTarget {
    /// The API address of the cluster to join: the VIP or the endpoint.
    pub api: ApiAddress,
    pub port: TcpPort,
    /// The token with which this host authenticates to the cluster.
    pub token: JoinToken,
}

/// The information that a server reports to a joining host before the host is changed.
#[derive(Debug, Clone)]
pub struct JoinResponse {
    /// The number of seconds by which the server's clock is ahead of this host's clock. `None` if
    /// the response has no valid `Date` header.
    pub clock_ahead: Option<i64>,
    /// The PEM bundle of the cluster CA. An existing CA file on this host must have the same
    /// content.
    pub ca: Vec<u8>,
    /// True if the token contains the hash of the cluster CA.
    pub pinned: bool,
    /// The agent token, which a joining server reads from the bootstrap data. `None` on an agent
    /// node, or if the cluster uses the same token for servers and agent nodes.
    pub agent_token: Option<JoinToken>,
    /// The network settings that a joining agent node receives from the cluster. `None` on a
    /// server, whose own flags specify the network.
    pub network: Option<ClusterNetwork>,
    /// The settings that a joining server must share with the cluster. `None` on an agent node, or
    /// if the servers do not report the settings to this token.
    pub settings: Option<ClusterSettings>,
}

impl JoinResponse {
    /// Returns true if the servers encrypt Secrets in etcd, or `None` if that is unknown.
    pub fn encrypts_secrets(&self) -> Option<bool> {
        self.settings.as_ref()?.encrypts_secrets()
    }
}

/// A server that is verified with the cluster CA, and the information from the download of the CA.
struct TrustedServer {
    server: Destination,
    base: String,
    ca: Vec<u8>,
    pinned: bool,
    clock_ahead: Option<i64>,
}

impl JoinTarget {
    fn unreachable_error(&self, e: HttpError) -> Error {
        let base = self.api.url(self.port);
        Error::failed(format!("cannot reach a server at {base}"))
            .because(e)
            .hint(format!(
                "check that (1) `smartup status` shows the first server as running, (2) the {} \
                 is correct, (3) the firewall allows this host to reach the API port",
                self.api.kind()
            ))
    }

    /// Downloads the cluster CA, verifies the CA against the hash in the token, and returns a
    /// destination that trusts only this CA.
    async fn trusted_server(&self, k3s: &K3sHost) -> Result<TrustedServer> {
        let base = self.api.url(self.port);
        // The CA is not known yet. Like k3s, skip TLS verification and rely on the CA hash in the
        // token.
        let response = HttpRequest::get(format!("{base}/cacerts"))
            .send(
                k3s.connector(),
                Destination::Server(ServerTrust::Unverified),
            )
            .await
            .map_err(|e| self.unreachable_error(e))?;
        if response.status() != StatusCode::OK {
            return Err(Error::failed(format!(
                "{base}/cacerts returned {}: the address does not belong to a ready k3s server",
                response.status()
            ))
            .hint("check that the API port is correct and that the first server is ready"));
        }

        let clock_ahead = response
            .headers()
            .get("date")
            .and_then(|d| d.to_str().ok())
            .and_then(|d| jiff::fmt::rfc2822::parse(d).ok())
            .map(|d| d.timestamp().as_second() - k3s.now().as_second());
        let ca = BoundedBody::of(response)
            .bytes()
            .await
            .map_err(|e| self.unreachable_error(e))?;

        let pinned = self.token.ca_hash().is_some();
        let trusted = match self.token.pinned_ca(&ca) {
            None if pinned => {
                return Err(Error::invalid(format!(
                    "the CA hash in the token does not match the CA of the cluster at {base}"
                ))
                .hint(
                    "run `smartup token create --role ROLE` on a server of the cluster that you want to join, \
                     and use the new join token",
                ));
            }
            Some(root) => root,
            None => ca.clone(),
        };

        let roots = Certificate::from_pem_bundle(&trusted).map_err(|e| {
            Error::failed(format!(
                "{base}/cacerts did not return a valid CA certificate"
            ))
            .because(e)
        })?;
        let server = Destination::Server(ServerTrust::Only(roots));

        Ok(TrustedServer {
            server,
            base,
            ca,
            pinned,
            clock_ahead,
        })
    }

    /// Returns the name or the peer URLs of the current etcd learner. Returns `None` if etcd has no
    /// learner, or if the cluster does not report its members.
    ///
    /// # Errors
    /// Returns `Failed` if no server responds. Returns `Invalid` if the cluster CA does not match
    /// the hash in the token.
    pub async fn find_learner(&self, k3s: &K3sHost) -> Result<Option<String>> {
        Ok(first_learner(self.etcd_members(k3s).await?))
    }

    /// Returns the client addresses of the voting etcd members. The list is empty if the cluster
    /// does not report its members.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn etcd_addresses(&self, k3s: &K3sHost) -> Result<Vec<SocketAddr>> {
        Ok(client_addresses(&self.etcd_members(k3s).await?))
    }

    async fn etcd_members(&self, k3s: &K3sHost) -> Result<Vec<ListedMember>> {
        let TrustedServer { server, base, .. } = self.trusted_server(k3s).await?;
        let response = HttpRequest::get(format!("{base}/db/info"))
            .basic_auth("server", self.token.password())
            .send(k3s.connector(), server)
            .await
            .map_err(|e| self.unreachable_error(e))?;
        if response.status() != StatusCode::OK {
            return Ok(Vec::new());
        }

        let body = BoundedBody::of(response)
            .bytes()
            .await
            .map_err(|e| self.unreachable_error(e))?;
        Ok(parse_members(&body).unwrap_or_else(|e| {
            tracing::warn!("{}", e.chain());
            Vec::new()
        }))
    }

    /// Downloads the cluster CA, verifies the CA against the hash in the token, and checks that the
    /// cluster accepts the token for `role`.
    ///
    /// # Errors
    /// Returns `Failed` if no server responds. Returns `Invalid` if the CA does not match the
    /// token, or if the cluster rejects the token. Returns `Refused` for a joining server while
    /// encryption of Secrets is being enabled.
    pub async fn query_cluster(&self, k3s: &K3sHost, role: Role) -> Result<JoinResponse> {
        let TrustedServer {
            server,
            base,
            ca,
            pinned,
            clock_ahead,
        } = self.trusted_server(k3s).await?;

        let (user, path) = match role {
            Role::Server => ("server", "/v1-k3s/server-bootstrap"),
            Role::Agent => ("node", "/v1-k3s/config"),
        };
        let request = HttpRequest::get(format!("{base}{path}"));
        let request = match self.token.bootstrap_id() {
            Some(_) => request.bearer_auth(self.token.password()),
            None => request.basic_auth(user, self.token.password()),
        };

        let response = request
            .send(k3s.connector(), server.clone())
            .await
            .map_err(|e| {
                if !is_certificate_error(&e) {
                    return self.unreachable_error(e);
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

        match response.status() {
            StatusCode::OK => {
                let mut join_response = JoinResponse {
                    clock_ahead,
                    ca,
                    pinned,
                    agent_token: None,
                    settings: None,
                    network: None,
                };
                let body = BoundedBody::of(response)
                    .bytes()
                    .await
                    .map_err(|e| self.unreachable_error(e))?;

                if role == Role::Server {
                    let shared = SharedFiles::parse(&body);
                    join_response.agent_token = self.agent_token(&shared);
                    let agent_token = join_response.agent_token.as_ref().unwrap_or(&self.token);
                    join_response.settings =
                        cluster_settings(k3s, server, &base, agent_token).await?;
                    if shared.lack_secrets_key(join_response.encrypts_secrets()) {
                        return Err(Error::refused(
                            "cannot join while encryption of Secrets is being enabled: this host \
                             would not receive the encryption key",
                        )
                        .hint(format!(
                            "finish the k3s procedure at {}, then run the command again",
                            crate::ENCRYPTION_PROCEDURE
                        )));
                    }
                } else {
                    let network = ClusterNetwork::from_config(&body).ok_or_else(|| {
                        Error::failed(format!("{base}{path} returned no pod or service network"))
                    })?;
                    join_response.network = Some(network);
                }

                Ok(join_response)
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let detail = match (role, self.token.bootstrap_id()) {
                    (Role::Server, _) => " (a server cannot join with an agent token)",
                    (Role::Agent, Some(_)) => " (join tokens for agent nodes expire after 24h)",
                    (Role::Agent, None) => "",
                };
                Err(Error::invalid(format!(
                    "the cluster at {base} rejected the token for the {role} role{detail}"
                ))
                .hint(format!(
                    "create a new join token with `smartup token create --role {role}` on a server"
                )))
            }
            other => Err(Error::failed(format!("{base}{path} returned {other}"))
                .hint("wait until the first server is ready, then run the command again")),
        }
    }

    /// Returns the agent token from the bootstrap data. Returns `None` if the agent token equals
    /// the server token, or if the data has an unknown format.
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
        self.token.to_agent_token(&secrets.node).ok()
    }
}

/// Returns the CA bundle that a k3s server at the URL `base` publishes, or `None` if the connection
/// is refused. The request contains no credentials.
///
/// # Errors
/// Fails unless the response is a CA bundle. A successful connection is not sufficient, because a
/// load balancer accepts connections without any backend.
pub async fn published_ca(k3s: &K3sHost, base: &str) -> Result<Option<Vec<u8>>> {
    let url = format!("{base}/cacerts");
    let context = format!("cannot read {url}");
    let server = Destination::Server(ServerTrust::Unverified);
    let response = match HttpRequest::get(&url).send(k3s.connector(), server).await {
        Err(e) if e.is_connection_refused() => return Ok(None),
        response => response.context(&context)?,
    };

    let response = response.error_for_status().context(&context)?;
    let body = BoundedBody::of(response).bytes().await.context(&context)?;
    let ca = body.trim_ascii();
    if !ca.starts_with(b"-----BEGIN CERTIFICATE-----") {
        return Err(Error::failed(format!(
            "{url} did not return a CA certificate"
        )));
    }
    Ok(Some(ca.to_vec()))
}

/// The list of etcd members in a response of `/db/info`.
#[derive(Deserialize)]
struct EtcdMembers {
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

/// Parses the etcd members from a response of the k3s endpoint `/db/info`.
fn parse_members(response: &[u8]) -> Result<Vec<ListedMember>> {
    serde_json::from_slice::<EtcdMembers>(response)
        .map(|list| list.members)
        .context("cannot parse the list of etcd members")
}

fn client_addresses(members: &[ListedMember]) -> Vec<SocketAddr> {
    members
        .iter()
        .filter(|member| !member.learner)
        .flat_map(|member| &member.client_urls)
        .filter_map(|url| url.strip_prefix("https://")?.parse().ok())
        .collect()
}

/// Returns the name of the first etcd learner, or its peer URLs if the learner has not started yet.
/// Returns `None` if no member is a learner.
fn first_learner(members: Vec<ListedMember>) -> Option<String> {
    let learner = members.into_iter().find(|m| m.learner)?;
    if learner.name.is_empty() {
        Some(learner.peer_urls.join(", "))
    } else {
        Some(learner.name)
    }
}

/// Returns the settings that k3s compares when a server joins, or `None` if the servers do not report
/// them to this token. Like k3s, reads the node configuration (`/v1-k3s/config`) with the agent token.
///
/// # Errors
/// Fails if the server is unreachable or not ready, or if the response is malformed.
async fn cluster_settings(
    k3s: &K3sHost,
    server: Destination,
    base: &str,
    agent_token: &JoinToken,
) -> Result<Option<ClusterSettings>> {
    let context = "cannot read the settings of the cluster";
    let response = HttpRequest::get(format!("{base}/v1-k3s/config"))
        .basic_auth("node", agent_token.password())
        .send(k3s.connector(), server)
        .await
        .context(context)?;
    if matches!(
        response.status(),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    ) {
        tracing::warn!("{context}: {}", response.status());
        return Ok(None);
    }

    let body = BoundedBody::of(response.error_for_status().context(context)?);
    ClusterSettings::from_config(&body.bytes().await.context(context)?).map(Some)
}

/// Returns true if a connection failed because of the server's certificate, and not because of the
/// network or a server that is still starting.
fn is_certificate_error(error: &HttpError) -> bool {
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
        kubernetes::install_tls_provider();
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n-----BEGIN CERTIFICATE-----\n", true),
            ("HTTP/1.1 200 OK\r\n\r\n<html>", false),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", false),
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
            let found = published_ca(&K3sHost::at("/"), &base).await;
            assert_eq!(found.is_ok(), expected, "{response}");
            assert!(!matches!(found, Ok(None)), "{response}");
        }
    }

    #[test]
    fn finds_a_learner_with_or_without_a_name() {
        let learner = |extra_members: &str| {
            let list = format!(
                r#"{{"members":[{{"ID":1,"name":"h1-a","peerURLs":["https://10.0.0.11:2380"]}}{extra_members}]}}"#
            );
            first_learner(parse_members(list.as_bytes()).unwrap())
        };
        assert_eq!(learner(""), None);
        assert_eq!(
            learner(r#",{"ID":2,"peerURLs":["https://10.0.0.12:2380"],"isLearner":true}"#)
                .as_deref(),
            Some("https://10.0.0.12:2380")
        );
        assert_eq!(
            learner(r#",{"ID":2,"name":"h2-b","isLearner":true}"#).as_deref(),
            Some("h2-b")
        );
    }

    #[test]
    fn an_unrecognized_member_list_is_not_an_empty_list() {
        for text in [
            "404 page not found",
            r#"{"nodes":[]}"#,
            r#"{"members":[1]}"#,
        ] {
            assert!(parse_members(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn only_voting_members_have_client_addresses() {
        let members = parse_members(
            br#"{"members":[
                {"clientURLs":["https://10.0.0.11:2379"]},
                {"clientURLs":["https://[fd00::12]:2379"]},
                {"clientURLs":["https://10.0.0.13:2379"],"isLearner":true},
                {"name":""}]}"#,
        )
        .unwrap();
        let expected: [SocketAddr; 2] =
            ["10.0.0.11:2379", "[fd00::12]:2379"].map(|text| text.parse().unwrap());
        assert_eq!(client_addresses(&members), expected);
    }
}
