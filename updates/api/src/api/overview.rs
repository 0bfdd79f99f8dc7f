//! The answer to "are we patched, and what must I do?". The commands, the status page and the
//! notifications all show this answer.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::reason::Reason;
use crate::names::NAMESPACE;
use crate::schema;

/// Verdict on the patch status of the cluster, and the findings behind the verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// Name of the cluster, from the annotation `maintenance.virtuozzo.io/cluster-name`. Without
    /// the annotation, the cluster is named after its first server.
    pub cluster: String,
    /// Sentences that state which security fixes are missing, when they will be installed, and
    /// whether an administrator must act.
    pub verdict: String,
    /// Number of source packages whose security fix is past its delay, and is missing on a node.
    #[serde(default)]
    pub due_fixes: u32,
    /// Up to 20 causes that hold up updates, starting with the causes that need an administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
}

/// A cause that holds up updates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// Kind of the cause. Unset for a newer k3s release, and for the end of support.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub reason: Option<Reason>,
    /// Names of up to five affected nodes. Empty if the cause concerns the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Number of affected nodes that `nodes` omits.
    #[serde(default)]
    pub more_nodes: u32,
    /// Details of the cause.
    pub message: String,
    /// Instructions that remove the cause.
    pub remedy: String,
    /// Time since which the cause has existed.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// True if the cause does not end without an administrator.
    #[serde(default)]
    pub needs_action: bool,
    /// True for a cause such as a firing alert, which the controller observes only when an update
    /// could start. The finding then lasts until the next attempt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lasts_until_attempt: bool,
}

/// The notifications that the webhook has accepted, so that a new leader does not repeat them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Notified {
    /// End of the period that the last summary covered.
    #[schemars(schema_with = "schema::time_schema")]
    pub summary_at: Time,
    /// Time of the last summary that was sent, or the start of the first period. A summary without
    /// news can be omitted for a week after this time.
    #[schemars(schema_with = "schema::time_schema")]
    pub sent_at: Time,
    /// Time of the latest ban that was announced.
    #[schemars(schema_with = "schema::time_schema")]
    pub ban_at: Time,
    /// Opaque keys of the announced findings that need an administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<String>,
}

impl Overview {
    /// Replaces the remedies that name a command for k3s, for a cluster of another distribution.
    pub fn replace_k3s_commands(&mut self) {
        for finding in &mut self.findings {
            if let Some(node) = finding.nodes.first()
                && finding.remedy == Reason::NodeNotReady.remedy(node)
            {
                finding.remedy = format!(
                    "Start or repair {node}. If the host is gone for good, remove the node with the \
                     tool that has installed the cluster."
                );
            }
        }
    }

    /// Returns the overview of a cluster in which no controller keeps `stored` up to date.
    pub fn without_controller(stored: Option<Self>, since: Time) -> Self {
        let cluster = stored.map_or_else(|| "smartup".to_owned(), |stored| stored.cluster);
        Self {
            verdict: format!(
                "{cluster}: The patch status is unknown, and no update starts. Action is needed: \
                 no controller of the operator is running."
            ),
            cluster,
            due_fixes: 0,
            findings: vec![Finding {
                reason: Some(Reason::NotReported),
                nodes: Vec::new(),
                more_nodes: 0,
                message: "no controller holds the leader Lease".into(),
                remedy: format!("Check the controller with `kubectl -n {NAMESPACE} get pods`."),
                since,
                needs_action: true,
                lasts_until_attempt: false,
            }],
        }
    }

    /// Returns the most urgent finding that needs an administrator, if there is any.
    pub fn next_action(&self) -> Option<&Finding> {
        self.findings.first().filter(|first| first.needs_action)
    }

    /// Returns the verdict. If action is needed, a second line has the instructions.
    pub fn headline(&self) -> String {
        match self.next_action() {
            Some(action) => format!("{}\n{}", self.verdict, action.remedy),
            None => self.verdict.clone(),
        }
    }

    /// Describes one of the `findings`, without repeating the instructions of the headline.
    pub fn describe(&self, finding: &Finding) -> String {
        let cause = finding.describe_cause();
        match self.next_action() {
            Some(action) if action.remedy == finding.remedy => cause,
            _ => format!("{cause} {}", finding.remedy),
        }
    }
}

impl Finding {
    /// Returns the affected nodes as a phrase such as ` on h1, h2`, or an empty string.
    pub fn place(&self) -> String {
        let names = self.nodes.join(", ");
        match (self.nodes.len(), self.more_nodes) {
            (0, _) => String::new(),
            (_, 0) => format!(" on {names}"),
            (_, more) => format!(" on {names} and {more} more"),
        }
    }

    /// Returns one sentence with the reason, the nodes and the message.
    pub fn describe_cause(&self) -> String {
        let message = self.message.trim_end_matches('.');
        match &self.reason {
            Some(reason) => format!("{reason}{}: {message}.", self.place()),
            None => format!("{message}."),
        }
    }
}
