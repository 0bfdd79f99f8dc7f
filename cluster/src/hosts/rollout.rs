//! Checks the identity of hosts before a command changes them, and reports rolling operations.

use config::{HostSpec, NodeName, Role};
use host::job::host::{GetHostInfo, HostInfo};
use remote::job::other_ca_error;
use remote::rolling::{Outcome, RollingHost, Rollout, Strategy};
use serde::Serialize;
use system::{Error, ErrorReason, Result};

use crate::hosts::cluster_nodes::list_nodes;
use crate::hosts::runner::JobRunner;
use crate::hosts::set::HostSet;

/// The hint for a failure in the middle of a rolling operation.
pub const RESUME_HINT: &str = "run the same command again to resume";

/// A host of cluster.yaml that is not known to belong to another cluster.
pub struct SurveyedHost<'a> {
    pub spec: &'a HostSpec,
    /// The identity of the host, or the reason why the identity is unknown.
    pub info: Result<HostInfo>,
}

impl SurveyedHost<'_> {
    pub fn reached(&self) -> Result<&HostInfo> {
        self.info.as_ref().map_err(Error::clone)
    }

    /// Returns the node name of the surveyed host, or `None` if the survey failed or the host
    /// reported no node name.
    pub fn node(&self) -> Option<&NodeName> {
        self.info.as_ref().ok()?.node.as_ref()
    }
}

impl RollingHost for SurveyedHost<'_> {
    fn name(&self) -> &str {
        self.spec.host.as_str()
    }

    fn role(&self) -> Role {
        // A host that is really a server must never be part of a batch.
        let member = self.info.iter().find_map(|info| info.member.as_ref());
        let actual = member.map(|member| member.role);
        actual
            .filter(|role| *role == Role::Server)
            .unwrap_or(self.spec.role)
    }

    fn holds_vip(&self) -> bool {
        self.info
            .as_ref()
            .is_ok_and(|info| info.member.as_ref().is_some_and(|member| member.holds_vip))
    }
}

impl JobRunner {
    /// Checks that `hosts` belong to this cluster or to no cluster. Unreachable hosts are returned
    /// with their errors. All later jobs carry the hash of the cluster's CA.
    ///
    /// # Errors
    /// Refuses if a host has another API address or a newer state format, or if the hosts have
    /// different CAs.
    pub async fn survey<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
    ) -> Result<Vec<SurveyedHost<'a>>> {
        let hosts = self.survey_without_ca(hosts).await?;
        self.pin_ca(common_ca(&hosts)?);
        Ok(hosts)
    }

    /// Checks the hosts like [`Self::survey`], but does not compare CAs. A restore can change the
    /// CA.
    pub async fn survey_without_ca<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
    ) -> Result<Vec<SurveyedHost<'a>>> {
        let results = self.call_all(hosts, &GetHostInfo).await.into_iter();
        let check = |(spec, info): (&'a HostSpec, Result<HostInfo>)| match info {
            Err(e) if e.is(ErrorReason::OtherCluster) || e.is(ErrorReason::NewerVersion) => {
                Err(e.on_host(&spec.host))
            }
            info => Ok(SurveyedHost { spec, info }),
        };
        results.map(check).collect()
    }

    /// Makes all later jobs carry `ca`, the hash of the cluster's CA. Does nothing if `ca` is
    /// `None` or a hash is already set.
    pub fn pin_ca(&self, ca: Option<&str>) {
        if let Some(ca) = ca {
            self.ca.get_or_init(|| ca.to_owned());
        }
    }

    /// Converts the outcomes of a rolling operation into one printable result per host.
    ///
    /// # Errors
    /// Returns the first failure in a local run or a dry run, which have no report of failed hosts.
    pub fn results<T>(
        &self,
        outcomes: Vec<(&SurveyedHost<'_>, Outcome<T>)>,
    ) -> Result<Vec<HostResult<T>>> {
        for (host, outcome) in &outcomes {
            if let Outcome::Failed(error) = outcome
                && (self.is_local() || self.is_dry_run())
            {
                return Err(self.on_host(host.spec, error.clone()));
            }
        }
        Ok(HostResult::from_outcomes(outcomes))
    }

    /// Returns the settings of a rolling operation with `strategy` and the concurrency limit from
    /// `--parallel`.
    pub fn rollout(&self, strategy: Strategy) -> Rollout {
        Rollout {
            strategy,
            parallel: self.parallel,
            stop: self.stop.clone(),
        }
    }
}

/// Returns the CA hash of the hosts, or `None` if no host has a CA. The first server with a CA is
/// the reference.
///
/// # Errors
/// Refuses if a host has a different CA.
pub fn common_ca<'a, 'b: 'a>(
    hosts: impl IntoIterator<Item = &'a SurveyedHost<'b>>,
) -> Result<Option<&'a str>> {
    let mut known: Vec<_> = (hosts.into_iter())
        .filter_map(|host| Some((host, host.info.as_ref().ok()?.ca.as_deref()?)))
        .collect();
    known.sort_by_key(|(host, _)| host.role() == Role::Agent);
    let Some(&(first, expected)) = known.first() else {
        return Ok(None);
    };

    match known.iter().find(|(_, ca)| *ca != expected) {
        Some((host, _)) => {
            let name = format!("{} (compared with {})", host.name(), first.name());
            Err(other_ca_error().on_host(name))
        }
        None => Ok(Some(expected)),
    }
}

