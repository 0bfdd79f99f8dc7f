//! Roles of hosts and their container runtimes.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::InvalidInput;

/// The k3s role of a host: server or agent. A witness counts as a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// A server, which runs the control plane and etcd.
    Server,
    /// An agent node, which runs only workloads.
    Agent,
}

impl Role {
    /// Returns the name of the k3s role: `server` or `agent`.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
        }
    }

    /// Returns the name of the role in cluster.yaml: `server`, `agent`, or `witness` for a server
    /// that runs only etcd.
    pub fn config_name(self, witness: bool) -> &'static str {
        if witness { "witness" } else { self.as_str() }
    }

    /// Returns the role of a node, based on its `node-role.kubernetes.io` labels.
    ///
    /// k3s labels servers with `control-plane`. A server with
    /// `--disable-apiserver` has only the label `etcd`.
    pub fn of_node(labels: &BTreeMap<String, String>) -> Self {
        if Self::runs_api(labels) || labels.contains_key("node-role.kubernetes.io/etcd") {
            Self::Server
        } else {
            Self::Agent
        }
    }

    /// Returns true if the labels identify a server that runs the Kubernetes API. Returns false for
    /// a witness.
    pub fn runs_api(labels: &BTreeMap<String, String>) -> bool {
        labels.contains_key("node-role.kubernetes.io/control-plane")
    }
}

impl FromStr for Role {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match s {
            "server" => Ok(Self::Server),
            "agent" => Ok(Self::Agent),
            _ => Err(InvalidInput::new("role", s, "must be server or agent")),
        }
    }
}

/// The role that a user requests for a host.
///
/// A witness is a server that is a voting member of etcd and runs no other control plane component.
/// Two servers and a witness tolerate the failure of any one of the three hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedRole {
    /// A server that runs etcd and the complete control plane.
    Server,
    /// An agent node, which runs only workloads.
    Agent,
    /// A server that runs only etcd.
    Witness,
}

impl RequestedRole {
    /// Returns the corresponding k3s role. For k3s, a witness is a server.
    pub fn k3s_role(self) -> Role {
        match self {
            Self::Server | Self::Witness => Role::Server,
            Self::Agent => Role::Agent,
        }
    }
}

impl FromStr for RequestedRole {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match s {
            "server" => Ok(Self::Server),
            "agent" => Ok(Self::Agent),
            "witness" => Ok(Self::Witness),
            _ => Err(InvalidInput::new(
                "role",
                s,
                "must be server, agent or witness",
            )),
        }
    }
}

/// The container runtime that k3s uses on a host: containerd or Docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ContainerRuntime {
    /// The containerd that is embedded in k3s.
    #[default]
    Containerd,
    /// The Docker Engine of the host, as in Virtuozzo's manual.
    Docker,
}

impl std::str::FromStr for ContainerRuntime {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        match text {
            "containerd" => Ok(Self::Containerd),
            "docker" => Ok(Self::Docker),
            _ => Err(InvalidInput::new(
                "runtime",
                text,
                "must be containerd or docker",
            )),
        }
    }
}
