//! The address at which clients and nodes reach the Kubernetes API.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::names::{is_dns_subdomain, string_serde};
use crate::network::address::check_unicast;
use crate::{InvalidInput, TcpPort, Vip};

/// The TCP port on which the API servers of a cluster with an [`Endpoint`] serve `GET /readyz` for
/// load balancers.
pub const HEALTH_PORT: u16 = 9440;

/// A DNS name in lowercase, without a final dot (RFC 1123, section 2.1).
///
/// The last label is not numeric, so a mistyped IPv4 address is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct DnsName(String);

impl DnsName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DnsName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let name = s.to_ascii_lowercase();
        let is_numeric = |label: &str| label.bytes().all(|b| b.is_ascii_digit());
        let reason = if name.ends_with('.') {
            "must not end with a dot"
        } else if !is_dns_subdomain(&name) {
            "must consist of letters, digits, '-' and '.', for example k8s.example.org"
        } else if name.rsplit('.').next().is_some_and(is_numeric) {
            "must not end with a numeric label"
        } else {
            return Ok(Self(name));
        };
        Err(InvalidInput::new("DNS name", s, reason))
    }
}

string_serde!(DnsName);

/// The host part of the API's URL. An IPv6 address is displayed without brackets, as `tls-san` and
/// `NO_PROXY` require.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub enum ApiHost {
    /// An IPv4 or IPv6 address as the host part of the Kubernetes API's URL.
    Ip(IpAddr),
    Name(DnsName),
}

impl ApiHost {
    /// Returns the IP address of the API host, or `None` if the host is a DNS name.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Name(_) => None,
        }
    }

    /// Returns the URL of the Kubernetes API at this host and `port`, in the form
    /// `https://HOST:PORT`.
    pub fn url(&self, port: TcpPort) -> String {
        format!("https://{}", self.authority(port))
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets (RFC 3986, section 3.2.2).
    fn authority(&self, port: TcpPort) -> String {
        match self {
            Self::Ip(IpAddr::V6(address)) => format!("[{address}]:{port}"),
            _ => format!("{self}:{port}"),
        }
    }
}

impl FromStr for ApiHost {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        s.parse()
            .map(Self::Ip)
            .or_else(|_| s.parse().map(Self::Name))
            .map_err(|_| InvalidInput::new("host", s, "must be an IP address or a DNS name"))
    }
}

string_serde!(ApiHost);

/// An external load balancer or a DNS name that leads to the API servers: `HOST[:PORT]` or
/// `[IPv6]:PORT`.
///
/// Parsing rejects a scheme, a path, and an address that other hosts cannot connect to, such as a
/// loopback address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    /// The IP address or the DNS name of the external API endpoint.
    pub host: ApiHost,
    /// The port of the external API endpoint. `None` means the API port of the servers.
    pub port: Option<TcpPort>,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => f.write_str(&self.host.authority(port)),
            None => self.host.fmt(f),
        }
    }
}

impl FromStr for Endpoint {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: &str| InvalidInput::new("endpoint", s, reason);
        if s.contains('/') {
            return Err(invalid(
                "must be HOST or HOST:PORT, without a scheme, a path or a prefix length",
            ));
        }

        let (host, port) = split_authority(s).ok_or_else(|| {
            invalid(
                "must be a DNS name or an IP address with an optional port, for example \
                 lb.example.org:6443 or [fd00::10]:6443",
            )
        })?;
        match &host {
            ApiHost::Ip(address) => check_unicast(*address).map_err(invalid)?,
            ApiHost::Name(name) if name.as_str() == "localhost" => {
                return Err(invalid("must not be a loopback address"));
            }
            ApiHost::Name(_) => {}
        }

        let port = port
            .map(str::parse::<TcpPort>)
            .transpose()
            .map_err(|_| invalid("the port must be a number between 1 and 65535"))?;
        Ok(Self { host, port })
    }
}

string_serde!(Endpoint);

/// Splits `HOST[:PORT]` or `[IPv6]:PORT` into the host and the unparsed port. Returns `None` if the
/// host is invalid.
fn split_authority(text: &str) -> Option<(ApiHost, Option<&str>)> {
    if let Some(bracketed) = text.strip_prefix('[') {
        let (address, rest) = bracketed.split_once(']')?;
        let host = ApiHost::Ip(address.parse::<Ipv6Addr>().ok()?.into());
        return match rest {
            "" => Some((host, None)),
            _ => Some((host, Some(rest.strip_prefix(':')?))),
        };
    }
    if let Ok(host) = text.parse() {
        return Some((host, None));
    }
    let (host, port) = text.split_once(':')?;
    Some((host.parse().ok()?, Some(port)))
}

/// The stable address of a cluster's API.
///
/// # Examples
/// ```
/// use config::ApiAddress;
///
/// let vip = ApiAddress::Vip("10.0.0.10/24".parse()?);
/// assert_eq!(vip.host().to_string(), "10.0.0.10");
///
/// let endpoint = ApiAddress::Endpoint("lb.example.org:443".parse()?);
/// assert_eq!(endpoint.host().to_string(), "lb.example.org");
/// assert!(endpoint.vip().is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "snake_case")]
pub enum ApiAddress {
    /// A virtual IP that keepalived moves between the servers.
    Vip(Vip),
    /// A load balancer or a DNS name that the administrator provides for the Kubernetes API,
    /// instead of a VIP.
    Endpoint(Endpoint),
}

