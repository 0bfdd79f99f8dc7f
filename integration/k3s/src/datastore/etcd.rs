//! Runs etcd with the same configuration as k3s, manages membership through the etcd API, and
//! promotes learners.

use crate::client::{go_error, http, tls};
use crate::layout::{Layout, directory, write};
use crate::security::token::random_hex;
use crate::{error, info, process};
use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The etcd client URL for the API server on this host.
pub const ENDPOINT: &str = "https://127.0.0.1:2379";
/// The interval at which k3s checks etcd learners.
const LEARNER_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The time without progress after which k3s removes an etcd learner.
const LEARNER_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// An etcd member, as returned by the member list API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// The ID of the etcd member, in decimal notation.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the etcd member. Empty until the member has started.
    #[serde(default)]
    pub name: String,
    /// The URLs at which other members reach this member.
    #[serde(rename = "peerURLs", default)]
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member. Empty until the member has started.
    #[serde(rename = "clientURLs", default)]
    pub client_urls: Vec<String>,
    /// True if the member is a learner, which has no vote yet.
    #[serde(rename = "isLearner", default)]
    pub learner: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// The members, in the order that etcd returns.
    #[serde(default)]
    pub members: Vec<Member>,
}

struct Status {
    member_id: String,
    leader: String,
    learner: bool,
    applied: u64,
}

/// A client for the JSON API (gRPC gateway) of a single etcd member.
#[derive(Clone)]
pub struct Client {
    endpoint: String,
    http: reqwest::Client,
}

impl Client {
    /// Creates a client that authenticates with the etcd client certificate of k3s.
    ///
    /// # Errors
    /// Fails if the certificates in `server/tls/etcd` are missing or invalid.
    pub fn new(layout: &Layout, endpoint: &str) -> Result<Self> {
        let read =
            |f: &str| std::fs::read(layout.tls(f)).with_context(|| format!("failed to read {f}"));
        let (ca, crt, key) = (
            read("etcd/server-ca.crt")?,
            read("etcd/client.crt")?,
            read("etcd/client.key")?,
        );
        Ok(Self {
            endpoint: endpoint.to_owned(),
            http: http(tls(&ca, Some((&crt, &key)))?)?,
        })
    }

    async fn call(&self, path: &str, body: &Value) -> Result<Value> {
        let response = self
            .http
            .post(format!("{}/v3/{path}", self.endpoint))
            .json(body)
            .timeout(Duration::from_secs(10))
            .send()
            .await
            .map_err(|e| anyhow!("{}", go_error(&e)))?;
        let failed = !response.status().is_success();
        let reply: Value = response.json().await?;
        if failed {
            bail!(
                "{}",
                reply["error"]
                    .as_str()
                    .or_else(|| reply["message"].as_str())
                    .unwrap_or("etcd failed")
            );
        }
        Ok(reply)
    }

