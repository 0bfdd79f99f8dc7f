//! Plan for a restore of several hosts, decided from what each of them said. Pure.

use std::fmt;

use cluster::Role;
use engine::{Error, Result};
use jiff::Timestamp;
use k3s::Quorum;
use k3s::restore::RestoreStage;
use lifecycle::snapshot::{FoundSnapshot, RestoreState};

use crate::remote::UNREACHABLE_HINT;

/// A host of the file, and what it said.
#[derive(Debug)]
pub struct RestoreCandidate {
    /// Name of the host in the file.
    pub host: String,
    /// Role of the host in the file.
    pub role: Role,
    /// True for a server that runs etcd alone: no restore begins with it.
    pub witness: bool,
    /// State of the host, or why it could not be asked.
    pub seen: Result<RestoreState, String>,
}

/// Plan of a restore: what is done, and where. Hosts are numbers in the list that was given.
#[derive(Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// The server that is restored.
    pub first: usize,
    /// Servers whose k3s is stopped before that.
    pub stop: Vec<usize>,
    /// Servers that join again, in this order.
    pub rejoin: Vec<usize>,
    /// Agents, which start anew.
    pub agents: Vec<usize>,
    /// Hosts that smartup has not set up (any more).
    pub bare: Vec<usize>,
    /// Hosts that are left out.
    pub absent: Vec<usize>,
    /// An earlier run has restored the first server already.
    pub goes_on: bool,
    /// etcd's state as long as it has a quorum: the cluster is healthy, and no restore is needed.
    pub healthy: Option<Quorum>,
}

impl RestorePlan {
    /// Decides. `without`: servers that are gone, as the file calls them.
    ///
    /// # Errors
    /// Refused as long as a server may be out there with the old cluster; invalid when no server
    /// has the snapshot.
    pub fn of(all: &[RestoreCandidate], snapshot: &str, without: &[String]) -> Result<Self> {
        for name in without {
            match all.iter().find(|o| o.host == *name) {
                None => {
                    return Err(Error::invalid(format!(
                        "invalid value '{name}' for --without: host not found in cluster.yaml"
                    ))
                    .hint(
                        "specify the host exactly as its `host` key is written in cluster.yaml",
                    ));
                }
                Some(RestoreCandidate { seen: Ok(_), .. }) => {
                    return Err(Error::invalid(format!(
                        "invalid value '{name}' for --without: the host is reachable"
                    ))
                    .hint(
                        "remove this host from the `--without` flags. Only an unreachable host can \
                         be excluded from the restore",
                    ));
                }
                Some(_) => {}
            }
        }
        let silent = all
            .iter()
            .find(|o| o.role == Role::Server && o.seen.is_err() && !without.contains(&o.host));
        if let Some(RestoreCandidate {
            host,
            seen: Err(why),
            ..
        }) = silent
        {
            return Err(Error::refused(format!(
                "server {host} is unreachable and might still run the old cluster: {why}"
            ))
            .hint(format!(
                "make the server reachable. To restore without the server, pass `--without \
                 {host}`, and keep the server powered off until you reinstall it"
            )));
        }
        let first = first_server(all, snapshot)?;
        let others: Vec<usize> = hosts_with_role(all, Some(Role::Server))
            .filter(|n| *n != first)
            .collect();
        let goes_on = reported_state(all, first).is_some_and(|s| match (&s.marker, &s.found) {
            (Some(mark), Some(found)) => {
                mark.stage
                    == RestoreStage::Restored {
                        snapshot: found.snapshot.path.clone(),
                    }
            }
            _ => false,
        });
        Ok(Self {
            first,
            // those of an earlier run have the restored cluster's data already, or are stopped
            stop: others
                .iter()
                .copied()
                .filter(|n| {
                    !(goes_on && reported_state(all, *n).is_some_and(|s| s.marker.is_some()))
                })
                .collect(),
            rejoin: others,
            agents: hosts_with_role(all, Some(Role::Agent)).collect(),
            bare: hosts_with_role(all, None).collect(),
            absent: (0..all.len())
                .filter(|n| reported_state(all, *n).is_none())
                .collect(),
            goes_on,
            healthy: all
                .iter()
                .filter_map(|o| o.seen.as_ref().ok()?.quorum)
                .find(|q| q.is_there())
                .filter(|_| !goes_on),
        })
    }

