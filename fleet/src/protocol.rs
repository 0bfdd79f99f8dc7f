//! Messages between the control side and `smartup node`: one JSON object a line, in both
//! directions.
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
//!                    ←              Examined    what the checks of the host found, and what it is
//!                                               to others
//!   Clock            →              Clock       several times: what its clock says
//!   ProbePorts       →              PortsProbed which ports of other hosts are reachable
//!                    ←              Done        after the last request. The host listens on its
//!                                               ports until then
//! ```
//!
//! For a drill, see [`crate::drill`].
//!
//! The end of the node's input means that the control side has gone: the step under way ends, and
//! nothing new starts.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cluster::{
    AdvertInterval, ApiAddress, AuthPass, DnsName, EnvVariable, EtcdTiming, HostOptions,
    HostPayload, JoinTicket, K3sConfig, NodeName, PreflightCheck, Role, RouterId, Subnet, TcpPort,
    VrrpSettings, VrrpVersion,
};
use engine::{Error, ErrorKind, ErrorReason, RunEvent};
use serde::{Deserialize, Serialize};

use crate::drill;
use crate::job::{JobRequest, Payload};
pub use crate::secret::WireSecret;
use crate::snapshot::ScheduleWire;

/// To the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ToNode {
    /// The job; always the first line.
    Job(JobRequest),
    /// Measure which timing of etcd's this server bears.
    Measure {
        /// The other servers' addresses.
        servers: Vec<IpAddr>,
    },
    /// The host's place in the cluster is known.
    Begin(HostPlacement),
    /// Starts the changes.
    Go {
        /// True if a host of this run still has to join. A server then responds with
        /// [`FromNode::Joined`] instead of [`FromNode::ApiReady`].
        issue_join_tokens: bool,
    },
    /// Nothing but a sign of life: a node whose control side says nothing for a minute takes it for
    /// gone.
    Keepalive,
    /// The host may join now, with this line.
    Join {
        /// The join token, as `smartup token create` prints it.
        token: WireSecret,
    },
    /// A server is asked for the tickets of the cluster that it belongs to.
    GetJoinTokens {
        /// The addresses of all listed servers, as in [`HostPlacement::servers`].
        servers: Vec<IpAddr>,
    },
    /// The host is asked for its clock.
    Clock,
    /// Try whether these let it in, all at once.
    ProbePorts {
        /// Ports to try.
        at: Vec<PortProbe>,
    },
    /// Of a drill.
    Drill(drill::DrillOrder),
    /// End the step under way, start nothing new.
    Stop,
}

/// Job that looks for what is wrong: the checks, and what the host is, or is to be, as the
/// cluster's file says it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DoctorJob {
    /// Names of checks; empty = all.
    pub only: Vec<String>,
    /// The options that cluster.yaml specifies for the host.
    pub options: HostOptions,
    /// Password that the host's own doors answer, which nobody else knows; None = it opens none.
    pub password: Option<String>,
}

/// TCP or UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A port of a host that others must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    /// Number of the port.
    pub port: u16,
    /// TCP or UDP.
    pub transport: Transport,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let transport = if self.transport == Transport::Tcp {
            "tcp"
        } else {
            "udp"
        };
        write!(f, "{}/{transport}", self.port)
    }
}

/// Probe of a port: where to try to be let in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortProbe {
    /// Address and port.
    pub at: SocketAddr,
    /// TCP or UDP.
    pub transport: Transport,
    /// True if a smartup answers there with the password; otherwise that a connection is taken is
    /// enough.
    pub smartup: bool,
}

/// Result of a [`PortProbe`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeAnswer {
    /// The probe was let in.
    Open,
    /// The host says that nobody listens there.
    Refused,
    /// A host on the way, or a firewall, says that it may not pass.
    Unreachable,
    /// Nobody says anything.
    TimedOut,
    /// Somebody answers, but it is not smartup.
    UnexpectedPeer,
    /// This host could not even ask.
    Failed(String),
}

