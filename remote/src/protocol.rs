//! The messages between the control side and `smartup node`. Each message is a JSON object on a
//! single line.
//!
//! The control side opens with a [`JobRequest`]. Most jobs send only events and a result. A
//! [`SetupJob`] has the following exchange, which either side can end at any time:
//!
//! ```text
//!   control                         node
//!   Job              →
//!                    ←              NeedsFile   the k3s binary, if the host has a different one
//!                    ←              State       the current state of the host
//!   Measure          →              Measured    for servers, unless the etcd timing is known
//!   Begin            →                          after every server has reported its state
//!                    ←  events …    Surveyed    the checks passed. A plan ends here
//!   Go               →              NeedsFile   each missing image archive
//!                       events …                packages, files, firewall
//!   Join             →  events …                for joining nodes: checks the cluster, starts k3s
//!                    ←              Voted       a server is a voting member of etcd
//!                    ←              Joined      the API of a server is ready. Contains join tokens
//!                    ←              ApiReady    replaces Joined if no host needs a join token
//!                    ←              Done, or at any point Failed
//! ```
//!
//! For a [`DoctorJob`]:
//!
//! ```text
//!   control                         node
//!   Job              →
//!                    ←              Examined    the findings of the host checks, and the data
//!                                               for the cross-host checks
//!   Clock            →              Clock       several times: the current time of the host
//!   ProbePorts       →              PortsProbed which ports of other hosts are reachable
//!                    ←              Done        after the last request. The host listens on its
//!                                               ports until then
//! ```
//!
//! For a drill, see [`crate::drill`].
//!
//! EOF on the stdin of the node means that the control side has disconnected. The node then
//! finishes the step in progress and starts no further step.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use config::{
    AdvertInterval, ApiAddress, AuthPass, DnsName, EnvVariable, EtcdTiming, HostOptions,
    HostPayload, JoinCredentials, K3sConfig, K3sVersion, NodeName, PortProtocol, PreflightCheck,
    Role, RouterId, Subnet, TcpPort, VrrpSettings, VrrpVersion,
};
use derive_more::Display;
use serde::{Deserialize, Serialize};
use system::{Error, ErrorKind, ErrorReason, RunEvent};

use crate::drill;
use crate::job::{JobRequest, Payload};
pub use crate::secret::WireSecret;
use crate::snapshot::ScheduleWire;

/// A message from the control side to the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ToNode {
    /// The request with the job that the host must run. This message is always the first line of a
    /// session.
    Job(JobRequest),
    /// Requests a measurement of the etcd heartbeat interval and election timeout that the server
    /// can sustain.
    Measure {
        /// The IP addresses of the other servers, for the measurement of the etcd timing.
        servers: Vec<IpAddr>,
    },
    /// Starts the setup with the given placement of the host in the cluster.
    Begin(HostPlacement),
    /// Allows the node to start changing the host.
    Go {
        /// True if a host of this run still has to join. A server then responds with
        /// [`FromNode::Joined`] instead of [`FromNode::ApiReady`].
        issue_join_tokens: bool,
    },
    /// A keepalive message. A node that receives no message for one minute assumes that the control
    /// side has disconnected.
    Keepalive,
    /// Allows the host to join the cluster with the given join token.
    Join {
        /// The join token, as `smartup token create` prints it.
        token: WireSecret,
    },
    GetJoinTokens {
        /// The addresses of all listed servers, as in [`HostPlacement::servers`].
        servers: Vec<IpAddr>,
    },
    /// Requests the current wall-clock time of the host.
    Clock,
    /// Requests concurrent connection attempts to the given ports.
    ProbePorts {
        /// The ports of other hosts to which this host must try to connect.
        at: Vec<PortProbe>,
    },
    Drill(drill::DrillOrder),
    /// Stops the job after the step in progress.
    Stop,
}

