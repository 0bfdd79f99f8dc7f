//! Renews the certificates of k3s on all hosts of cluster.yaml.

use cluster::Role;
use engine::{Error, Result};
use fleet::rolling::{Outcome, RollingHost as _, Strategy};
use jiff::Timestamp;
use lifecycle::job::DryRun;
use lifecycle::job::secrets::{RenewCertificates, SurveyCertificates};
use lifecycle::restart::RestartK3s;
use lifecycle::secrets::certificate_renewal::{CertificateState, CertificateSurvey};
use serde::Serialize;

use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::{HostResult, SurveyedHost};

/// The state of a host's k3s certificates after a certificate renewal.
#[derive(Debug, Serialize)]
pub struct Renewal {
    /// True if k3s was restarted on the host to renew the certificates.
    pub renewed: bool,
    /// The earliest expiration time among the host's certificates, or `None` if no certificates
    /// were found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
}

impl Renewal {
    /// Converts the certificate survey of a host into a renewal outcome. A failed survey becomes a
    /// failed outcome.
    pub fn outcome(survey: Result<CertificateSurvey>, renewed: bool) -> Outcome<Self> {
        survey.map_or_else(
            Outcome::Failed,
            |CertificateSurvey { expires_at, .. }| {
                Outcome::Done(Self {
                    renewed,
                    expires_at,
                })
            },
        )
    }

    /// Describes for the user whether the certificates were renewed, and until when they are valid.
    pub fn describe(&self) -> String {
        let expires_at = self.expires_at.map(date);
        let expires_at = expires_at.map_or_else(
            || "no certificates found".into(),
            |date| format!("valid until {date}"),
        );
        if self.renewed {
            format!("renewed, {expires_at}")
        } else {
            expires_at
        }
    }
}

/// Returns the restart that renews a host's certificates, or `None` if no renewal is due.
pub fn restart_for(survey: &CertificateSurvey) -> Option<RestartK3s> {
    match (survey.state, survey.role) {
        (CertificateState::Valid, _) => None,
        (CertificateState::Expired, Role::Server) => Some(RestartK3s::Outage),
        _ => Some(RestartK3s::Always),
    }
}

/// Checks that a majority of the servers is reachable, so that the API can recover when the servers
/// with expired certificates restart.
fn check_majority(reachable: usize, servers: usize) -> Result<()> {
    let needed = servers / 2 + 1;
    if reachable >= needed {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot renew the expired certificates: only {reachable} of {servers} servers are \
         reachable ({needed} required)"
    ))
    .hint("start the other servers, and run the same command again"))
}

/// The hosts of a certificate renewal, grouped by the required action.
struct RenewalPlan<'a> {
    /// The results of the hosts that are not restarted.
    results: Vec<HostResult<Renewal>>,
    /// The servers whose certificates have expired.
    expired: Vec<&'a SurveyedHost<'a>>,
    /// The hosts whose certificates need renewal, except the servers with expired certificates.
    due: Vec<&'a SurveyedHost<'a>>,
    /// One line for each host that is restarted, with the expiration date of its certificates.
    lines: Vec<String>,
}

async fn plan_renewal<'a>(
    remote: &RemoteHosts,
    hosts: &'a [SurveyedHost<'a>],
) -> Result<RenewalPlan<'a>> {
    let surveys = futures::future::join_all(hosts.iter().map(async |host| {
        host.reached()?;
        remote.call(host.spec, &SurveyCertificates).await
    }));
    let (mut results, mut expired, mut due) = (Vec::new(), Vec::new(), Vec::new());
    let (mut lines, mut reachable) = (Vec::new(), 0);
    for (host, survey) in hosts.iter().zip(surveys.await) {
        reachable += usize::from(host.role() == Role::Server && survey.is_ok());
        match survey
            .as_ref()
            .ok()
            .and_then(|s| Some((restart_for(s)?, s)))
        {
            Some((restart, survey)) => {
                lines.push(describe_survey(survey));
                let is_outage = restart == RestartK3s::Outage;
                if is_outage { &mut expired } else { &mut due }.push(host);
            }
            None => results.push(HostResult::new(
                host.name(),
                Renewal::outcome(survey, false),
            )),
        }
    }
    if !expired.is_empty() {
        check_majority(reachable, remote.cluster.servers().count())?;
    }
    Ok(RenewalPlan {
        results,
        expired,
        due,
        lines,
    })
}

