//! Roles of hosts and their container runtimes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::InvalidInput;

/// Role of a host in the cluster, in k3s's words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the control plane and etcd.
    Server,
    /// Runs pods only.
    Agent,
}

impl Role {
    /// `server` or `agent`.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
        }
    }

    /// The same as a cluster's file has it: a server that runs etcd alone is a `witness`.
    pub fn in_file(self, witness: bool) -> &'static str {
        if witness { "witness" } else { self.as_str() }
    }

    /// Role of the node that has these labels. k3s gives servers the first; the second is that of
    /// old versions; a server with `--disable-apiserver` has the last one only.
    pub fn of_node(labels: &BTreeMap<String, String>) -> Self {
        if Self::runs_api(labels) || labels.contains_key("node-role.kubernetes.io/etcd") {
            Self::Server
        } else {
            Self::Agent
        }
    }

    /// True if the node that has these labels is a server that runs the API; a witness does not.
    pub fn runs_api(labels: &BTreeMap<String, String>) -> bool {
        ["control-plane", "master"]
            .iter()
            .any(|role| labels.contains_key(&format!("node-role.kubernetes.io/{role}")))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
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

/// Role that somebody asks for. A witness is a server whose etcd has a vote, and that runs nothing
/// else of the control plane: with it, two others make a cluster that bears the loss of any of the
/// three.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedRole {
    /// A server with all that servers run.
    Server,
    /// An agent.
    Agent,
    /// A server with etcd alone.
    Witness,
}

impl RequestedRole {
    /// The same in k3s's words.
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

/// Container runtime of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerRuntime {
    /// k3s's own.
    #[default]
    Containerd,
    /// The host's docker, as in the reference.
    Docker,
}

impl fmt::Display for ContainerRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Containerd {
            "containerd"
        } else {
            "docker"
        })
    }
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