/// Examination of a host: what it is to the others, and what its own checks found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostExamination {
    /// The findings of the host's own checks.
    pub findings: Payload,
    /// Membership in a cluster; None = none yet.
    pub member: Option<ClusterMember>,
    /// The API address of the host's cluster, and the port on which the servers listen.
    pub cluster: Option<(ApiAddress, TcpPort)>,
    /// The pod and service networks.
    pub networks: Vec<Subnet>,
    /// True if it has the VIP now.
    pub holds_vip: bool,
    /// The IP address of the node. `None` if the host has no suitable address.
    pub address: Option<IpAddr>,
    /// Address in the pod network; None = k3s has not made one.
    pub pod_network: Option<IpAddr>,
    /// True if the cluster uses a CNI plugin other than flannel.
    pub external_cni: bool,
    /// True if k3s runs here.
    pub runs: bool,
    /// The ports that smartup itself listens on, since k3s does not run.
    pub listening_ports: Vec<HostPort>,
    /// The listening ports that the host's firewall still blocks.
    pub blocked_ports: Vec<HostPort>,
}

/// Job that sets up a host, as the cluster's file has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetupJob {
    /// Only say what would change.
    pub plan: bool,
    /// The build ID of the smartup binary that sends the job. A host refuses another build, because
    /// the setup imports the operator's image.
    pub build: String,
    /// Options of the host.
    #[serde(flatten)]
    pub options: HostOptions,
    /// The VRRP password, which means version 2; None for agents.
    pub auth_pass: Option<WireSecret>,
    /// The servers' addresses, where the network has no multicast.
    pub unicast: Vec<IpAddr>,
    /// The images that k3s imports from the host's disk.
    pub images: Vec<ImageArchiveWire>,
    /// k3s's registries.yaml; None = as it was before smartup wrote one.
    pub registries: Option<WireSecret>,
    /// The environment variables, files and manifests that cluster.yaml specifies for the host.
    #[serde(default)]
    pub payload: HostPayload,
    /// Snapshots that a server keeps elsewhere; None = it does not.
    pub snapshot_schedule: Option<ScheduleWire>,
    /// Checks that may fail.
    pub ignore: Vec<PreflightCheck>,
    /// Time to wait for the host to be ready, in seconds.
    pub timeout_s: u64,
    /// The k3s version to which this run can upgrade the cluster. A member with an older version
    /// reports [`SetupSurvey::needs_upgrade`]. Without this value, a version change is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_to: Option<String>,
}

/// An archive of container images, sent by the control side if the host has it not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageArchiveWire {
    /// Path on the host.
    pub path: PathBuf,
    /// SHA-256 in hexadecimal.
    pub sha256: String,
    /// End of the file's name, which says how it is compressed: `.tar.zst`.
    pub suffix: String,
}

/// The host's place in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostPlacement {
    /// True if it starts the cluster.
    pub first: bool,
    /// VRRP settings of the cluster's servers, if there is one already.
    pub vrrp: Option<VrrpWire>,
    /// The timing of the servers' etcd; None = as it is.
    pub etcd: Option<EtcdTiming>,
    /// The cluster's secret, for the server that starts it; None = as before, or a new one.
    pub token: Option<WireSecret>,
    /// True if this server restarts k3s to add the VIP or the endpoint to the API certificate.
    #[serde(default)]
    pub adds_vip_san: bool,
    /// The addresses of all listed servers, including witnesses. A server that issues join tokens
    /// admits these addresses, so that servers in other subnets can reach etcd. Empty for an agent
    /// node.
    #[serde(default)]
    pub servers: Vec<IpAddr>,
}

/// [`VrrpSettings`] on its way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpWire {
    router_id: RouterId,
    advert: AdvertInterval,
    auth_pass: Option<WireSecret>,
    unicast: Vec<IpAddr>,
}

