//! Encodes and parses the join tokens that `smartup token create --role ROLE` prints.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::{
    AdvertInterval, ApiAddress, AuthPass, Cni, DnsName, EtcdTiming, InvalidInput, JoinToken,
    K3sVersion, ReleaseReference, Role, RouterId, TcpPort, VrrpSettings, VrrpVersion,
};

/// The content of a smartup join token: the k3s token and all cluster settings that a host needs to
/// join.
///
/// The encoded form is a single line, and is a secret. A join token for a server is valid until the
/// server token changes. A join token for an agent node is valid for one day.
#[derive(Debug, Clone)]
pub struct JoinCredentials {
    /// The role for which the join token is valid: server or agent. A witness uses a token for a
    /// server.
    pub role: Role,
    /// The address of the cluster's Kubernetes API: the endpoint, or the VIP with the prefix length
    /// that the servers use.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs.
    pub dns_name: Option<DnsName>,
    /// The cluster's CNI plugin, whose ports the joining host must open, or `None` if there is no
    /// such plugin.
    pub cni: Option<Cni>,
    /// The port on which the servers serve the Kubernetes API.
    pub port: TcpPort,
    /// The k3s token with which the joining host authenticates, in the secure format that pins the
    /// cluster CA.
    pub token: JoinToken,
    /// The agent token, which a joining server needs. `None` if the cluster uses one token for both
    /// roles, or if the agent token is unknown.
    pub agent_token: Option<JoinToken>,
    /// The VRRP settings of the servers. `None` for an agent node, and with an endpoint.
    pub vrrp: Option<VrrpSettings>,
    /// The etcd timing of the existing servers, which a joining server needs. `None` selects the
    /// k3s defaults.
    pub etcd: Option<EtcdTiming>,
    /// The k3s version of the server that created the join token, or `None` if unknown.
    pub k3s: Option<K3sVersion>,
}

/// The prefix that identifies a join token and the version of its format.
const PREFIX: &str = "smartup1.";

#[derive(Serialize, Deserialize)]
struct JoinCredentialsWire {
    role: Role,
    api: ApiAddress,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dns_name: Option<DnsName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cni: Option<Cni>,
    port: TcpPort,
    token: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    agent_token: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    vrrp: Option<JoinVrrpWire>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    etcd: Option<EtcdTiming>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    k3s: Option<ReleaseReference>,
}

#[derive(Serialize, Deserialize)]
struct JoinVrrpWire {
    id: RouterId,
    advert_interval: AdvertInterval,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    auth: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unicast: Vec<IpAddr>,
}