    /// Returns the keys with the given prefix and their values. The read is serializable, so the
    /// member responds without a quorum.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    pub async fn values(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>> {
        let mut end = prefix.as_bytes().to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let range = json!({"key": BASE64.encode(prefix), "range_end": BASE64.encode(end), "serializable": true});
        let response = self.call("kv/range", &range).await?;
        let pairs = response["kvs"].as_array().cloned().unwrap_or_default();
        let text = |v: &Value| BASE64.decode(v.as_str().unwrap_or_default());
        pairs
            .iter()
            .map(|kv| Ok((String::from_utf8(text(&kv["key"])?)?, text(&kv["value"])?)))
            .collect()
    }

    /// Stores `value` under `key` in etcd.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    pub async fn put(&self, key: &str, value: &[u8]) -> Result<()> {
        self.call(
            "kv/put",
            &json!({"key": BASE64.encode(key), "value": BASE64.encode(value)}),
        )
        .await
        .map(|_| ())
    }

    /// Deletes `key` from etcd.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    pub async fn delete(&self, key: &str) -> Result<()> {
        self.call("kv/deleterange", &json!({"key": BASE64.encode(key)}))
            .await
            .map(|_| ())
    }

    /// Returns the members of the etcd cluster.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    pub async fn members(&self) -> Result<Members> {
        Ok(serde_json::from_value(
            self.call("cluster/member/list", &json!({})).await?,
        )?)
    }

    async fn status(&self) -> Result<Status> {
        let s = self.call("maintenance/status", &json!({})).await?;
        let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        Ok(Status {
            member_id: text(&s["header"]["member_id"]),
            leader: text(&s["leader"]),
            learner: s["isLearner"].as_bool().unwrap_or_default(),
            applied: text(&s["raftAppliedIndex"]).parse().unwrap_or_default(),
        })
    }

    /// Clears the NOSPACE alarm of this member, and returns true if another member still has an
    /// alarm.
    ///
    /// # Errors
    /// Fails if an etcd request fails.
    async fn clear_own_alarm(&self) -> Result<bool> {
        let id = self.status().await?.member_id;
        let clear = json!({"action": "DEACTIVATE", "memberID": id, "alarm": "NOSPACE"});
        self.call("maintenance/alarm", &clear).await?;

        let remaining = self.call("maintenance/alarm", &json!({})).await?;
        Ok(remaining["alarms"][0].is_object())
    }

    async fn add_learner(&self, peer_url: &str) -> Result<()> {
        self.call(
            "cluster/member/add",
            &json!({"peerURLs": [peer_url], "isLearner": true}),
        )
        .await
        .map(|_| ())
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// Fails if the etcd request fails, for example because the learner has not caught up.
    async fn promote(&self, id: &str) -> Result<()> {
        self.call("cluster/member/promote", &json!({"ID": id}))
            .await
            .map(|_| ())
    }

    /// Removes the member with the given ID from the etcd cluster.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    pub async fn remove(&self, id: &str) -> Result<()> {
        self.call("cluster/member/remove", &json!({"ID": id}))
            .await
            .map(|_| ())
    }

    /// Sets the peer URL of the member with the given ID.
    ///
    /// # Errors
    /// Fails if the etcd request fails.
    async fn set_peer_url(&self, id: &str, url: &str) -> Result<()> {
        self.call(
            "cluster/member/update",
            &json!({"ID": id, "peerURLs": [url]}),
        )
        .await
        .map(|_| ())
    }
}

#[derive(Clone)]
pub struct Etcd {
    layout: Layout,
    /// The name of the local etcd member, in the form `<node>-<8 hex digits>`.
    pub name: String,
    address: IpAddr,
    /// The name of the Kubernetes node that runs the local etcd member.
    pub node: String,
    client: Client,
    extra: Vec<String>,
}

impl Etcd {
    /// Creates a handle for the local etcd member without starting etcd. Reads the member name from
    /// disk, or generates and saves a new name.
    ///
    /// # Errors
    /// Fails if the name file cannot be written or the certificates cannot be loaded.
    pub fn new(layout: &Layout, node: &str, address: IpAddr, extra: &[String]) -> Result<Self> {
        let name = match std::fs::read_to_string(layout.db("etcd/name")) {
            Ok(name) => name,
            Err(_) => new_name(layout, node)?,
        };
        Ok(Self {
            layout: layout.clone(),
            name,
            address,
            node: node.to_owned(),
            client: Client::new(layout, ENDPOINT)?,
            extra: extra.to_vec(),
        })
    }