impl VrrpWire {
    /// To be sent.
    pub fn from_settings(vrrp: &VrrpSettings) -> Self {
        let auth_pass = match &vrrp.version {
            VrrpVersion::V2(pass) => Some(WireSecret(pass.expose().to_owned())),
            VrrpVersion::V3 => None,
        };
        Self {
            router_id: vrrp.router_id,
            advert: vrrp.advert,
            auth_pass,
            unicast: vrrp.unicast.clone(),
        }
    }

    /// True if two of them understand each other: all but the peers are the same.
    pub fn agrees_with(&self, other: &Self) -> bool {
        (self.router_id, self.advert, &self.auth_pass)
            == (other.router_id, other.advert, &other.auth_pass)
    }

    /// True if only named servers are spoken to.
    pub fn is_unicast(&self) -> bool {
        !self.unicast.is_empty()
    }

    /// True if a server at this address hears what is said.
    pub fn is_heard_by(&self, address: IpAddr) -> bool {
        !self.is_unicast() || self.unicast.contains(&address)
    }

    /// The settings as they were.
    ///
    /// # Errors
    /// When the password cannot be one.
    pub fn to_settings(&self) -> Result<VrrpSettings, cluster::InvalidInput> {
        let version = match &self.auth_pass {
            Some(pass) => VrrpVersion::V2(AuthPass::parse(&pass.0)?),
            None => VrrpVersion::V3,
        };
        Ok(VrrpSettings {
            version,
            router_id: self.router_id,
            advert: self.advert,
            unicast: self.unicast.clone(),
        })
    }
}

/// From the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum FromNode {
    /// State of the host, before anything is done.
    State(HostState),
    /// To [`ToNode::Measure`]: the shortest that it bears.
    Measured(EtcdTiming),
    /// A file that its job names is not there: the control side sends it, unless it only plans, and
    /// then reads on.
    NeedsFile {
        /// SHA-256 of the file, in hexadecimal.
        sha256: String,
    },
    /// Something that happens.
    Event {
        /// The event.
        event: RunEvent,
    },
    /// The checks passed, and the steps were compared with the host.
    Surveyed(SetupSurvey),
    /// This server has its vote in etcd: its join cannot disturb others any more.
    Voted,
    /// The API of this server is ready, and no host needs join tokens.
    ApiReady,
    /// The API of this server is ready. Also the response to [`ToNode::GetJoinTokens`].
    Joined(JoinTickets),
    /// The server has no tickets to give.
    NoJoinTokens(WireFailure),
    /// The host's own checks are made.
    Examined(Box<HostExamination>),
    /// To [`ToNode::Clock`].
    Clock {
        /// Milliseconds since 1970.
        unix_ms: i64,
    },
    /// To [`ToNode::ProbePorts`], in its order.
    PortsProbed {
        /// Answers to the probes, in their order.
        answers: Vec<ProbeAnswer>,
    },
    /// Of a drill.
    Drill(drill::DrillReply),
    /// The job is done.
    Done {
        /// Result, in the job's own form.
        result: Payload,
    },
    /// The job failed.
    Failed(WireFailure),
}

/// The description of a cluster that another tool installed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterDescription {
    /// The API's port.
    pub port: TcpPort,
    /// The cluster's nodes, servers first.
    pub nodes: Vec<DescribedNode>,
    /// The proxy variables of the described server, and its secret settings as variables. The
    /// tokens are not included.
    pub env: BTreeMap<String, EnvVariable>,
    /// True if keepalived on the described server already serves the VIP with unicast VRRP.
    pub unicast: bool,
    /// True if the described server has a registries.yaml.
    pub has_registries: bool,
}

