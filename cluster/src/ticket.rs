//! The line that a host joins with.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::{
    AdvertInterval, ApiAddress, AuthPass, Cni, DnsName, EtcdTiming, InvalidInput, JoinToken,
    K3sVersion, Role, RouterId, TcpPort, VrrpSettings, VrrpVersion,
};

/// Everything a host must know to join, on one line. A secret, since it holds the token: a server's
/// for as long as the cluster has that token, an agent's for a day.
#[derive(Debug, Clone)]
pub struct JoinTicket {
    /// The role with which a host can join.
    pub role: Role,
    /// The endpoint, or the VIP with the prefix length that the servers use.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs.
    pub dns_name: Option<DnsName>,
    /// The CNI plugin whose ports the host must open.
    pub cni: Option<Cni>,
    /// The API's port.
    pub port: TcpPort,
    /// The token of the role, in the long form that pins the CA.
    pub token: JoinToken,
    /// The agents' secret, for another server; None where the cluster has one secret for all, or it
    /// is not known.
    pub agent_token: Option<JoinToken>,
    /// The VRRP settings of the servers. `None` for an agent node, and with an endpoint.
    pub vrrp: Option<VrrpSettings>,
    /// The timing of the servers' etcd, for another server; None = k3s's own.
    pub etcd: Option<EtcdTiming>,
    /// The k3s of the server that made it; None where that is not known.
    pub k3s: Option<K3sVersion>,
}

/// The first characters of a ticket: a name to recognise it by, and the version of what follows.
const PREFIX: &str = "smartup1.";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TicketWire {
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
    vrrp: Option<TicketVrrp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    etcd: Option<EtcdTiming>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    k3s: Option<K3sVersion>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TicketVrrp {
    id: RouterId,
    advert: AdvertInterval,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    auth: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unicast: Vec<IpAddr>,
}

impl JoinTicket {
    /// The line itself.
    ///
    /// # Errors
    /// None in practice: every part of it can be written as JSON.
    pub fn expose(&self) -> Result<String, InvalidInput> {
        let wire = TicketWire {
            role: self.role,
            api: self.api.clone(),
            dns_name: self.dns_name.clone(),
            cni: self.cni,
            port: self.port,
            token: self.token.expose().to_owned(),
            agent_token: self.agent_token.as_ref().map(|t| t.expose().to_owned()),
            vrrp: self.vrrp.as_ref().map(|v| TicketVrrp {
                id: v.router_id,
                advert: v.advert,
                auth: match &v.version {
                    VrrpVersion::V2(pass) => Some(pass.expose().to_owned()),
                    VrrpVersion::V3 => None,
                },
                unicast: v.unicast.clone(),
            }),
            etcd: self.etcd,
            k3s: self.k3s.clone(),
        };
        let json = serde_json::to_vec(&wire)
            .map_err(|e| InvalidInput::invalid_secret("join token", e.to_string()))?;
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json)))
    }

    /// Takes a ticket apart. Surrounding white space is ignored.
    ///
    /// # Errors
    /// When it is empty, cut off, of another version, or holds what is not valid.
    pub fn parse(text: &str) -> Result<Self, InvalidInput> {
        let bad = |why: &str| InvalidInput::invalid_secret("join token", why);
        let text = text.trim();
        if text.is_empty() {
            return Err(bad("must not be empty"));
        }
        let body = text.strip_prefix(PREFIX).ok_or_else(|| {
            bad("must start with 'smartup1.'; create a join token with `smartup token create`")
        })?;
        let cut = "the token is corrupt or truncated; copy the entire line that `smartup token create` \
             printed";
        // serde's own message may quote the input, which is a secret
        let wire: TicketWire = URL_SAFE_NO_PAD
            .decode(body)
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok())
            .ok_or_else(|| bad(cut))?;
        let vrrp = match wire.vrrp {
            None => None,
            Some(v) => Some(VrrpSettings {
                version: match v.auth {
                    Some(pass) => VrrpVersion::V2(AuthPass::parse(&pass)?),
                    None => VrrpVersion::V3,
                },
                router_id: v.id,
                advert: v.advert,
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
            k3s: wire.k3s,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(vrrp: Option<VrrpSettings>) -> JoinTicket {
        let token = JoinToken::parse(
            "K10e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855::server:s3cret",
        )
        .unwrap();
        JoinTicket {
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
    fn comes_back_as_it_went() {
        let auth = Some(AuthPass::parse("mypasswd").unwrap());
        let vrrp = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            auth,
            vec!["10.0.0.11".parse().unwrap()],
        )
        .unwrap();
        let line = ticket(Some(vrrp)).expose().unwrap();
        let t = JoinTicket::parse(&format!("{line}\n")).unwrap();
        assert_eq!(t.role, Role::Server);
        assert_eq!(t.dns_name, ticket(None).dns_name);
        assert_eq!(t.cni, Some(Cni::Cilium));
        assert_eq!(t.expose().unwrap(), line);
        assert_eq!(
            JoinTicket::parse(&ticket(None).expose().unwrap())
                .unwrap()
                .role,
            Role::Agent
        );
    }

    #[test]
    fn a_server_of_a_cluster_with_an_endpoint_needs_no_vrrp_settings() {
        let sent = JoinTicket {
            role: Role::Server,
            api: ApiAddress::Endpoint("lb.example.org:6443".parse().unwrap()),
            dns_name: None,
            ..ticket(None)
        };
        let received = JoinTicket::parse(&sent.expose().unwrap()).unwrap();
        assert_eq!((received.role, received.api), (Role::Server, sent.api));
        assert!(received.vrrp.is_none());
    }

    #[test]
    fn refuses_a_damaged_one_without_showing_it() {
        let line = ticket(None).expose().unwrap();
        for bad in [
            "",
            "K10abc",
            &line[..line.len() - 4],
            &format!("{line}!"),
            &line.replace("smartup1", "smartup2"),
        ] {
            let e = JoinTicket::parse(bad).unwrap_err().to_string();
            assert!(!e.contains("s3cret") && !e.contains(&line[20..40]), "{e}");
        }
    }
}