/// The parameters of a diagnostic job: the checks to run, and the configuration of the host from
/// cluster.yaml.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DoctorJob {
    /// The names of the checks to run. An empty list selects all checks.
    pub only: Vec<String>,
    pub options: HostOptions,
    /// The password with which the temporary listeners of the host respond to port probes. If
    /// `None`, the host opens no listeners.
    pub password: Option<String>,
}

/// A port that must be reachable from other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{port}/{transport}")]
pub struct HostPort {
    /// The number of the port that must be reachable from other hosts.
    pub port: u16,
    pub transport: PortProtocol,
}

/// A request to test whether a port of another host is reachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortProbe {
    pub at: SocketAddr,
    pub transport: PortProtocol,
    /// True if the port probe succeeds only when a temporary smartup listener responds with the
    /// password. If false, an accepted connection is sufficient.
    pub smartup: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortProbeResult {
    Open,
    Refused,
    /// A router or a firewall reported that the target host or network is unreachable.
    Unreachable,
    /// The port probe received no response before the timeout.
    TimedOut,
    /// The peer did not respond with the password, so the peer is not the smartup listener.
    UnexpectedPeer,
    /// The probe failed with the given local error.
    Failed(String),
}

/// The findings of the checks on a single host, and the data about the host that the cross-host
/// checks need.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostExamination {
    pub findings: Payload,
    /// The cluster membership of the host. `None` if the host is not a cluster member.
    pub member: Option<ClusterMember>,
    /// The API address of the host's cluster, and the port on which the servers listen.
    pub cluster: Option<(ApiAddress, TcpPort)>,
    /// The pod and service networks.
    pub networks: Vec<Subnet>,
    pub holds_vip: bool,
    /// The IP address of the node. `None` if the host has no suitable address.
    pub address: Option<IpAddr>,
    /// The address of the host in the pod network. `None` if k3s has not assigned such an address.
    pub pod_network: Option<IpAddr>,
    /// True if the cluster uses a CNI plugin other than flannel.
    pub external_cni: bool,
    /// True if k3s is running on the host.
    pub runs: bool,
    /// The ports on which smartup opened temporary listeners because k3s is not running.
    pub listening_ports: Vec<HostPort>,
    /// The listening ports that the host's firewall still blocks.
    pub blocked_ports: Vec<HostPort>,
}

/// The parameters of a job that sets up a host as specified in cluster.yaml.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetupJob {
    /// True if the setup is a dry run, which only reports the pending changes.
    pub plan: bool,
    /// The build ID of the smartup binary that sends the job. A host refuses another build, because
    /// the setup imports the operator's image.
    pub build: String,
    #[serde(flatten)]
    pub options: HostOptions,
    /// The VRRP password, which selects VRRPv2. `None` for agent nodes and for VRRPv3.
    pub auth_pass: Option<WireSecret>,
    /// The addresses of the servers for unicast VRRP. Empty if VRRP uses multicast.
    pub unicast: Vec<IpAddr>,
    /// The images that k3s imports from the host's disk.
    pub images: Vec<ImageArchiveWire>,
    /// The content of the k3s file registries.yaml. `None` restores the state from before smartup
    /// wrote the file.
    pub registries: Option<WireSecret>,
    /// The environment variables and files that cluster.yaml specifies for the host.
    pub payload: HostPayload,
    /// The schedule by which a server uploads etcd snapshots to backup targets. `None` disables the
    /// uploads.
    pub snapshot_schedule: Option<ScheduleWire>,
    pub ignore: Vec<PreflightCheck>,
    /// The maximum time that the setup waits for the host to become ready, in seconds.
    pub timeout_s: u64,
    /// The k3s version to which this run can upgrade the cluster. A member with an older version
    /// reports [`SetupSurvey::needs_upgrade`]. Without this value, a version change is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_to: Option<K3sVersion>,
}

