//! Connects to the etcd member on this server with the client certificate of k3s.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::Role;
use kubernetes::{
    ETCD_CLIENT_PORT, EtcdClient, EtcdCredentials, EtcdError, MemberState, NodeInfo, host_of,
};
use system::Machine;

use crate::{K3sHost, paths};

/// The timeout for the status of each member in a report that is only displayed. The timeout is
/// short, so that a failed member does not delay the report.
const DISPLAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates a client for the local etcd member. The client uses the certificate that k3s maintains
/// for the API server.
///
/// # Errors
/// Returns [`EtcdError::NoCertificate`] until k3s has written the certificate.
pub fn local_etcd_client(k3s: &K3sHost) -> Result<EtcdClient, EtcdError> {
    let tls = paths::data(k3s).join("server/tls/etcd");
    let credentials = EtcdCredentials {
        ca: read_certificate(k3s, &tls.join("server-ca.crt"))?,
        certificate: read_certificate(k3s, &tls.join("client.crt"))?,
        key: read_certificate(k3s, &tls.join("client.key"))?,
    };

    let config = paths::etcd(k3s).join("config");
    let initial = InitialCluster::read(k3s, &config)?;
    let connector = Arc::clone(k3s.connector());
    let client = EtcdClient::new(connector, credentials, initial.name, initial.others);
    Ok(match initial.ipv6_loopback {
        Some(url) => client.with_local_url(&url),
        None => client,
    })
}

/// Returns the health of each member of this server's etcd cluster. A member that does not respond
/// within 4 s is unhealthy. If the local member can be down, use [`etcd_members_via`].
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members(k3s: &K3sHost) -> system::Result<Vec<MemberState>> {
    Ok(local_etcd_client(k3s)?.members_health().await?)
}

/// Like [`etcd_members`], but queries the servers among `nodes` if the local member does not
/// respond.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if no server returns the member list.
pub async fn etcd_members_via(
    k3s: &K3sHost,
    nodes: &[NodeInfo],
) -> system::Result<Vec<MemberState>> {
    let servers = nodes.iter().filter(|node| node.role == Role::Server);
    let client = local_etcd_client(k3s)?
        .with_fallback_servers(servers.filter_map(|node| node.address.parse().ok()));
    Ok(client.members_health().await?)
}

/// Returns the health of each etcd member, with a timeout of 1 s instead of the 4 s of
/// [`etcd_members`]. Do not base a decision on the result, because a busy member can appear
/// unhealthy.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members_for_display(k3s: &K3sHost) -> system::Result<Vec<MemberState>> {
    let client = local_etcd_client(k3s)?;
    Ok(client.members_health_within(DISPLAY_TIMEOUT).await?)
}

fn read_certificate(machine: &Machine, path: &Path) -> Result<String, EtcdError> {
    machine.fs.read_to_string(path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => EtcdError::NoCertificate {
            path: path.to_owned(),
        },
        _ => EtcdError::Unusable {
            path: path.to_owned(),
            reason: e.to_string(),
        },
    })
}

/// The member name and the other members in the etcd config file that k3s writes on this server.
/// The file is the only way for a learner to find the other members, because a learner rejects
/// member list requests. k3s lists the other members only until its first restart (`ETCD.Start` in
/// k3s's `pkg/etcd/etcd.go`).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct InitialCluster {
    name: Option<String>,
    /// The client URLs of the other members.
    others: Vec<String>,
    /// The local client URL of a cluster whose first service range is IPv6. Its etcd does not listen
    /// on 127.0.0.1.
    ipv6_loopback: Option<String>,
}

impl InitialCluster {
    /// Reads the etcd config file. Returns no name and no members if the file does not exist yet.
    fn read(machine: &Machine, config: &Path) -> Result<Self, EtcdError> {
        match machine.fs.read_to_string(config) {
            Ok(text) => Self::parse(&text).map_err(|reason| EtcdError::Unusable {
                path: config.to_owned(),
                reason,
            }),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(e) => Err(EtcdError::Unusable {
                path: config.to_owned(),
                reason: e.to_string(),
            }),
        }
    }

    pub(crate) fn parse(config: &str) -> Result<Self, String> {
        #[derive(serde::Deserialize)]
        struct EtcdConfig {
            #[serde(default, rename = "initial-cluster")]
            cluster: String,
            name: Option<String>,
            #[serde(default, rename = "listen-client-urls")]
            listen: String,
        }

        let EtcdConfig {
            cluster,
            name,
            listen,
        } = serde_saphyr::from_str(config).map_err(|e| e.to_string())?;
        let others = cluster
            .split(',')
            .filter_map(|member| member.split_once('='))
            .filter(|(member_name, _)| Some(*member_name) != name.as_deref())
            .map(|(_, url)| format!("https://{}:{ETCD_CLIENT_PORT}", host_of(url)))
            .collect();
        let ipv6_loopback = listen.split(',').find(|url| host_of(url) == "[::1]");
        Ok(Self {
            name,
            others,
            ipv6_loopback: ipv6_loopback.map(str::to_owned),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_cluster_has_another_loopback_address() {
        let loopback = |urls: &str| {
            let config = format!("listen-client-urls: '{urls}'");
            InitialCluster::parse(&config).unwrap().ipv6_loopback
        };
        assert_eq!(
            loopback("https://127.0.0.1:2379,https://10.0.0.12:2379"),
            None
        );
        assert_eq!(
            loopback("https://[::1]:2379,https://[fd00::1]:2379").as_deref(),
            Some("https://[::1]:2379")
        );
    }

    #[test]
    fn reads_the_other_members_from_the_etcd_config() {
        let yaml = "advertise-client-urls: https://10.0.0.12:2379\nheartbeat-interval: 500\n\
                    initial-cluster: h1-1a2b3c4d=https://10.0.0.11:2380,h2-5e6f7a8b=https://10.0.0.12:2380\n\
                    initial-cluster-state: existing\nname: h2-5e6f7a8b\npeer-transport-security:\n  client-cert-auth: true\n";
        let initial = InitialCluster::parse(yaml).unwrap();
        assert_eq!(
            (initial.name.as_deref(), initial.others),
            (
                Some("h2-5e6f7a8b"),
                vec!["https://10.0.0.11:2379".to_owned()]
            )
        );
        let json = r#"{"name": "a", "initial-cluster": "a=https://[fd00::1]:2380,b=https://[fd00::2]:2380"}"#;
        assert_eq!(
            InitialCluster::parse(json).unwrap().others,
            ["https://[fd00::2]:2379"]
        );
        assert!(
            InitialCluster::parse("name: h1-1a2b3c4d\n")
                .unwrap()
                .others
                .is_empty()
        );
        assert!(InitialCluster::parse("name: [").is_err());
    }
}