    /// Lines for the user: what is done.
    pub fn in_words(&self, all: &[RestoreCandidate], found: &FoundSnapshot) -> Vec<String> {
        let name = |n: &usize| all.get(*n).map_or("?", |o| o.host.as_str());
        let snapshot = found.snapshot.path.display();
        let mut lines: Vec<String> = self
            .stop
            .iter()
            .map(|n| format!("{}: would stop k3s", name(n)))
            .collect();
        let first = name(&self.first);
        if self.goes_on {
            lines.push(format!(
                "{first}: would resume the interrupted restore (etcd is already restored from \
                 {snapshot})"
            ));
        } else {
            lines.push(format!(
                "{first}: would stop k3s, archive the old etcd data, restore {snapshot} as a \
                 single-member etcd cluster, start k3s"
            ));
        }
        lines.extend(self.rejoin.iter().map(|n| {
            format!(
                "{}: would archive the old etcd data, start k3s, join {first}",
                name(n)
            )
        }));
        lines.extend(
            self.agents
                .iter()
                .map(|n| format!("{}: would restart k3s", name(n))),
        );
        lines.extend(self.bare.iter().map(|n| {
            format!(
                "{}: delete the node, because the host is not set up (run `smartup apply` \
                 afterward to join the host)",
                name(n)
            )
        }));
        lines.extend(
            self.absent
                .iter()
                .map(|n| format!("{}: skip the unreachable host", name(n))),
        );
        lines
    }
}

/// State of the host at this place, if it has answered.
pub fn reported_state(all: &[RestoreCandidate], host: usize) -> Option<&RestoreState> {
    all.get(host)?.seen.as_ref().ok()
}

/// Places of the hosts that say they are set up in this role; None = not at all.
fn hosts_with_role(all: &[RestoreCandidate], role: Option<Role>) -> impl Iterator<Item = usize> {
    (0..all.len()).filter(move |n| reported_state(all, *n).is_some_and(|s| s.role == role))
}

/// Server that a snapshot from elsewhere is sent to.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoreTarget {
    /// Place of the server in the list that was given.
    pub server: usize,
    /// True if no host of the file is a server yet: a cluster is made.
    pub is_new: bool,
}

impl RestoreTarget {
    /// The first host that is a server already, or else the first that is to become one.
    ///
    /// # Errors
    /// When no server of the file answers.
    pub fn choose(all: &[RestoreCandidate]) -> Result<Self> {
        let old = answering_servers(all).find(|(_, seen)| seen.role == Some(Role::Server));
        let (server, _) = old
            .or_else(|| answering_servers(all).next())
            .ok_or_else(|| {
                Error::failed("cannot reach any server in cluster.yaml").hint(UNREACHABLE_HINT)
            })?;
        let is_new = old.is_none();
        Ok(Self { server, is_new })
    }
}

/// Servers of the file that have answered, by their places; no witnesses.
fn answering_servers(all: &[RestoreCandidate]) -> impl Iterator<Item = (usize, &RestoreState)> {
    let servers = all
        .iter()
        .enumerate()
        .filter(|(_, o)| o.role == Role::Server && !o.witness);
    servers.filter_map(|(n, o)| Some((n, o.seen.as_ref().ok()?)))
}

/// The server that an earlier run began with, or else the first one that has the snapshot.
fn first_server(all: &[RestoreCandidate], snapshot: &str) -> Result<usize> {
    let mut having = all
        .iter()
        .enumerate()
        .filter(|(_, o)| !o.witness)
        .filter_map(|(n, o)| Some((n, o, o.seen.as_ref().ok()?)))
        .filter_map(|(n, o, s)| Some((n, o, s, s.found.as_ref()?)));
    let chosen = having
        .clone()
        .find(|(_, _, s, f)| has_begun_with(s, f))
        .or_else(|| having.next());
    let Some((n, of, _, found)) = chosen else {
        return Err(
            Error::invalid(format!("snapshot {snapshot} not found on any server"))
                .hint("run `smartup snapshot list -f FILE` to list the snapshots"),
        );
    };
    found
        .check_usable()
        .map(|()| n)
        .map_err(|e| e.on_host(&of.host))
}

/// True if an earlier run has begun to restore this snapshot on the host.
fn has_begun_with(state: &RestoreState, found: &FoundSnapshot) -> bool {
    match state.marker.as_ref().map(|m| &m.stage) {
        Some(RestoreStage::Restoring { snapshot } | RestoreStage::Restored { snapshot }) => {
            *snapshot == found.snapshot.path
        }
        _ => false,
    }
}

/// Checks that the snapshot on the server `state` belongs to the running cluster. An interrupted
/// restore of the same snapshot has passed this check already.
///
/// # Errors
/// Refuses if the snapshot does not contain the private key of the cluster's CA.
pub fn check_origin(state: &RestoreState, found: &FoundSnapshot) -> Result<()> {
    if found.same_cluster || has_begun_with(state, found) {
        return Ok(());
    }
    Err(Error::refused(
        "the snapshot belongs to another cluster: the CA key of this cluster is not in the \
         snapshot",
    )
    .hint(
        "check that you selected the right snapshot. To overwrite this cluster with the data of \
         the other cluster, pass --allow-other-cluster",
    ))
}

