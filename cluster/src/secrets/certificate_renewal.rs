//! Renews the certificates of k3s.

use std::collections::BTreeMap;

use config::Role;
use futures::future::join_all;
use host::job::secrets::{
    CertificateState, CertificateSurvey, RenewCertificates, SurveyCertificates,
};
use host::restart::RestartK3s;
use jiff::Timestamp;
use remote::rolling::{Outcome, RollingHost as _, Strategy};
use serde::Serialize;
use system::{Error, Result};

use crate::hosts::rollout::{HostResult, SurveyedHost};
use crate::hosts::set::HostSet;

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
    /// Describes for the user whether the certificates were renewed, and until when they are valid.
    pub fn describe(&self) -> String {
        let expires_at = self.expires_at.map(date).map_or_else(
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
fn restart_for(survey: &CertificateSurvey) -> Option<RestartK3s> {
    match (survey.state, survey.role) {
        (CertificateState::Valid, _) => None,
        (CertificateState::Unverified, _) => Some(RestartK3s::IfChanged),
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

/// The result of a certificate renewal on each host.
#[derive(Debug, Serialize)]
pub struct RenewalReport {
    pub hosts: Vec<HostResult<Renewal>>,
}

impl RenewalReport {
    /// Returns true if no host needs a renewal anymore.
    pub fn succeeded(&self) -> bool {
        HostResult::all_succeeded(&self.hosts)
    }
}

/// The hosts of a certificate renewal, grouped by the required action.
#[derive(Default)]
struct RenewalPlan<'a> {
    /// The outcomes of the hosts that are not restarted.
    outcomes: Vec<(&'a SurveyedHost<'a>, Outcome<Renewal>)>,
    expired: Vec<&'a SurveyedHost<'a>>,
    /// The hosts whose certificates need renewal, except the servers with expired certificates.
    due: Vec<&'a SurveyedHost<'a>>,
    /// The restart mode of each host in `due`, by name.
    restarts: BTreeMap<&'a str, RestartK3s>,
    /// One line for each host that is restarted, with the expiration date of its certificates.
    lines: Vec<String>,
}

impl<'a> RenewalPlan<'a> {
    async fn new(hosts: &dyn HostSet, surveyed: &'a [SurveyedHost<'a>]) -> Result<Self> {
        let surveys = join_all(surveyed.iter().map(async |host| {
            host.reached()?;
            hosts.call(host.spec, &SurveyCertificates).await
        }));

        let mut plan = Self::default();
        let mut reachable = 0;
        for (host, survey) in surveyed.iter().zip(surveys.await) {
            reachable += usize::from(host.role() == Role::Server && survey.is_ok());
            match survey {
                Ok(survey) => plan.add(host, &survey),
                Err(error) => plan.outcomes.push((host, Outcome::Failed(error))),
            }
        }

        if !plan.expired.is_empty() {
            check_majority(reachable, hosts.servers().len())?;
        }
        Ok(plan)
    }

    fn add(&mut self, host: &'a SurveyedHost<'a>, survey: &CertificateSurvey) {
        match restart_for(survey) {
            Some(RestartK3s::Outage) => self.expired.push(host),
            Some(restart) => {
                self.due.push(host);
                self.restarts.insert(host.name(), restart);
            }
            None => {
                let valid = Renewal {
                    renewed: false,
                    expires_at: survey.expires_at,
                };
                return self.outcomes.push((host, Outcome::Done(valid)));
            }
        }
        self.lines.push(describe_survey(survey));
    }

    fn describe(&self, hosts: &dyn HostSet) -> String {
        let mut lines = self.lines.clone();

        if hosts.is_local() {
            lines.push("This restarts k3s on this host.".into());
            if !self.expired.is_empty() {
                lines.push(
                    "Run the same command on the other servers now. The API is unavailable until a \
                     majority of the servers have restarted.".into(),
                );
            }
        } else {
            let rolling = hosts
                .rollout(Strategy::Restart)
                .batches(self.due.clone())
                .concat();
            for (group, order) in [
                (&self.expired, "at the same time"),
                (&rolling, "in this order"),
            ] {
                let names: Vec<&str> = group.iter().map(|host| host.name()).collect();
                if !names.is_empty() {
                    lines.push(format!(
                        "k3s will be restarted on {}, {order}.",
                        names.join(", ")
                    ));
                }
            }
            lines.push("Pods keep running.".into());
        }

        lines.join("\n") + "\n"
    }
}

/// Restarts k3s on the hosts whose certificates have expired or expire soon. `confirm` receives a
/// description of the restarts before the first restart.
///
/// # Errors
/// Refuses if the certificates of a server have expired and no majority of the servers is
/// reachable.
pub async fn renew_certificates(
    hosts: &dyn HostSet,
    confirm: impl FnOnce(&str) -> Result<()>,
) -> Result<RenewalReport> {
    let surveyed = hosts.survey(hosts.all()).await?;
    let plan = RenewalPlan::new(hosts, &surveyed).await?;
    if !plan.lines.is_empty() && !hosts.is_dry_run() {
        confirm(&plan.describe(hosts))?;
    }

    let renew = async |host: &SurveyedHost<'_>, restart| {
        hosts.announce(host.spec, "restarting k3s");
        let survey = hosts.change(host.spec, &RenewCertificates(restart)).await?;
        Ok(Renewal {
            renewed: survey.is_some(),
            expires_at: survey.and_then(|survey| survey.expires_at),
        })
    };

    // No server with expired certificates can reach another server, so these restart together.
    let restarted = join_all(
        plan.expired
            .iter()
            .map(|host| renew(host, RestartK3s::Outage)),
    )
    .await;

    let has_failed = restarted.iter().any(Result::is_err);
    let mut outcomes = plan.outcomes;
    for (host, result) in plan.expired.iter().zip(restarted) {
        outcomes.push((host, result.map_or_else(Outcome::Failed, Outcome::Done)));
    }

    if has_failed {
        let skipped = |host| (host, Outcome::Skipped("a server failed".into()));
        outcomes.extend(plan.due.into_iter().map(skipped));
    } else {
        // A dry run has not ended the outage, so the quorum checks cannot pass.
        let restart = |name| {
            if hosts.is_dry_run() && !plan.expired.is_empty() {
                RestartK3s::Outage
            } else {
                plan.restarts[name]
            }
        };
        let rollout = hosts.rollout(Strategy::Restart);
        outcomes.extend(
            rollout
                .run(plan.due, async |host| {
                    renew(host, restart(host.name())).await
                })
                .await,
        );
    }

    Ok(RenewalReport {
        hosts: hosts.results(outcomes)?,
    })
}

fn describe_survey(survey: &CertificateSurvey) -> String {
    let verb = match survey.state {
        CertificateState::Expired => "expired",
        CertificateState::Unverified => "are from an unfinished renewal, and expire",
        CertificateState::Expiring | CertificateState::Valid => "expire",
    };
    let day = survey.expires_at.map_or_default(date);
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
        use CertificateState::{Expired, Expiring, Unverified, Valid};
        for (role, state, expected) in [
            (Role::Server, Valid, None),
            (Role::Server, Expiring, Some(RestartK3s::Always)),
            (Role::Server, Expired, Some(RestartK3s::Outage)),
            (Role::Server, Unverified, Some(RestartK3s::IfChanged)),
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
        assert_eq!(error.kind, system::ErrorKind::Refused);
        assert!(check_majority(1, 2).is_err());
    }
}