impl JoinCredentials {
    /// Returns the join token as a single line that contains the secrets unencrypted.
    ///
    /// # Errors
    /// Fails if the fields cannot be serialized as JSON.
    pub fn expose(&self) -> Result<String, InvalidInput> {
        let wire = JoinCredentialsWire {
            role: self.role,
            api: self.api.clone(),
            dns_name: self.dns_name.clone(),
            cni: self.cni,
            port: self.port,
            token: self.token.expose().to_owned(),
            agent_token: self.agent_token.as_ref().map(|t| t.expose().to_owned()),
            vrrp: self.vrrp.as_ref().map(|v| JoinVrrpWire {
                id: v.router_id,
                advert_interval: v.advert_interval,
                auth: match &v.version {
                    VrrpVersion::V2(pass) => Some(pass.expose().to_owned()),
                    VrrpVersion::V3 => None,
                },
                unicast: v.unicast.clone(),
            }),
            etcd: self.etcd,
            // The join token omits the version of a custom build.
            k3s: self
                .k3s
                .clone()
                .and_then(|version| ReleaseReference::new(version, None)),
        };
        let json = serde_json::to_vec(&wire)
            .map_err(|e| InvalidInput::invalid_secret("join token", e.to_string()))?;
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json)))
    }

    /// Parses a join token. Ignores surrounding whitespace.
    ///
    /// # Errors
    /// Fails if the join token is empty or truncated, has an unsupported format version, or
    /// contains an invalid value.
    pub fn parse(text: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| InvalidInput::invalid_secret("join token", reason);
        let text = text.trim();
        if text.is_empty() {
            return Err(bad("must not be empty"));
        }
        let body = text.strip_prefix(PREFIX).ok_or_else(|| {
            bad("must start with 'smartup1.'; create a join token with `smartup token create --role ROLE`")
        })?;

        let corrupt = "the token is corrupt or truncated; copy the entire line that the \
             `smartup token create` command printed";
        // The serde error is discarded, because the message can quote the secret input.
        let wire: JoinCredentialsWire = URL_SAFE_NO_PAD
            .decode(body)
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok())
            .ok_or_else(|| bad(corrupt))?;

        let vrrp = match wire.vrrp {
            None => None,
            Some(v) => Some(VrrpSettings {
                version: match v.auth {
                    Some(pass) => VrrpVersion::V2(AuthPass::parse(&pass)?),
                    None => VrrpVersion::V3,
                },
                router_id: v.id,
                advert_interval: v.advert_interval,
                unicast: v.unicast,
            }),
        };

        Ok(Self {
            role: wire.role,
            api: wire.api,
            dns_name: wire.dns_name,
            cni: wire.cni,
            port: wire.port,
            token: JoinToken::parse(&wire.token)?,
            agent_token: wire.agent_token.map(|t| JoinToken::parse(&t)).transpose()?,
            vrrp,
            etcd: wire.etcd,
            k3s: wire.k3s.map(|release| release.version().clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(vrrp: Option<VrrpSettings>) -> JoinCredentials {
        let token = JoinToken::parse(
            "K10e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855::server:s3cret",
        )
        .unwrap();
        JoinCredentials {
            role: vrrp.as_ref().map_or(Role::Agent, |_| Role::Server),
            api: ApiAddress::Vip("10.0.0.10/24".parse().unwrap()),
            dns_name: Some("k8s.example.org".parse().unwrap()),
            cni: Some(Cni::Cilium),
            port: TcpPort::API,
            token,
            agent_token: Some(JoinToken::parse("agents").unwrap()),
            vrrp,
            etcd: Some(EtcdTiming::K3S),
            k3s: Some("v1.33.6+k3s1".parse().unwrap()),
        }
    }

    #[test]
    fn join_credentials_round_trip() {
        let auth = Some(AuthPass::parse("mypasswd").unwrap());
        let vrrp = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            auth,
            vec!["10.0.0.11".parse().unwrap()],
        )
        .unwrap();
        let line = credentials(Some(vrrp)).expose().unwrap();
        let t = JoinCredentials::parse(&format!("{line}\n")).unwrap();
        assert_eq!(t.role, Role::Server);
        assert_eq!(t.dns_name, credentials(None).dns_name);
        assert_eq!(t.cni, Some(Cni::Cilium));
        assert_eq!(t.expose().unwrap(), line);
        assert_eq!(
            JoinCredentials::parse(&credentials(None).expose().unwrap())
                .unwrap()
                .role,
            Role::Agent
        );
    }

    #[test]
    fn a_server_of_a_cluster_with_an_endpoint_needs_no_vrrp_settings() {
        let sent = JoinCredentials {
            role: Role::Server,
            api: ApiAddress::Endpoint("lb.example.org:6443".parse().unwrap()),
            dns_name: None,
            ..credentials(None)
        };
        let received = JoinCredentials::parse(&sent.expose().unwrap()).unwrap();
        assert_eq!((received.role, received.api), (Role::Server, sent.api));
        assert!(received.vrrp.is_none());
    }

    #[test]
    fn rejects_a_corrupt_join_token_without_printing_it() {
        let line = credentials(None).expose().unwrap();
        for bad in [
            "",
            "K10abc",
            &line[..line.len() - 4],
            &format!("{line}!"),
            &line.replace("smartup1", "smartup2"),
        ] {
            let e = JoinCredentials::parse(bad).unwrap_err().to_string();
            assert!(!e.contains("s3cret") && !e.contains(&line[20..40]), "{e}");
        }
    }
}