/// Describes what a restore loses.
pub fn describe_loss(created: Timestamp, now: Timestamp) -> impl fmt::Display {
    let minutes = now.duration_since(created).as_mins();
    let ago = match minutes {
        0..=119 => cluster::pluralize(minutes, "minute"),
        120..=2879 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / 1440),
    };
    format!(
        "everything written to the cluster since {} ({ago} ago)",
        created.strftime("%Y-%m-%d %H:%M:%S UTC")
    )
}

#[cfg(test)]
mod tests {
    use k3s::EtcdSnapshot;
    use k3s::restore::RestoreMarker;
    use lifecycle::snapshot::FittingToken;

    use super::*;

    fn found() -> FoundSnapshot {
        let created = "2026-01-02T03:04:05Z".parse().unwrap();
        let snapshot = EtcdSnapshot {
            name: "s".into(),
            path: "/db/snapshots/s".into(),
            size: 1,
            created,
        };
        FoundSnapshot {
            snapshot,
            error: None,
            token: FittingToken::Stored,
            same_cluster: true,
            encrypted_secrets: true,
            encrypted_token: None,
            changed_settings: Vec::new(),
        }
    }

    fn seen(role: Option<Role>) -> RestoreState {
        RestoreState {
            node: "n".parse().unwrap(),
            role,
            running: true,
            quorum: None,
            healthy: vec![],
            marker: None,
            found: None,
            fixed_settings: Vec::new(),
        }
    }

    /// Three servers, of which the second has the snapshot, and an agent.
    fn all() -> Vec<RestoreCandidate> {
        let of = |host: &str, role| RestoreCandidate {
            host: host.into(),
            role,
            witness: false,
            seen: Ok(seen(Some(role))),
        };
        let mut all = vec![
            of("h1", Role::Server),
            of("h2", Role::Server),
            of("h3", Role::Server),
            of("h4", Role::Agent),
        ];
        said(&mut all[1]).found = Some(found());
        all
    }

