//! New certificates for all hosts of a cluster: which of them restart k3s for it, and in which
//! order.

use cluster::Role;
use cluster::file::HostSpec;
use engine::{Error, EventReporter, Result};
use fleet::certificates::CertificateJob;
use fleet::protocol::NodeJob;
use jiff::Timestamp;
use lifecycle::certificate_renewal::{CertificateState, CertificateSurvey};
use serde::Serialize;

use crate::remote::{RemoteHosts, parse_answer};

/// Result for a host: whether its certificates were renewed, and until when its certificates are
/// good.
#[derive(Debug, Serialize)]
pub struct HostRenewal {
    /// Host, as the file or its node is called.
    pub host: String,
    /// True if k3s was restarted for it.
    pub renewed: bool,
    /// Time at which the first of them ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
    /// Reason why nothing is known, or k3s does not work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl HostRenewal {
    /// Result for a host that has answered.
    pub fn from_survey(host: &str, survey: &CertificateSurvey, renewed: bool) -> Self {
        Self {
            host: host.to_owned(),
            renewed,
            until: survey.until,
            error: None,
        }
    }

    /// Result for a host that has not.
    fn failed(host: &str, error: &Error) -> Self {
        Self {
            host: host.to_owned(),
            renewed: false,
            until: None,
            error: Some(error.chain()),
        }
    }

    /// Text for the user.
    pub fn describe(&self) -> String {
        let until = self.until.map(date);
        let until = until.map_or_else(|| "none yet".into(), |date| format!("good until {date}"));
        match &self.error {
            Some(error) => format!("{}: {error}", self.host),
            None if self.renewed => format!("{}: renewed, {until}", self.host),
            None => format!("{}: {until}", self.host),
        }
    }
}

/// Host of the file, and what it says about its certificates.
pub struct SurveyedHost<'a> {
    /// The host.
    pub spec: &'a HostSpec,
    /// Answer of the host.
    pub survey: Result<CertificateSurvey>,
}