/// An archive of container images. The control side uploads the archive if the host lacks the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageArchiveWire {
    pub path: PathBuf,
    /// The SHA-256 checksum of the container image archive, in hexadecimal.
    pub sha256: String,
    /// The file name suffix of the image archive, which indicates the compression, for example
    /// `.tar.zst`.
    pub suffix: String,
}

/// The setup parameters of a host that depend on the state of the other hosts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostPlacement {
    /// True if the host initializes the cluster.
    pub first: bool,
    /// The VRRP settings of the existing servers. `None` if the cluster has no VRRP settings yet.
    pub vrrp: Option<VrrpWire>,
    /// The etcd heartbeat interval and election timeout for the servers. `None` keeps the current
    /// values.
    pub etcd: Option<EtcdTiming>,
    /// The server token for the server that initializes the cluster. If `None`, the server keeps
    /// the existing token or generates a new token.
    pub token: Option<WireSecret>,
    /// True if this server restarts k3s to add the VIP or the endpoint to the API certificate.
    pub adds_vip_san: bool,
    /// The addresses of all listed servers, including witnesses. A server that issues join tokens
    /// admits these addresses, so that servers in other subnets can reach etcd. Empty for an agent
    /// node.
    pub servers: Vec<IpAddr>,
}

/// The serializable form of [`VrrpSettings`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpWire {
    router_id: RouterId,
    advert_interval: AdvertInterval,
    auth_pass: Option<WireSecret>,
    unicast: Vec<IpAddr>,
}

impl VrrpWire {
    pub fn from_settings(vrrp: &VrrpSettings) -> Self {
        let auth_pass = match &vrrp.version {
            VrrpVersion::V2(pass) => Some(WireSecret(pass.expose().to_owned())),
            VrrpVersion::V3 => None,
        };
        Self {
            router_id: vrrp.router_id,
            advert_interval: vrrp.advert_interval,
            auth_pass,
            unicast: vrrp.unicast.clone(),
        }
    }

    /// Returns true if both VRRP configurations are compatible, which means that all settings
    /// except the unicast peers are equal.
    pub fn agrees_with(&self, other: &Self) -> bool {
        (self.router_id, self.advert_interval, &self.auth_pass)
            == (other.router_id, other.advert_interval, &other.auth_pass)
    }

    /// Returns true if VRRP advertisements are sent to a list of peers instead of the multicast
    /// group.
    pub fn is_unicast(&self) -> bool {
        !self.unicast.is_empty()
    }

    /// Returns the unicast peers of the server at `address`. The list is empty with multicast.
    pub fn peers_of(&self, address: IpAddr) -> Vec<IpAddr> {
        self.unicast
            .iter()
            .copied()
            .filter(|peer| *peer != address)
            .collect()
    }

    /// Returns true if a server at `address` receives the VRRP advertisements.
    pub fn advertises_to(&self, address: IpAddr) -> bool {
        !self.is_unicast() || self.unicast.contains(&address)
    }

    /// Converts the serializable form back to [`VrrpSettings`].
    ///
    /// # Errors
    /// Fails if the VRRP password is invalid.
    pub fn to_settings(&self) -> Result<VrrpSettings, config::InvalidInput> {
        let version = match &self.auth_pass {
            Some(pass) => VrrpVersion::V2(AuthPass::parse(&pass.0)?),
            None => VrrpVersion::V3,
        };
        Ok(VrrpSettings {
            version,
            router_id: self.router_id,
            advert_interval: self.advert_interval,
            unicast: self.unicast.clone(),
        })
    }
}