    fn data(&self) -> PathBuf {
        self.layout.db("etcd")
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the URL at which other members reach the local member.
    pub fn peer_url(&self) -> String {
        format!("https://{}:2380", bracketed(self.address))
    }

    fn client_url(&self) -> String {
        format!("https://{}:2379", bracketed(self.address))
    }

    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the member list for `/db/info`. If etcd does not respond, the list contains only the
    /// local member.
    pub async fn info(&self) -> Members {
        match tokio::time::timeout(Duration::from_secs(2), self.client.members()).await {
            Ok(Ok(members)) => members,
            _ => Members {
                members: vec![Member {
                    id: "0".to_owned(),
                    name: self.name.clone(),
                    peer_urls: vec![self.peer_url()],
                    client_urls: vec![self.client_url()],
                    learner: false,
                }],
            },
        }
    }

    /// Starts etcd as a new single-member cluster.
    ///
    /// # Errors
    /// Fails if etcd cannot be started.
    pub fn start_new(&self) -> Result<()> {
        self.start(&format!("{}={}", self.name, self.peer_url()), "new", false)
    }

    /// Starts etcd with the existing data directory. As with k3s, the new config file lists no
    /// members.
    ///
    /// # Errors
    /// Fails if etcd cannot be started.
    pub fn start_existing(&self) -> Result<()> {
        self.start("", "new", false)
    }

    /// Starts etcd as a new single-member cluster that keeps the existing data.
    ///
    /// # Errors
    /// Fails if etcd cannot be started.
    pub fn start_reset(&mut self) -> Result<()> {
        self.name = new_name(&self.layout, &self.node)?;
        self.start(&format!("{}={}", self.name, self.peer_url()), "new", true)
    }

    /// Adds the local member as a learner to the cluster of the `known` members, and starts etcd.
    ///
    /// # Errors
    /// Fails if etcd rejects the request (`too many learner members in cluster`,
    /// `unhealthy cluster`), or if another member has the same node name.
    pub async fn join(&self, known: &Members) -> Result<()> {
        let mut last = anyhow!("no etcd member to query");
        for url in known
            .members
            .iter()
            .filter(|m| !m.learner)
            .flat_map(|m| &m.client_urls)
        {
            if *url == self.client_url() {
                continue;
            }
            let client = Client::new(&self.layout, url)?;
            match client.members().await {
                Ok(members) => return self.join_through(&client, members).await,
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    async fn join_through(&self, client: &Client, members: Members) -> Result<()> {
        let mut cluster = Vec::new();
        let mut add = true;
        for mut member in members.members {
            let is_local = member.peer_urls.contains(&self.peer_url());
            if is_local && member.name.is_empty() {
                // A member with this peer URL and no name is the local member, which was added but
                // never started.
                member.name.clone_from(&self.name);
            }
            if is_local && member.name == self.name {
                add = false;
            }
            if let Some(url) = member.peer_urls.first() {
                cluster.push(format!("{}={url}", member.name));
            }
            // A member with the same peer URL is this server before its disk was wiped. etcd
            // handles that case.
            if !is_local && node_of(&member.name) == self.node {
                std::fs::remove_file(self.layout.db("etcd/name"))?;
                bail!("duplicate node name found, please use a unique name for this node");
            }
        }
        if add {
            info!("Adding {} to etcd cluster {cluster:?}", self.peer_url());
            client.add_learner(&self.peer_url()).await?;
            cluster.push(format!("{}={}", self.name, self.peer_url()));
        }
        info!("Starting etcd for cluster {cluster:?}");
        self.start(&cluster.join(","), "existing", false)
    }

    fn start(&self, cluster: &str, state: &str, force: bool) -> Result<()> {
        let trust = |crt: &str, ca: &str| {
            json!({
                "cert-file": self.layout.tls(&format!("{crt}.crt")),
                "key-file": self.layout.tls(&format!("{crt}.key")),
                "client-cert-auth": true,
                "trusted-ca-file": self.layout.tls(ca),
            })
        };
        let mut listen = self.client_url();
        if !self.address.is_loopback() {
            listen.push(',');
            listen.push_str(ENDPOINT);
        }
        let mut config = json!({
            "name": self.name,
            "data-dir": self.data(),
            "initial-advertise-peer-urls": self.peer_url(),
            "initial-cluster": cluster,
            "initial-cluster-state": state,
            "force-new-cluster": force,
            "listen-client-urls": listen,
            "advertise-client-urls": self.client_url(),
            "listen-peer-urls": self.peer_url(),
            "listen-metrics-urls": "http://127.0.0.1:2381",
            "client-transport-security": trust("etcd/server-client", "etcd/server-ca.crt"),
            "peer-transport-security": trust("etcd/peer-server-client", "etcd/peer-ca.crt"),
            // The JSON client needs the gateway, which is disabled by default if etcd uses a
            // configuration file.
            "enable-grpc-gateway": true,
            "election-timeout": 5000,
            "heartbeat-interval": 500,
            "logger": "zap",
            "log-outputs": ["stderr"],
            "log-level": "warn",
        });
        if std::env::var_os("LAB_K3S_UNSAFE_NO_FSYNC").is_some_and(|v| v == "1") {
            config["unsafe-no-fsync"] = true.into();
        }
        for extra in &self.extra {
            if let Some((key, value)) = extra.split_once('=') {
                config[key] = serde_json::from_str(value).unwrap_or_else(|_| value.into());
            }
        }
        directory(&self.data())?;
        let file = self.data().join("config");
        write(&file, &serde_json::to_vec_pretty(&config)?, 0o600)?;
        let mut command = process::command(process::kubernetes("etcd"));
        command.arg("--config-file").arg(&file);
        process::component("etcd", command, None)
    }

    /// Waits until the local member is a voting member. Polls at the same interval as k3s.
    ///
    /// # Errors
    /// Fails if another member has an alarm, which blocks the first write of k3s.
    pub async fn wait_until_voter(&self) -> Result<()> {
        loop {
            let has_alarm = async {
                self.test().await?;
                self.client.clear_own_alarm().await
            };
            match has_alarm.await {
                Ok(false) => break,
                Ok(true) => bail!(
                    "failed to save bootstrap data: etcdserver: mvcc: database space exceeded"
                ),
                Err(e) => info!("Failed to test data store connection: {e}"),
            }
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        info!("etcd data store connection OK");
        Ok(())
    }

    /// Checks that the local member is a voting member of the cluster. Waits up to 10 s for etcd to
    /// respond and have a leader.
    async fn test(&self) -> Result<()> {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        let status = loop {
            match self.client.status().await {
                Ok(status) if status.leader != "0" => break status,
                Ok(_) if tokio::time::Instant::now() > deadline => bail!("etcdserver: no leader"),
                Err(_) if tokio::time::Instant::now() > deadline => {
                    bail!("context deadline exceeded")
                }
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        };
        if status.learner {
            bail!("this server has not yet been promoted from learner to voting member");
        }
        let members = self.client.members().await?;
        if members
            .members
            .iter()
            .any(|m| m.name == self.name && m.peer_urls.contains(&self.peer_url()))
        {
            return Ok(());
        }
        let found: Vec<String> = members
            .members
            .iter()
            .map(|m| format!("{}={}", m.name, m.peer_urls.concat()))
            .collect();
        bail!(
            "this server is a not a member of the etcd cluster. Found {found:?}, expect: {}={}",
            self.name,
            self.peer_url()
        )
    }

    /// Waits after a cluster reset until the local member is the only member, and updates the peer
    /// URL to the address of this server.
    ///
    /// # Errors
    /// Fails if etcd is ready but cannot list the members.
    pub async fn finish_reset(&self) -> Result<()> {
        loop {
            if self.test().await.is_ok() {
                let members = self.client.members().await?;
                if members.members.len() == 1 {
                    return Ok(());
                }
            } else if let Ok(Members { members }) = self.client.members().await
                && let [only] = members.as_slice()
                && let Err(e) = self.client.set_peer_url(&only.id, &self.peer_url()).await
            {
                crate::warning!("failed to update peer url: {e}");
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Checks the etcd learners every 15 s while the local member is the leader. Promotes a learner
    /// that has caught up, and removes a learner that has made no progress for 5 minutes.
    pub async fn manage_learners(self) {
        let mut ticker = tokio::time::interval_at(
            tokio::time::Instant::now() + LEARNER_CHECK_INTERVAL,
            LEARNER_CHECK_INTERVAL,
        );
        let mut progress: Option<Progress> = None;
        loop {
            ticker.tick().await;
            if let Err(e) = self.manage_once(&mut progress).await {
                error!("Failed to check local etcd status for learner management: {e}");
            }
        }
    }

    async fn manage_once(&self, progress: &mut Option<Progress>) -> Result<()> {
        let status = self.client.status().await?;
        if status.member_id != status.leader {
            *progress = None;
            return Ok(());
        }
        let Some(learner) = self
            .client
            .members()
            .await?
            .members
            .into_iter()
            .find(|m| m.learner)
        else {
            *progress = None;
            return Ok(());
        };
        if self.client.promote(&learner.id).await.is_ok() {
            info!("Promoted learner {}", learner.name);
            *progress = None;
            return Ok(());
        }
        let applied = match learner.client_urls.first() {
            Some(url) => match Client::new(&self.layout, url)?.status().await {
                Ok(s) => s.applied,
                Err(_) => 0,
            },
            None => 0,
        };
        let now = tokio::time::Instant::now();
        let entry = match progress.take() {
            Some(p) if p.id == learner.id && p.applied >= applied => p,
            _ => Progress {
                id: learner.id.clone(),
                applied,
                since: now,
            },
        };
        let stalled = now - entry.since;
        if stalled > Duration::ZERO {
            crate::warning!(
                "Learner {} stalled at RaftAppliedIndex={} for {stalled:?}",
                learner.name,
                entry.applied
            );
        }
        if stalled > LEARNER_STALL_TIMEOUT {
            self.client.remove(&learner.id).await?;
            crate::warning!("Removed learner {} from etcd cluster", learner.name);
        } else {
            *progress = Some(entry);
        }
        Ok(())
    }

    /// Removes the etcd member of a deleted node. Does nothing unless both the name and the address
    /// match a member.
    ///
    /// # Errors
    /// Fails if an etcd request fails, or if the member is the local member.
    pub async fn remove_peer(&self, name: &str, address: &str) -> Result<()> {
        for member in self.client.members().await?.members {
            let has_address = member.peer_urls.iter().any(|u| host_of(u) == Some(address));
            if member.name != name || !has_address {
                continue;
            }
            if address == self.address.to_string() {
                bail!("not removing self from etcd cluster");
            }
            info!(
                "Removing name={} id={} address={address} from etcd",
                member.name, member.id
            );
            return self.client.remove(&member.id).await;
        }
        Ok(())
    }
}

struct Progress {
    id: String,
    applied: u64,
    since: tokio::time::Instant,
}

fn new_name(layout: &Layout, node: &str) -> Result<String> {
    let name = format!("{node}-{}", random_hex(4)?);
    write(&layout.db("etcd/name"), name.as_bytes(), 0o600)?;
    Ok(name)
}

fn bracketed(address: IpAddr) -> String {
    match address {
        IpAddr::V4(a) => a.to_string(),
        IpAddr::V6(a) => format!("[{a}]"),
    }
}

/// Returns the node name of an etcd member, which is the member name without the random suffix.
fn node_of(member: &str) -> &str {
    member.rsplit_once('-').map_or(member, |(node, _)| node)
}

fn host_of(url: &str) -> Option<&str> {
    let rest = url.split_once("://")?.1;
    Some(
        rest.rsplit_once(':')?
            .0
            .trim_start_matches('[')
            .trim_end_matches(']'),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_member_names_and_peer_urls() {
        assert_eq!(node_of("my-host-1a2b3c4d"), "my-host");
        assert_eq!(host_of("https://10.0.0.1:2380"), Some("10.0.0.1"));
        assert_eq!(host_of("https://[fd00::1]:2380"), Some("fd00::1"));
        assert_eq!(bracketed("fd00::1".parse().unwrap()), "[fd00::1]");
    }

    #[test]
    fn parses_the_etcd_member_list() {
        let text = r#"{"header":{},"members":[{"ID":"123","name":"a-1","peerURLs":["https://10.0.0.1:2380"],"clientURLs":["https://10.0.0.1:2379"]},{"ID":"9","peerURLs":["https://10.0.0.2:2380"],"isLearner":true}]}"#;
        let m: Members = serde_json::from_str(text).unwrap();
        assert_eq!(m.members.len(), 2);
        assert!(m.members[1].learner && m.members[1].name.is_empty());
    }
}