/// Hosts that restart k3s for new certificates.
pub struct RenewalPlan<'a> {
    /// Servers whose certificates have ended: they restart at the same time, and first.
    ended: Vec<(&'a HostSpec, CertificateSurvey)>,
    /// Servers that restart one after the other, the VIP's holder last.
    servers: Vec<(&'a HostSpec, CertificateSurvey)>,
    agents: Vec<(&'a HostSpec, CertificateSurvey)>,
    /// Hosts that are left as they are.
    others: Vec<HostRenewal>,
}

impl<'a> RenewalPlan<'a> {
    /// Plan for these hosts of a cluster.
    ///
    /// # Errors
    /// Refused when certificates have ended, and too few servers answer for the API to come back.
    pub fn new(hosts: Vec<SurveyedHost<'a>>) -> Result<Self> {
        let servers = hosts.iter().filter(|h| h.spec.role == Role::Server);
        let all = servers.clone().count();
        let answer = servers.filter(|h| h.survey.is_ok()).count();
        let mut plan = Self {
            ended: Vec::new(),
            servers: Vec::new(),
            agents: Vec::new(),
            others: Vec::new(),
        };
        for SurveyedHost { spec, survey } in hosts {
            let name = spec.host.as_str();
            match survey {
                Err(e) => plan.others.push(HostRenewal::failed(name, &e)),
                Ok(survey) if survey.state == CertificateState::Good => {
                    plan.others
                        .push(HostRenewal::from_survey(name, &survey, false));
                }
                Ok(survey) if survey.role == Role::Agent => plan.agents.push((spec, survey)),
                Ok(survey) if survey.state == CertificateState::Ended => {
                    plan.ended.push((spec, survey));
                }
                Ok(survey) => plan.servers.push((spec, survey)),
            }
        }
        if !plan.ended.is_empty() && answer * 2 <= all {
            let silent = plan.others.iter().filter(|host| host.error.is_some());
            let silent: Vec<String> = silent.map(HostRenewal::describe).collect();
            return Err(Error::refused(format!(
                "certificates have ended, and only {answer} of {all} servers answer: the API \
                 needs {}\n  {}",
                all / 2 + 1,
                silent.join("\n  ")
            ))
            .hint("nothing was changed: start the others, and run the same command again"));
        }
        plan.servers.sort_by_key(|(_, survey)| survey.holds_vip);
        Ok(plan)
    }

    /// True if no host needs new certificates.
    pub fn is_empty(&self) -> bool {
        self.ended.is_empty() && self.servers.is_empty() && self.agents.is_empty()
    }

    /// Text for the user: what is about to be done.
    pub fn describe(&self) -> String {
        let all = [&self.ended, &self.servers, &self.agents];
        let hosts = all.into_iter().flatten();
        let mut lines: Vec<String> = hosts.map(|(_, survey)| describe_survey(survey)).collect();
        let orders = [
            (
                &self.ended,
                "at the same time, since nobody new can reach them",
            ),
            (&self.servers, "one after the other"),
            (&self.agents, "at the end"),
        ];
        for (hosts, order) in orders {
            if !hosts.is_empty() {
                lines.push(format!(
                    "k3s is restarted on {}, {order}.",
                    node_names(hosts)
                ));
            }
        }
        lines.push("Pods run on.\n".into());
        lines.join("\n")
    }

    /// Restarts k3s where the plan says so. Answers the result of every host.
    pub async fn carry_out(self, remote: &RemoteHosts) -> Vec<HostRenewal> {
        let mut done = self.others;
        let first = done.len();
        // a server that does not work counts against the next one
        let all_work = |done: &[HostRenewal]| done[first..].iter().all(|host| host.error.is_none());
        done.extend(renew_at_once(remote, &self.ended, true).await);
        let mut servers = self.servers.iter();
        while all_work(&done)
            && let Some((spec, _)) = servers.next()
        {
            done.push(renew(remote, spec, false).await);
        }
        if all_work(&done) {
            done.extend(renew_at_once(remote, &self.agents, false).await);
        } else {
            let left = servers.chain(&self.agents);
            done.extend(
                left.map(|(spec, survey)| {
                    HostRenewal::from_survey(spec.host.as_str(), survey, false)
                }),
            );
        }
        done
    }
}

/// Names of the hosts' nodes, with commas.
fn node_names(hosts: &[(&HostSpec, CertificateSurvey)]) -> String {
    let names: Vec<&str> = hosts.iter().map(|(_, s)| s.node.as_str()).collect();
    names.join(", ")
}

async fn renew_at_once(
    remote: &RemoteHosts,
    hosts: &[(&HostSpec, CertificateSurvey)],
    together: bool,
) -> Vec<HostRenewal> {
    let hosts = hosts.iter();
    futures::future::join_all(hosts.map(|(spec, _)| renew(remote, spec, together))).await
}

async fn renew(remote: &RemoteHosts, spec: &HostSpec, together: bool) -> HostRenewal {
    let name = spec.host.as_str();
    anstream::eprintln!("{name}: restarting k3s");
    let job = NodeJob::Certificates(CertificateJob::Renew { together });
    let answer = remote.run_job(spec, job, &EventReporter::default()).await;
    match parse_answer::<CertificateSurvey>(answer) {
        Ok(survey) => HostRenewal::from_survey(name, &survey, true),
        Err(e) => HostRenewal::failed(name, &e),
    }
}

/// Text for the user: until when a host's certificates are good.
pub fn describe_survey(survey: &CertificateSurvey) -> String {
    let verb = match survey.state {
        CertificateState::Ended => "have ended",
        CertificateState::Due | CertificateState::Good => "end",
    };
    let day = survey.until.map(date).unwrap_or_default();
    format!("{}: certificates {verb} on {day}", survey.node)
}

fn date(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

#[cfg(test)]
mod tests {
    use cluster::file::ClusterSpec;

    use super::*;

    fn cluster() -> ClusterSpec {
        let hosts = [
            "h1, role: server",
            "h2, role: server",
            "h3, role: server",
            "h4, role: agent",
        ];
        let hosts = hosts.map(|host| format!("  - {{host: {host}}}\n")).concat();
        ClusterSpec::parse(&format!("vip: 10.0.0.10\nhosts:\n{hosts}"), |_| None).unwrap()
    }

    /// A plan for hosts in these states, the first with the VIP; None = it does not answer.
    fn plan(
        cluster: &ClusterSpec,
        states: [Option<CertificateState>; 4],
    ) -> Result<RenewalPlan<'_>> {
        let hosts = cluster.hosts.iter().zip(states).enumerate();
        let surveyed = hosts.map(|(index, (spec, state))| {
            let survey = state.ok_or_else(|| Error::failed("no route to host"));
            let survey = survey.map(|state| CertificateSurvey {
                node: spec.host.to_string(),
                role: spec.role,
                holds_vip: index == 0,
                state,
                until: Timestamp::from_second(1_800_000_000).ok(),
            });
            SurveyedHost { spec, survey }
        });
        RenewalPlan::new(surveyed.collect())
    }

    fn names<'a>(hosts: &'a [(&HostSpec, CertificateSurvey)]) -> Vec<&'a str> {
        hosts
            .iter()
            .map(|(_, survey)| survey.node.as_str())
            .collect()
    }

    #[test]
    fn servers_restart_one_by_one_as_long_as_their_certificates_are_good() {
        use CertificateState::{Due, Good};
        let cluster = cluster();
        let plan = plan(&cluster, [Some(Due), Some(Good), Some(Due), None]).unwrap();
        assert!(plan.ended.is_empty());
        assert_eq!(
            names(&plan.servers),
            ["h3", "h1"],
            "the VIP's holder is the last"
        );
        let others: Vec<String> = plan.others.iter().map(HostRenewal::describe).collect();
        assert_eq!(
            others,
            ["h2: good until 2027-01-15", "h4: no route to host"]
        );
    }

    #[test]
    fn servers_restart_together_whose_certificates_have_ended() {
        use CertificateState::{Due, Ended, Good};
        let cluster = cluster();
        let some = plan(&cluster, [Some(Ended), Some(Due), None, Some(Good)]).unwrap();
        assert_eq!(names(&some.ended), ["h1"]);
        assert_eq!(names(&some.servers), ["h2"]);
        let alone = plan(&cluster, [Some(Ended), None, None, Some(Ended)]);
        let error = alone.err().expect("one of three servers is too few");
        assert!(
            error
                .what
                .contains("only 1 of 3 servers answer: the API needs 2")
        );
    }

    #[test]
    fn nothing_is_done_where_all_are_good() {
        let cluster = cluster();
        let plan = plan(&cluster, [Some(CertificateState::Good); 4]).unwrap();
        assert!(plan.is_empty());
        assert_eq!(plan.others.len(), 4);
    }
}