/// A message from the node to the control side.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum FromNode {
    /// The message that reports the state of the host before any change.
    State(HostState),
    /// The response to [`ToNode::Measure`], with the shortest etcd timing that the server can
    /// sustain.
    Measured(EtcdTiming),
    /// A file that the job requires is missing on the host. Except in a dry run, the control side
    /// uploads the file before reading the next message.
    NeedsFile {
        /// The SHA-256 checksum of the missing file, in hexadecimal.
        sha256: String,
    },
    Event {
        event: RunEvent,
    },
    /// A log record of the node, if the job request enables forwarding. The session logs the record
    /// and does not pass the message to the caller.
    Log {
        /// The formatted record, with secrets redacted.
        text: String,
    },
    /// The message that reports that the host passed its preflight checks, with a summary of the
    /// changes that the setup would make.
    Surveyed(SetupSurvey),
    /// The server is a voting member of etcd, so this join can no longer disrupt the join of
    /// another server.
    Voted,
    /// The API of this server is ready, and no host needs join tokens.
    ApiReady,
    /// The message with the cluster's join tokens. A server sends the message when its API is
    /// ready, and in response to [`ToNode::GetJoinTokens`].
    Joined(JoinTokens),
    /// The server cannot issue join tokens, for the given reason.
    NoJoinTokens(WireFailure),
    Examined(Box<HostExamination>),
    /// The message with the current time of the host, in response to [`ToNode::Clock`].
    Clock {
        /// The current time of the host, in milliseconds since the Unix epoch.
        unix_ms: i64,
    },
    /// The response to [`ToNode::ProbePorts`].
    PortsProbed {
        /// The results of the probes, in the order of the request.
        answers: Vec<PortProbeResult>,
    },
    Drill(drill::DrillReply),
    Done {
        /// The output of the job. The format depends on the job type.
        result: Payload,
    },
    Failed(WireFailure),
}

/// The description of an existing k3s cluster that another tool installed, as reported by one of
/// its servers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterDescription {
    pub port: TcpPort,
    /// The cluster's nodes, servers first.
    pub nodes: Vec<DescribedNode>,
    /// The proxy variables of the described server, and its secret settings as variables. The
    /// tokens are not included.
    pub env: BTreeMap<String, EnvVariable>,
    /// True if keepalived on the described server already serves the VIP with unicast VRRP.
    pub unicast: bool,
    pub has_registries: bool,
    /// One warning for each other tool that reboots the nodes.
    pub other_tools: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DescribedNode {
    pub name: String,
    pub role: Role,
    /// True for a server that runs etcd but no API server.
    pub witness: bool,
    /// The first internal IP address of the Node. Empty if the Node has no such address.
    pub address: String,
    pub docker: bool,
    /// The k3s settings from the annotations of the Node, without secret keys and unknown keys.
    pub config: K3sConfig,
    /// The configuration keys in the annotations of the Node that k3s does not know.
    pub ignored: Vec<String>,
}

/// The state of a host before the setup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostState {
    /// The Kubernetes node name of the host. `None` if the hostname is not a valid node name.
    pub name: Option<NodeName>,
    /// The cluster membership of the host. `None` if the host is not a cluster member.
    pub member: Option<ClusterMember>,
    /// The IP address of the node. `None` if the host has no suitable address.
    pub address: Option<IpAddr>,
    /// True if the host currently holds the VIP, or the VIP that the cluster is moving away from.
    pub holds_vip: bool,
    /// The recorded API address of the host, if cluster.yaml specifies another address.
    pub moves_from: Option<ApiAddress>,
}

/// The cluster membership of a host, as recorded on the disk of the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// The k3s role of the host: server or agent.
    pub role: Role,
    /// True if the host initialized the cluster.
    pub first: bool,
    /// The SHA-256 hash of the cluster CA, which identifies the cluster. `None` if k3s has not run
    /// on the host yet.
    pub ca: Option<String>,
    /// The VRRP settings. `None` if the host runs no keepalived, or if the settings are unknown.
    pub vrrp: Option<VrrpWire>,
    /// The heartbeat interval and election timeout with which a server starts etcd. `None` if the
    /// k3s defaults apply.
    pub etcd: Option<EtcdTiming>,
    /// True for an adopted server whose API certificate lacks the VIP or the endpoint.
    pub lacks_vip_san: bool,
}