/// Returns the servers among `surveyed`. `consequence` describes what would happen to a server that
/// the operation misses.
///
/// # Errors
/// Fails if a server is unreachable.
pub fn reachable_servers<'a>(
    hosts: &dyn HostSet,
    surveyed: &[SurveyedHost<'a>],
    consequence: &str,
) -> Result<Vec<&'a HostSpec>> {
    let checked = surveyed
        .iter()
        .filter(|host| host.role() == Role::Server)
        .map(|server| match server.reached() {
            Ok(_) => Ok(server.spec),
            Err(e) if e.is(ErrorReason::HostUnreachable) => {
                Err(e.on_host(server.name()).hint(format!(
                    "make the server reachable, because {consequence}. If the server is \
             permanently lost, run `smartup remove -f FILE HOST`, put a new server in its \
                 place in cluster.yaml, and run `smartup apply -f FILE`"
                )))
            }
            Err(e) => Err(hosts.on_host(server.spec, e)),
        });
    checked.collect()
}

/// Returns the names of the cluster's servers that are not among `surveyed`.
///
/// # Errors
/// Fails if the Nodes cannot be listed.
pub async fn other_servers(
    hosts: &dyn HostSet,
    surveyed: &[SurveyedHost<'_>],
) -> Result<Vec<String>> {
    let nodes = list_nodes(hosts)
        .await
        .map_err(|e| e.within("cannot determine the servers of the cluster"))?;

    let is_surveyed = |name: &String| {
        surveyed
            .iter()
            .filter(|host| host.role() == Role::Server)
            .any(|server| server.node().is_some_and(|node| node == name))
    };
    Ok(nodes
        .into_iter()
        .filter(|node| node.role == Role::Server && !is_surveyed(&node.name))
        .map(|node| node.name)
        .collect())
}

/// Checks that `surveyed` includes every server of the cluster. `consequence` describes what would
/// happen to a missing server.
///
/// # Errors
/// Fails if a server is unreachable, or if the Nodes cannot be listed. Refuses if cluster.yaml does
/// not list a server.
pub async fn require_all_servers(
    hosts: &dyn HostSet,
    surveyed: &[SurveyedHost<'_>],
    consequence: &str,
) -> Result<()> {
    reachable_servers(hosts, surveyed, consequence)?;

    let missing = other_servers(hosts, surveyed).await?;
    match missing.first() {
        Some(name) => Err(Error::refused(format!(
            "server {name} is a member of the cluster, but is missing from cluster.yaml"
        ))
        .hint(format!(
            "add the server to cluster.yaml or remove the server from the cluster, because \
             {consequence}"
        ))),
        None => Ok(()),
    }
}

/// The result of a rolling operation for one host, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub struct HostResult<T> {
    /// The name in cluster.yaml of the host that the result belongs to.
    pub host: String,
    /// The fields of the job's result. `None` if the host failed or was not started.
    #[serde(flatten)]
    pub value: Option<T>,
    /// The reason why the host failed or was not started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The hint on how to resolve the failure of the host. `None` if there is no error or no hint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl<T> HostResult<T> {
    pub fn new(host: &str, outcome: Outcome<T>) -> Self {
        let (value, error, hint) = match outcome {
            Outcome::Done(value) => (Some(value), None, None),
            Outcome::Failed(error) => (None, Some(error.chain()), error.hint),
            Outcome::Skipped(reason) => (None, Some(format!("not started: {reason}")), None),
        };
        Self {
            host: host.to_owned(),
            value,
            error,
            hint,
        }
    }

    /// Converts the outcomes of a rolling operation into one printable result per host.
    pub fn from_outcomes(outcomes: Vec<(&SurveyedHost<'_>, Outcome<T>)>) -> Vec<Self> {
        outcomes
            .into_iter()
            .map(|(host, outcome)| Self::new(host.name(), outcome))
            .collect()
    }

    pub fn all_succeeded(results: &[Self]) -> bool {
        results.iter().all(|result| result.value.is_some())
    }

    /// Formats the results as text with one entry per host. `describe` formats a successful result,
    /// and any other result shows its error and hint.
    pub fn describe_all(results: &[Self], describe: impl Fn(&T) -> String) -> String {
        let entry = |result: &Self| {
            let text = result
                .value
                .as_ref()
                .map(&describe)
                .or(result.error.clone());
            let hint = result.hint.as_ref().map(|hint| format!("\n  hint: {hint}"));
            format!(
                "{}: {}{}",
                result.host,
                text.unwrap_or_default(),
                hint.unwrap_or_default()
            )
        };
        results.iter().map(entry).collect::<Vec<_>>().join("\n")
    }
}