    #[test]
    fn a_fixed_setting_matters_only_if_the_snapshot_changes_it() {
        let server = RestoreState {
            fixed_settings: vec![k3s::KeptSetting::Token],
            ..seen(Some(Role::Server))
        };
        let mut snapshot = found();
        snapshot.changed_settings.push(k3s::KeptSetting::AgentToken);
        snapshot.check_settings(&server).unwrap();
        snapshot.changed_settings.push(k3s::KeptSetting::Token);
        let error = snapshot.check_settings(&server).unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Refused);
    }

    fn said(of: &mut RestoreCandidate) -> &mut RestoreState {
        of.seen.as_mut().unwrap()
    }

    fn mark(stage: RestoreStage) -> RestoreMarker {
        RestoreMarker {
            started_at: 1,
            stage,
        }
    }

    #[test]
    fn the_server_that_has_the_snapshot_is_restored_and_the_others_join_it() {
        let all = all();
        let course = RestorePlan::of(&all, "s", &[]).unwrap();
        insta::assert_snapshot!(course.in_words(&all, &found()).join("\n"), @"
        h1: would stop k3s
        h3: would stop k3s
        h2: would stop k3s, archive the old etcd data, restore /db/snapshots/s as a single-member etcd cluster, start k3s
        h1: would archive the old etcd data, start k3s, join h2
        h3: would archive the old etcd data, start k3s, join h2
        h4: would restart k3s
        ");
        assert_eq!(course.healthy, None);
    }

    #[test]
    fn a_server_that_may_go_on_with_the_old_cluster_is_not_left_out_silently() {
        let mut all = all();
        all[2].seen = Err("no route".into());
        all[3].seen = Err("no route".into());
        let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
        assert_eq!(
            (e.kind, e.what.as_str()),
            (
                engine::ErrorKind::Refused,
                "server h3 is unreachable and might still run the old cluster: no route"
            )
        );
        assert_eq!(
            RestorePlan::of(&all, "s", &["h3".into()]).unwrap().absent,
            [2, 3]
        );
        for (without, why) in [
            (
                "h1",
                "invalid value 'h1' for --without: the host is reachable",
            ),
            (
                "h9",
                "invalid value 'h9' for --without: host not found in cluster.yaml",
            ),
        ] {
            assert_eq!(
                RestorePlan::of(&all, "s", &[without.into()])
                    .unwrap_err()
                    .what,
                why
            );
        }
    }

    #[test]
    fn what_is_no_snapshot_or_has_no_token_is_refused_before_anything_is_done() {
        let mut all = all();
        said(&mut all[1]).found = None;
        assert_eq!(
            RestorePlan::of(&all, "s", &[]).unwrap_err().what,
            "snapshot s not found on any server"
        );
        said(&mut all[1]).found = Some(FoundSnapshot {
            error: Some("it is damaged".into()),
            ..found()
        });
        let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
        assert_eq!(
            (e.kind, e.what.as_str()),
            (engine::ErrorKind::Invalid, "h2: it is damaged")
        );
        said(&mut all[1]).found = Some(FoundSnapshot {
            token: FittingToken::None,
            encrypted_token: Some("YQ".into()),
            ..found()
        });
        let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
        assert_eq!(e.kind, engine::ErrorKind::Refused);
        insta::assert_snapshot!(e.hint.unwrap(), @"pass --identity FILE to decrypt the server token that is stored with the snapshot, or pass the server token directly with --token-file FILE");
    }

    #[test]
    fn a_run_that_was_cut_off_goes_on_with_the_server_that_it_began_with() {
        let mut all = all();
        said(&mut all[0]).found = Some(found());
        said(&mut all[1]).marker = Some(mark(RestoreStage::Restoring {
            snapshot: "/db/snapshots/s".into(),
        }));
        said(&mut all[0]).marker = Some(mark(RestoreStage::Stopped));
        let course = RestorePlan::of(&all, "s", &[]).unwrap();
        assert_eq!(
            (course.first, course.goes_on, course.stop),
            (1, false, vec![0, 2])
        );

        // one has rejoined, one is stopped: neither is stopped again; one that was not there at all
        // is
        said(&mut all[1]).marker = Some(mark(RestoreStage::Restored {
            snapshot: "/db/snapshots/s".into(),
        }));
        said(&mut all[0]).marker = Some(mark(RestoreStage::Rejoined));
        said(&mut all[1]).quorum = Some(Quorum {
            voters: 2,
            healthy: 2,
        });
        let course = RestorePlan::of(&all, "s", &[]).unwrap();
        assert_eq!(
            (
                course.first,
                course.goes_on,
                course.stop,
                course.rejoin,
                course.healthy
            ),
            (1, true, vec![2], vec![0, 2], None)
        );

        // another snapshot is another restore
        said(&mut all[1]).marker = Some(mark(RestoreStage::Restored {
            snapshot: "/db/snapshots/other".into(),
        }));
        let course = RestorePlan::of(&all, "s", &[]).unwrap();
        assert_eq!((course.first, course.stop), (0, vec![1, 2]));
    }

    #[test]
    fn a_snapshot_of_another_cluster_is_refused_unless_its_restore_has_started() {
        let mut server = seen(Some(Role::Server));
        check_origin(&server, &found()).unwrap();
        let other = FoundSnapshot {
            same_cluster: false,
            ..found()
        };
        let error = check_origin(&server, &other).unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Refused);
        let snapshot = other.snapshot.path.clone();
        server.marker = Some(mark(RestoreStage::Restoring { snapshot }));
        check_origin(&server, &other).unwrap();
    }

    #[test]
    fn a_snapshot_from_elsewhere_goes_to_a_server_if_there_is_one() {
        let mut all = all();
        let target = |all: &[_]| RestoreTarget::choose(all).unwrap();
        assert!(!target(&all).is_new);
        for host in &mut all {
            host.seen = Ok(seen(None));
        }
        let (server, is_new) = (0, true);
        assert_eq!(target(&all), RestoreTarget { server, is_new });
        all[0].seen = Err("no route".into());
        assert_eq!(target(&all).server, 1);
        for host in &mut all {
            host.seen = Err("no route".into());
        }
        assert!(RestoreTarget::choose(&all).is_err());
    }

    #[test]
    fn new_hosts_and_a_healthy_cluster_are_named() {
        let mut all = all();
        all[0].seen = Ok(seen(None));
        said(&mut all[2]).quorum = Some(Quorum {
            voters: 3,
            healthy: 2,
        });
        let course = RestorePlan::of(&all, "s", &[]).unwrap();
        assert_eq!((&course.bare[..], &course.rejoin[..]), (&[0][..], &[2][..]));
        assert_eq!(
            course.healthy,
            Some(Quorum {
                voters: 3,
                healthy: 2
            })
        );
        let now = "2026-01-02T03:18:30Z".parse().unwrap();
        assert_eq!(
            describe_loss(found().snapshot.created, now).to_string(),
            "everything written to the cluster since 2026-01-02 03:04:05 UTC (14 minutes ago)"
        );
    }
}