/// A summary of the changes that a setup would make.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetupSurvey {
    /// The number of steps that would change the host.
    pub changed: usize,
    /// The number of steps for which the host already has the desired state.
    pub unchanged: usize,
    pub needs_join_token: bool,
    /// True if k3s must be upgraded before the host is set up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_upgrade: bool,
    /// True if the adoption of this host neither restarts k3s nor reloads keepalived.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopts_without_restart: bool,
    /// The effect of the changes on an existing node. `None` for a new node and for an adoption.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<NodeImpact>,
    /// The nodes of the cluster. `None` unless the host is a server with a reachable API.
    pub nodes: Option<Vec<ClusterNode>>,
}

/// The effect of a setup on an existing node. A rollout visits the nodes in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeImpact {
    /// k3s is not active, or an interrupted run has left a change that is not verified.
    Repair,
    Restart,
    Live,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    pub name: String,
    pub role: Role,
    pub address: String,
    /// True if the node has labels or taints that were applied from cluster.yaml.
    pub has_attributes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokens {
    pub server: WireSecret,
    pub agent: WireSecret,
}

impl JoinTokens {
    pub fn for_role(&self, role: Role) -> &WireSecret {
        if role == Role::Server {
            &self.server
        } else {
            &self.agent
        }
    }

    /// Encodes both join tokens in the format that `smartup token create` prints.
    ///
    /// # Errors
    /// Fails if a join token cannot be serialized.
    pub fn from_tokens(
        server: &JoinCredentials,
        agent: &JoinCredentials,
    ) -> Result<Self, config::InvalidInput> {
        Ok(Self {
            server: WireSecret(server.expose()?),
            agent: WireSecret(agent.expose()?),
        })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KubeconfigResponse {
    /// The kubeconfig as written by k3s, which is intended for use on the server itself.
    pub text: WireSecret,
    /// The address at which clients reach the Kubernetes API: the VIP or the endpoint.
    pub api: ApiAddress,
    /// The port on which the servers listen for Kubernetes API requests.
    pub port: TcpPort,
    /// The DNS name of the VIP, or `None` if no name is configured.
    pub dns_name: Option<DnsName>,
}

/// The serializable form of [`system::Error`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireFailure {
    pub kind: ErrorKind,
    /// The error message, which describes what failed and why.
    pub message: String,
    /// The messages of the underlying errors, outermost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
    /// Advice for the user on how to resolve the error.
    pub hint: Option<String>,
    /// The machine-readable cause. `None` unless callers handle the cause specifically.
    pub reason: Option<ErrorReason>,
}

impl From<&Error> for WireFailure {
    fn from(e: &Error) -> Self {
        Self {
            kind: e.kind,
            message: e.message.clone(),
            causes: e.causes(),
            hint: e.hint.clone(),
            reason: e.reason,
        }
    }
}

impl From<WireFailure> for Error {
    fn from(failure: WireFailure) -> Self {
        let mut error = Error::failed(failure.message).with_causes(failure.causes);
        error.kind = failure.kind;
        error.hint = failure.hint;
        error.reason = failure.reason;
        error
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failure_keeps_its_causes() {
        let error = Error::failed("cannot write /etc/x").because(Error::failed("disk full"));
        let json = serde_json::to_string(&WireFailure::from(&error)).unwrap();
        let received = Error::from(serde_json::from_str::<WireFailure>(&json).unwrap());
        assert_eq!(received.message, "cannot write /etc/x");
        assert_eq!(received.causes(), ["disk full"]);
    }

    #[test]
    fn debug_output_redacts_protocol_secrets() {
        let tokens = JoinTokens {
            server: WireSecret("s3cret".into()),
            agent: WireSecret("s3cret".into()),
        };
        let vrrp = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            Some(AuthPass::parse("mypasswd").unwrap()),
            vec![],
        )
        .unwrap();
        let debug_output = format!(
            "{:?} {:?}",
            FromNode::Joined(tokens),
            VrrpWire::from_settings(&vrrp)
        );
        assert!(
            !debug_output.contains("s3cret") && !debug_output.contains("mypasswd"),
            "{debug_output}"
        );
    }

