//! New secrets for a running cluster: what a host is asked. It answers in the job's own form.

use serde::{Deserialize, Serialize};

use crate::secret::WireSecret;

/// Job about the cluster's secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum TokenJob {
    /// Say what the host is to a rotation.
    Survey,
    /// A server gives the cluster new secrets. Answers the ticket for other servers.
    Begin {
        /// The servers' secret; None = one is made.
        token: Option<WireSecret>,
        /// For whom the old secret, which snapshots need, is encrypted (`age1…`); nobody = as the
        /// host was told before.
        recipients: Vec<String>,
    },
    /// Write down the new secrets, for the next start of k3s.
    Adopt {
        /// Ticket for the host's role.
        ticket: WireSecret,
        /// Recipients of the old secret, as with [`TokenJob::Begin`].
        recipients: Vec<String>,
    },
    /// Restart k3s with them.
    Restart,
    /// A server makes a ticket for agents.
    AgentTicket,
    /// All hosts have them.
    Finish,
}