impl ApiAddress {
    /// Returns the VIP, or `None` for an endpoint.
    pub fn vip(&self) -> Option<Vip> {
        match self {
            Self::Vip(vip) => Some(*vip),
            Self::Endpoint(_) => None,
        }
    }

    /// Returns the IP address or the DNS name that the API certificate must contain.
    pub fn host(&self) -> ApiHost {
        match self {
            Self::Vip(vip) => ApiHost::Ip(vip.addr()),
            Self::Endpoint(endpoint) => endpoint.host.clone(),
        }
    }

    /// Returns the URL of the API. The port of an endpoint takes precedence over `server_port`, on
    /// which the servers listen.
    pub fn url(&self, server_port: TcpPort) -> String {
        let port = match self {
            Self::Vip(_) => server_port,
            Self::Endpoint(endpoint) => endpoint.port.unwrap_or(server_port),
        };
        self.host().url(port)
    }

    /// Returns `VIP` or `endpoint`, for messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Vip(_) => "VIP",
            Self::Endpoint(_) => "endpoint",
        }
    }

    /// Returns true if both API addresses are VIPs or both are endpoints, and if both have the same
    /// host and effective port. Ignores the prefix length of a VIP.
    pub fn is_same(&self, other: &Self, server_port: TcpPort) -> bool {
        self.vip().is_some() == other.vip().is_some()
            && self.url(server_port) == other.url(server_port)
    }
}

impl From<Vip> for ApiAddress {
    fn from(vip: Vip) -> Self {
        Self::Vip(vip)
    }
}

impl From<Endpoint> for ApiAddress {
    fn from(endpoint: Endpoint) -> Self {
        Self::Endpoint(endpoint)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn vip(text: &str) -> ApiAddress {
        ApiAddress::Vip(text.parse().unwrap())
    }

    fn endpoint(text: &str) -> ApiAddress {
        ApiAddress::Endpoint(text.parse().unwrap())
    }

    #[test]
    fn an_endpoint_has_a_host_and_an_optional_port() {
        for (text, host, url) in [
            ("lb", "lb", "https://lb:9443"),
            (
                "LB.example.org:6443",
                "lb.example.org",
                "https://lb.example.org:6443",
            ),
            ("10.0.0.5", "10.0.0.5", "https://10.0.0.5:9443"),
            ("10.0.0.5:443", "10.0.0.5", "https://10.0.0.5:443"),
            ("fd00::5", "fd00::5", "https://[fd00::5]:9443"),
            ("[fd00::5]", "fd00::5", "https://[fd00::5]:9443"),
            ("[fd00::5]:6443", "fd00::5", "https://[fd00::5]:6443"),
        ] {
            let api = endpoint(text);
            assert_eq!(api.host().to_string(), host);
            assert_eq!(api.url(TcpPort::API), url);
            assert_eq!(endpoint(&api.to_string()), api);
        }
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        for text in [
            "",
            ":6443",
            "https://lb.example.org:6443",
            "lb.example.org/api",
            "lb.example.org.",
            "lb:",
            "lb:0",
            "lb:65536",
            "lb:1:2",
            "admin@lb",
            "10.0.0.300",
            "10.0.0.300:6443",
            "10.0.0.5/24",
            "[10.0.0.5]:6443",
            "[fd00::5]6443",
            "[fd00::5",
            "localhost:6443",
            "127.0.0.1",
            "[::1]:6443",
            "0.0.0.0",
            "224.0.0.18",
        ] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_ip_address_is_not_a_dns_name() {
        for text in ["10.0.0.5", "fd00::5", "*.example.org", "a..b", "-a", ""] {
            assert!(text.parse::<DnsName>().is_err(), "{text}");
        }
        assert_eq!("3com.K8s".parse::<DnsName>().unwrap().as_str(), "3com.k8s");
    }

    #[test]
    fn the_url_of_a_vip_has_no_prefix_length() {
        let url = |text| vip(text).url(TcpPort::API);
        assert_eq!(url("10.0.0.10/24"), "https://10.0.0.10:9443");
        assert_eq!(url("fd00::10/64"), "https://[fd00::10]:9443");
    }

    #[test]
    fn addresses_are_compared_by_kind_host_and_effective_port() {
        for (a, b, expected) in [
            (vip("10.0.0.10"), vip("10.0.0.10/24"), true),
            (vip("10.0.0.10"), vip("10.0.0.20"), false),
            (vip("10.0.0.10"), endpoint("10.0.0.10"), false),
            (endpoint("lb"), endpoint("LB:9443"), true),
            (endpoint("lb"), endpoint("lb:6443"), false),
        ] {
            assert_eq!(a.is_same(&b, TcpPort::API), expected, "{a} {b}");
        }
    }

    #[test]
    fn the_json_key_is_the_kind() {
        for (api, expected) in [
            (vip("10.0.0.10/24"), json!({ "vip": "10.0.0.10/24" })),
            (endpoint("lb:6443"), json!({ "endpoint": "lb:6443" })),
        ] {
            assert_eq!(json!(api), expected);
            assert_eq!(serde_json::from_value::<ApiAddress>(expected).unwrap(), api);
        }
    }
}