    #[test]
    fn protocol_messages_round_trip() {
        let event = FromNode::Event {
            event: RunEvent::Warning {
                message: "w".into(),
                hint: None,
            },
        };
        let line = serde_json::to_string(&event).unwrap();
        assert_eq!(
            line,
            r#"{"type":"event","event":{"event":"warning","message":"w"}}"#
        );
        for line in [
            r#"{"type":"go","issue_join_tokens":true}"#,
            r#"{"type":"get_join_tokens","servers":["10.0.1.12"]}"#,
            r#"{"type":"job","job":"reset","cluster":{"api":"10.0.0.10","ca":null},"dry_run":false,"input":{"packages":true}}"#,
            r#"{"type":"job","job":"reset","cluster":{"api":"10.0.0.10","ca":null},"dry_run":false,"input":{},"forward_logs":true}"#,
            r#"{"type":"probe_ports","at":[{"at":"[fd00::11]:8472","transport":"udp","smartup":true}]}"#,
        ] {
            let parsed: ToNode = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&parsed).unwrap(), line);
        }
    }

    /// Returns the payload of a setup job that contains every key.
    fn setup_line(k3s: &impl Serialize) -> Payload {
        let recipient = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
        let images = json!([{ "path": "/var/tmp/images", "sha256": "ab", "suffix": ".tar" }]);
        let config = json!({ "debug": "true", "disable": ["traefik"] });
        let file = json!({
            "path": "/etc/a", "content": "b", "owner": "root:root", "mode": 420, "secret": false
        });
        let payload = json!({
            "env": { "A": { "value": "b", "secret": true } },
            "files": [file]
        });
        let allow = json!([{ "port": "9100/tcp", "from": "nodes" }]);
        let settings = json!({
            "interface": "eth0", "runtime": "docker", "firewall": { "mode": "auto", "allow": allow }
        });
        let settings: config::HostSettings = serde_json::from_value(settings).unwrap();
        let job = json!({
            "plan": true, "build": "0123456789ab",
            "role": "server", "witness": false, "mode": "adopt",
            "api": { "vip": "10.0.0.10/24" }, "dns_name": "k8s.example.org",
            "port": 6443, "auth_pass": "mypasswd", "router_id": 51, "unicast": ["10.0.0.11"],
            "settings": settings, "node_ip": "10.0.0.11", "cni": "cilium",
            "k3s": k3s, "images": images, "registries": "mirrors: {}",
            "k3s_config": config, "payload": payload, "secrets_encryption": null,
            "availability": { "scale_dns": true, "withdraw_dead_nodes": null },
            "snapshot_recipients": [recipient], "snapshot_schedule": null,
            "ignore": ["clock-offset"], "timeout_s": 600
        });
        Payload::encode(&job).unwrap()
    }

    #[test]
    fn a_setup_job_round_trips() {
        for k3s in [
            json!("host"),
            json!({ "sent": { "path": "/var/tmp/k3s", "sha256": "cd", "size": 7 } }),
            json!({ "release": { "version": "v1.31.2+k3s1", "mirror": null } }),
            json!({ "release": { "version": "v1.31.2+k3s1", "mirror": "https://mirror" } }),
        ] {
            let line = setup_line(&k3s);
            let decoded: SetupJob = line.decode().unwrap();
            assert_eq!(json!(decoded), json!(line));
        }
    }

    #[test]
    fn rejects_a_control_side_path_as_the_k3s_source() {
        let line = setup_line(&json!({ "file": "./k3s" }));
        assert!(line.decode::<SetupJob>().is_err());
    }
}