/// A node in a [`ClusterDescription`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DescribedNode {
    /// The name of the Node.
    pub name: String,
    /// Server or agent.
    pub role: Role,
    /// True for a server that runs etcd but no API server.
    pub witness: bool,
    /// The first internal IP address of the Node. Empty if the Node has no such address.
    pub address: String,
    /// True if the container runtime is Docker.
    pub docker: bool,
    /// The settings from the annotations of the Node, without secret keys and unknown keys.
    pub config: K3sConfig,
    /// The keys in the annotations that k3s does not know.
    pub ignored: Vec<String>,
}

/// State of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostState {
    /// The node name. `None` if the hostname is not a valid node name.
    pub name: Option<NodeName>,
    /// Membership in a cluster; None = none yet.
    pub member: Option<ClusterMember>,
    /// The IP address of the node. `None` if the host has no suitable address.
    pub address: Option<IpAddr>,
    /// True if it has the VIP now.
    pub holds_vip: bool,
}

/// A host's part in a cluster, as its own disk tells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// Server or agent.
    pub role: Role,
    /// True if it started the cluster.
    pub first: bool,
    /// The SHA-256 of the cluster's CA, which tells clusters apart; None when k3s has not run here
    /// yet.
    pub ca: Option<String>,
    /// The VRRP settings. `None` if the host runs no keepalived, or if the settings are unknown.
    pub vrrp: Option<VrrpWire>,
    /// The timing that a server's etcd is started with; None = k3s's own.
    pub etcd: Option<EtcdTiming>,
    /// True for a server that encrypts all Secrets in etcd.
    pub encrypts_secrets: bool,
    /// True for an adopted server whose API certificate lacks the VIP or the endpoint.
    #[serde(default)]
    pub lacks_vip_san: bool,
}

/// Survey of what a setup would change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetupSurvey {
    /// Steps that would change the host.
    pub changed: usize,
    /// Steps that find all as it should be.
    pub unchanged: usize,
    /// True if it can go on only with a ticket.
    pub needs_join_token: bool,
    /// True if k3s must be upgraded before the host is set up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_upgrade: bool,
    /// True if the adoption of this host neither restarts k3s nor reloads keepalived.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopts_without_restart: bool,
    /// On a server whose API answers, the cluster's nodes.
    pub nodes: Vec<ClusterNode>,
}

/// A node of the cluster, as the API has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// Name.
    pub name: String,
    /// Server or agent.
    pub role: Role,
    /// Own address.
    pub address: String,
    /// True if it has labels or taints of a cluster's file.
    pub has_attributes: bool,
}

/// Tickets with which others join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTickets {
    /// For servers.
    pub server: WireSecret,
    /// For agents.
    pub agent: WireSecret,
}

impl JoinTickets {
    /// The one for a role.
    pub fn for_role(&self, role: Role) -> &WireSecret {
        if role == Role::Server {
            &self.server
        } else {
            &self.agent
        }
    }

    /// From what `smartup token create` makes.
    ///
    /// # Errors
    /// None in practice.
    pub fn from_tickets(
        server: &JoinTicket,
        agent: &JoinTicket,
    ) -> Result<Self, cluster::InvalidInput> {
        Ok(Self {
            server: WireSecret(server.expose()?),
            agent: WireSecret(agent.expose()?),
        })
    }
}

/// The administrator's kubeconfig and the address of the API.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KubeconfigAnswer {
    /// Text as k3s wrote it, for use on the host itself.
    pub text: WireSecret,
    /// The VIP or the endpoint.
    pub api: ApiAddress,
    /// The port on which the servers listen.
    pub port: TcpPort,
    /// The DNS name of the VIP.
    pub dns_name: Option<DnsName>,
}

/// [`engine::Error`] on its way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireFailure {
    /// Kind of the failure.
    pub kind: ErrorKind,
    /// Message: what failed and why.
    pub what: String,
    /// The messages of the underlying errors, outermost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
    /// Advice on what to do.
    pub hint: Option<String>,
    /// The cause, if callers act on it.
    pub reason: Option<ErrorReason>,
}