/// Runs the checks of [`renew_all`], and returns the changes that the renewal would make.
pub async fn preview_renewal(remote: &RemoteHosts) -> Result<Vec<String>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let plan = plan_renewal(remote, &hosts).await?;
    for result in &plan.results {
        if let Some(error) = &result.error {
            return Err(Error::failed(error).on_host(&result.host));
        }
    }
    // The quorum checks cannot pass until the servers with expired certificates have restarted.
    let restart = if plan.expired.is_empty() {
        RestartK3s::Always
    } else {
        RestartK3s::Outage
    };
    let rolling = remote.rollout(Strategy::Restart).batches(plan.due).concat();
    let order = plan.expired.iter().chain(&rolling).map(|host| host.spec);
    remote.preview(order, &DryRun(restart)).await
}

/// Restarts k3s on the hosts whose certificates have expired or expire soon. `confirm` receives a
/// description of the restarts before the first restart.
///
/// # Errors
/// Refuses if the certificates of a server have expired and no majority of the servers is
/// reachable.
pub async fn renew_all(
    remote: &RemoteHosts,
    confirm: impl FnOnce(&str) -> Result<()>,
) -> Result<Vec<HostResult<Renewal>>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let RenewalPlan {
        mut results,
        expired,
        mut due,
        mut lines,
    } = plan_renewal(remote, &hosts).await?;
    if lines.is_empty() {
        return Ok(results);
    }
    let rollout = remote.rollout(Strategy::Restart);
    let rolling = rollout.batches(due.iter().copied()).concat();
    for (hosts, order) in [(&expired, "at the same time"), (&rolling, "in this order")] {
        let names: Vec<&str> = hosts.iter().map(|host| host.name()).collect();
        if !names.is_empty() {
            lines.push(format!(
                "k3s will be restarted on {}, {order}.",
                names.join(", ")
            ));
        }
    }
    confirm(&format!("{}\nPods keep running.\n", lines.join("\n")))?;

    // No server with expired certificates can reach another server, so these restart together.
    let job = RenewCertificates(RestartK3s::Outage);
    let restarted = remote.call_all(expired.iter().map(|h| h.spec), &job).await;
    if restarted.iter().any(|(_, survey)| survey.is_err()) {
        let skipped = || Outcome::Skipped("a server failed".into());
        results.extend(
            due.drain(..)
                .map(|host| HostResult::new(host.name(), skipped())),
        );
    }
    results.extend(
        restarted.into_iter().map(|(host, survey)| {
            HostResult::new(host.host.as_str(), Renewal::outcome(survey, true))
        }),
    );
    let renew = async |host: &SurveyedHost<'_>| {
        remote
            .console
            .notice(&format!("{}: restarting k3s", host.name()));
        let survey = remote
            .call(host.spec, &RenewCertificates(RestartK3s::Always))
            .await?;
        let (renewed, expires_at) = (true, survey.expires_at);
        Ok(Renewal {
            renewed,
            expires_at,
        })
    };
    results.extend(HostResult::from_outcomes(rollout.run(due, renew).await));
    Ok(results)
}

/// Describes when the certificates of a host expire.
pub fn describe_survey(survey: &CertificateSurvey) -> String {
    let verb = match survey.state {
        CertificateState::Expired => "expired",
        CertificateState::Expiring | CertificateState::Valid => "expire",
    };
    let day = survey.expires_at.map(date).unwrap_or_default();
    format!("{}: certificates {verb} on {day}", survey.node)
}

fn date(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_servers_with_expired_certificates_restart_together() {
        use CertificateState::{Expired, Expiring, Valid};
        for (role, state, expected) in [
            (Role::Server, Valid, None),
            (Role::Server, Expiring, Some(RestartK3s::Always)),
            (Role::Server, Expired, Some(RestartK3s::Outage)),
            (Role::Agent, Valid, None),
            (Role::Agent, Expired, Some(RestartK3s::Always)),
        ] {
            let survey = CertificateSurvey {
                node: "h1".parse().unwrap(),
                role,
                state,
                expires_at: None,
            };
            assert_eq!(restart_for(&survey), expected);
        }
    }

    #[test]
    fn an_outage_restart_requires_most_servers() {
        check_majority(2, 3).unwrap();
        let error = check_majority(1, 3).unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Refused);
        assert!(check_majority(1, 2).is_err());
    }
}