impl From<&Error> for WireFailure {
    fn from(e: &Error) -> Self {
        Self {
            kind: e.kind,
            what: e.what.clone(),
            causes: e.causes(),
            hint: e.hint.clone(),
            reason: e.reason,
        }
    }
}

impl From<WireFailure> for Error {
    fn from(f: WireFailure) -> Self {
        let mut error = Error::failed(f.what).with_causes(f.causes);
        (error.kind, error.hint, error.reason) = (f.kind, f.hint, f.reason);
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
        assert_eq!(received.what, "cannot write /etc/x");
        assert_eq!(received.causes(), ["disk full"]);
    }

    #[test]
    fn a_secret_is_not_shown() {
        let tickets = JoinTickets {
            server: WireSecret("s3cret".into()),
            agent: WireSecret("s3cret".into()),
        };
        let vrrp = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            Some(AuthPass::parse("mypasswd").unwrap()),
            vec![],
        )
        .unwrap();
        let shown = format!(
            "{:?} {:?}",
            FromNode::Joined(tickets),
            VrrpWire::from_settings(&vrrp)
        );
        assert!(
            !shown.contains("s3cret") && !shown.contains("mypasswd"),
            "{shown}"
        );
    }

    #[test]
    fn lines_come_back_as_they_went() {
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
            r#"{"type":"job","job":"reset","cluster":{"api":"10.0.0.10","ca":null},"input":{"packages":true}}"#,
            r#"{"type":"probe_ports","at":[{"at":"[fd00::11]:8472","transport":"udp","smartup":true}]}"#,
        ] {
            let back: ToNode = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&back).unwrap(), line);
        }
    }

    /// Line of a setup job with every key.
    fn setup_line(k3s: &impl Serialize) -> Payload {
        let recipient = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
        let images = json!([{ "path": "/var/tmp/images", "sha256": "ab", "suffix": ".tar" }]);
        let config = json!({ "debug": "true", "disable": ["traefik"] });
        let file = json!({
            "path": "/etc/a", "content": "b", "owner": "root:root", "mode": 420, "secret": false
        });
        let payload = json!({
            "env": { "A": { "value": "b", "secret": true } },
            "files": [file],
            "manifests": [{ "addon": "smartup-a", "content": "b" }]
        });
        let allow = json!([{ "port": "9100/tcp", "from": "nodes" }]);
        let job = json!({
            "plan": true, "build": "0123456789ab",
            "role": "server", "witness": false, "adopts": true,
            "api": { "vip": "10.0.0.10/24" }, "dns_name": "k8s.example.org",
            "port": 6443, "auth_pass": "mypasswd", "unicast": ["10.0.0.11"],
            "interface": "eth0", "node_ip": "10.0.0.11", "runtime": "docker",
            "k3s": k3s, "images": images, "registries": "mirrors: {}",
            "firewall": "auto", "firewall_allow": allow, "cni": "cilium",
            "k3s_config": config, "payload": payload, "secrets_encryption": null,
            "snapshot_recipients": [recipient], "snapshot_schedule": null,
            "ignore": ["clock-offset"], "timeout_s": 600
        });
        Payload::encode(&job).unwrap()
    }

    #[test]
    fn a_setup_job_keeps_its_words() {
        for k3s in [
            json!("host"),
            json!({ "sent": { "path": "/var/tmp/k3s", "sha256": "cd", "size": 7 } }),
            json!({ "release": { "version": "v1.31.2+k3s1", "mirror": null } }),
            json!({ "release": { "version": "v1.31.2+k3s1", "mirror": "https://mirror" } }),
        ] {
            let line = setup_line(&k3s);
            let read: SetupJob = line.decode().unwrap();
            assert_eq!(json!(read), json!(line));
        }
    }

    #[test]
    fn a_path_of_the_control_side_is_no_source_of_k3s() {
        let line = setup_line(&json!({ "file": "./k3s" }));
        assert!(line.decode::<SetupJob>().is_err());
    }
}
