//! Checks of the etcd members and their databases.

use k3s::{K3sFlags, K3sHost};
use kubernetes::{MemberHealth, MemberState, Quorum};

use super::finding::DoctorFinding;

const MEMBERS: &str = "etcd-members";
const SPACE: &str = "etcd-space";
const DEFRAG: &str = "etcd-defrag";
const SECRETS: &str = "secrets-encryption";

/// The default of etcd's `--quota-backend-bytes`. The etcd documentation ("System limits") states 2
/// GB, and the source code has 2 GiB. etcd rejects writes when the quota is reached.
const DEFAULT_QUOTA: u64 = 2 * 1024 * MIB;
/// The size of an etcd database, in percent of the quota, at which the doctor check `etcd-space`
/// warns.
const WARNING_PERCENT: u64 = 80;
/// The unused space in bytes below which the check never recommends a defragmentation. A restart of
/// k3s frees no smaller amount (`BootstrapDefragThresholdMegabytes` in k3s's `pkg/etcd/etcd.go`).
const MIN_DEFRAG_SIZE: u64 = 100 * MIB;
const MIB: u64 = 1024 * 1024;

/// Returns the etcd quota in bytes that the given k3s flags configure, or the default of 2 GiB.
pub fn etcd_quota(flags: &K3sFlags) -> u64 {
    let given = flags
        .iter()
        .filter_map(|f| f.strip_prefix("--etcd-arg=quota-backend-bytes="))
        .filter_map(|n| n.parse().ok());
    // etcd treats 0 as the default quota.
    given.last().filter(|n| *n > 0).unwrap_or(DEFAULT_QUOTA)
}

/// Returns the findings `etcd-members`, `etcd-space` and `etcd-defrag`. `quota` is in bytes.
pub fn check_etcd(k3s: &K3sHost, members: &[MemberState], quota: u64) -> Vec<DoctorFinding> {
    let mut found = vec![check_members(members)];
    found.extend(check_space(k3s, members, quota));
    found.extend(check_fragmentation(members));
    found
}

/// Returns the finding that replaces the etcd checks on a server that uses SQLite.
pub fn sqlite_warning() -> DoctorFinding {
    DoctorFinding::warn(
        MEMBERS,
        "skipped the etcd checks because the server uses SQLite, which supports neither snapshots \
         nor additional servers",
        "run `smartup apply` to migrate the datastore to etcd. The migration cannot be undone",
    )
}

/// Returns the finding `secrets-encryption`. `plain` is the number of unencrypted Secrets in etcd,
/// and `all` is the total number. Unencrypted Secrets can be read from the disk or a snapshot of a
/// server.
pub fn check_secrets_encryption(plain: usize, all: usize) -> DoctorFinding {
    if plain == 0 {
        return DoctorFinding::ok(
            SECRETS,
            format!("all Secrets in etcd are encrypted ({all} checked)"),
        );
    }
    DoctorFinding::warn(
        SECRETS,
        format!("{plain} of {all} Secrets are stored unencrypted in etcd and in its snapshots"),
        format!(
            "to encrypt the Secrets, follow {}",
            k3s::ENCRYPTION_PROCEDURE
        ),
    )
}

/// Returns the doctor finding `etcd-members`, which passes if every etcd member is a healthy voter.
/// A member with an alarm still counts for the quorum.
fn check_members(members: &[MemberState]) -> DoctorFinding {
    let has_leader = |m: &MemberState| m.status.as_ref().is_some_and(|h| h.leader.is_some());
    let quorum = Quorum {
        healthy: members
            .iter()
            .filter(|m| !m.learner && has_leader(m))
            .count(),
        ..Quorum::of(members)
    };
    let summary = quorum.to_string();

    let unhealthy: Vec<String> = members
        .iter()
        .filter(|m| !has_leader(m))
        .map(|m| format!("member {} is {}", member_name(m), m.health()))
        .collect();
    let learners: Vec<&str> = members
        .iter()
        .filter(|m| m.learner)
        .map(member_name)
        .collect();

    if !quorum.is_met() {
        let message = format!(
            "etcd has lost quorum and cannot accept writes ({summary}): {}",
            unhealthy.join("; ")
        );
        return DoctorFinding::fail(
            MEMBERS,
            message,
            "start k3s on the servers that are down, and check that the servers can reach \
             each other on 2379-2380/tcp. If the servers are permanently lost, restore a \
             snapshot, which discards all later changes: (1) choose a snapshot from `smartup \
             snapshot list -f cluster.yaml`, (2) run `smartup snapshot restore -f cluster.yaml \
             NAME` with `--without HOST` for each lost server",
        );
    }
    if !unhealthy.is_empty() {
        let message = format!("etcd is degraded ({summary}): {}", unhealthy.join("; "));
        return DoctorFinding::fail(
            MEMBERS,
            message,
            "check `journalctl -u 'k3s*'` on the affected server. If the server cannot be \
             repaired, replace it to restore fault tolerance: (1) run `smartup remove -f FILE \
             HOST` (or `smartup remove --local HOST` on a healthy server), (2) add a new server",
        );
    }

    // The check `etcd-space` reports the NOSPACE alarm.
    let alarm = reachable_members(members)
        .flat_map(|(_, health)| &health.errors)
        .find(|error| !error.contains("NOSPACE"));
    if let Some(alarm) = alarm {
        return DoctorFinding::fail(
            MEMBERS,
            format!("etcd has quorum, but reports an error: {alarm}"),
            "check `journalctl -u 'k3s*'` on the servers",
        );
    }
    if !learners.is_empty() {
        let message = format!(
            "etcd has non-voting members (learners): {}",
            learners.join(", ")
        );
        return DoctorFinding::warn(
            MEMBERS,
            message,
            "wait for the learner (non-voting etcd member) to catch up with the leader. If the \
             learner is not promoted, check `journalctl -u 'k3s*'` on its server",
        );
    }

    DoctorFinding::ok(MEMBERS, summary)
}

fn member_name(member: &MemberState) -> &str {
    if member.name.is_empty() {
        &member.address
    } else {
        &member.name
    }
}

fn reachable_members(members: &[MemberState]) -> impl Iterator<Item = (&str, &MemberHealth)> {
    members
        .iter()
        .filter_map(|m| Some((member_name(m), m.status.as_ref()?)))
}

/// Checks that no etcd database is close to the quota.
fn check_space(k3s: &K3sHost, members: &[MemberState], quota: u64) -> Vec<DoctorFinding> {
    if let Some(error) = k3s::no_space_error(k3s, members) {
        return vec![DoctorFinding::fail(
            SPACE,
            error.message,
            error.hint.unwrap_or_default(),
        )];
    }

    let full = reachable_members(members)
        .filter(|(_, h)| quota_percent(h, quota) >= u128::from(WARNING_PERCENT));
    let found: Vec<DoctorFinding> = full
        .map(|(name, h)| {
            let message = format!(
                "the database of member {name} uses {} MiB of the {} MiB quota ({}%)",
                h.db_size / MIB,
                quota / MIB,
                quota_percent(h, quota)
            );
            let hint = format!(
                "etcd rejects writes when the quota is reached. To free space, delete unused \
                 objects and defragment etcd. To raise the quota, run {} with {}",
                k3s.syntax.setup_command(),
                system::HostOption::K3sArg
                    .with_value(k3s.syntax, "--etcd-arg=quota-backend-bytes=BYTES")
            );
            DoctorFinding::warn(SPACE, message, hint)
        })
        .collect();

    or_ok(found, members, SPACE, |h| {
        format!(
            "the largest database uses {} MiB of the {} MiB quota",
            h.db_size / MIB,
            quota / MIB
        )
    })
}

fn quota_percent(health: &MemberHealth, quota: u64) -> u128 {
    // The multiplication cannot overflow in 128 bits.
    u128::from(health.db_size) * 100 / u128::from(quota.max(1))
}

/// Warns about each large etcd database in which less than half of the space is in use.
fn check_fragmentation(members: &[MemberState]) -> Vec<DoctorFinding> {
    let fragmented = reachable_members(members).filter(|(_, h)| {
        h.db_size.saturating_sub(h.db_size_in_use) > MIN_DEFRAG_SIZE
            && h.db_size_in_use < h.db_size / 2
    });
    let found: Vec<DoctorFinding> = fragmented
        .map(|(name, h)| {
            let message = format!(
                "the database of member {name} is fragmented: {} MiB of {} MiB in use",
                h.db_size_in_use / MIB,
                h.db_size / MIB
            );
            DoctorFinding::warn(
                DEFRAG,
                message,
                "run `etcdctl defrag` on one member at a time, and on the leader last. \
                 Alternatively, restart k3s on one server at a time while all servers are \
                 healthy. k3s defragments its etcd member at each start",
            )
        })
        .collect();

    or_ok(found, members, DEFRAG, |h| {
        format!(
            "no etcd member needs defragmentation (largest database: {} MiB)",
            h.db_size / MIB
        )
    })
}

fn or_ok(
    found: Vec<DoctorFinding>,
    members: &[MemberState],
    check: &str,
    message: impl Fn(&MemberHealth) -> String,
) -> Vec<DoctorFinding> {
    if !found.is_empty() {
        return found;
    }
    match reachable_members(members).max_by_key(|(_, h)| h.db_size) {
        Some((_, largest)) => vec![DoctorFinding::ok(check, message(largest))],
        None => vec![DoctorFinding::unknown(
            check,
            "no etcd member is reachable",
            None,
        )],
    }
}

#[cfg(test)]
mod tests {
    use kubernetes::MemberId;

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn member(n: u64, size_mib: u64, in_use_mib: u64) -> MemberState {
        let health = MemberHealth {
            id: MemberId(n),
            version: "3.4.13".into(),
            db_size: size_mib * MIB,
            db_size_in_use: in_use_mib * MIB,
            leader: Some(MemberId(1)),
            raft_index: 1,
            learner: false,
            errors: Vec::new(),
        };
        MemberState {
            id: MemberId(n),
            name: format!("h{n}"),
            address: format!("10.0.0.{n}"),
            learner: false,
            leader: n == 1,
            status: Some(health),
            error: None,
        }
    }

    fn dead(n: u64) -> MemberState {
        MemberState {
            status: None,
            error: Some("no response".into()),
            ..member(n, 0, 0)
        }
    }

    #[test]
    fn warns_about_a_single_unencrypted_secret() {
        let found = check_secrets_encryption(1, 40);
        assert_eq!(found.verdict, DoctorVerdict::Warn);
        assert!(
            found.message.starts_with("1 of 40 Secrets"),
            "{}",
            found.message
        );
        assert_eq!(check_secrets_encryption(0, 40).verdict, DoctorVerdict::Ok);
    }

    fn verdicts(members: &[MemberState]) -> Vec<DoctorVerdict> {
        check_etcd(&K3sHost::at("/"), members, DEFAULT_QUOTA)
            .iter()
            .map(|f| f.verdict)
            .collect()
    }

    #[test]
    fn healthy_members_pass_and_a_learner_warns() {
        use DoctorVerdict::{Ok, Unknown, Warn};
        assert_eq!(
            verdicts(&[member(1, 20, 9), member(2, 20, 9), member(3, 20, 9)]),
            [Ok, Ok, Ok]
        );
        let learner = MemberState {
            learner: true,
            ..member(3, 20, 9)
        };
        assert_eq!(verdicts(&[member(1, 20, 9), learner]), [Warn, Ok, Ok]);
        assert_eq!(verdicts(&[dead(1)])[1..], [Unknown, Unknown]);
    }

    #[test]
    fn a_lost_member_fails_with_the_member_counts() {
        let found = check_etcd(
            &K3sHost::at("/"),
            &[member(1, 1, 1), member(2, 1, 1), dead(3)],
            DEFAULT_QUOTA,
        );
        assert_eq!(found[0].verdict, DoctorVerdict::Fail);
        insta::assert_snapshot!(found[0].message, @"etcd is degraded (3 members, 2 healthy, 2 required): member h3 is unhealthy: no response");
        assert!(
            check_etcd(
                &K3sHost::at("/"),
                &[member(1, 1, 1), dead(2), dead(3)],
                DEFAULT_QUOTA
            )[0]
            .message
            .contains("lost quorum")
        );
    }

    fn with_alarm(n: u64, alarm: &str) -> MemberState {
        let error = format!("memberID:1 alarm:{alarm} ");
        let mut member = member(n, 2048, 2048);
        member.status.as_mut().unwrap().errors.push(error.clone());
        member.error = Some(error);
        member
    }

    #[test]
    fn an_alarm_is_not_reported_as_a_lost_quorum() {
        for (alarm, check, hint) in [
            ("NOSPACE", SPACE, "quota-backend-bytes"),
            ("CORRUPT", MEMBERS, "journalctl"),
        ] {
            let mut found = check_etcd(
                &K3sHost::at("/"),
                &[1, 2, 3].map(|n| with_alarm(n, alarm)),
                DEFAULT_QUOTA,
            );
            let text = format!("{found:?}");
            assert!(
                !text.contains("lost quorum") && !text.contains("restore"),
                "{text}"
            );
            found.retain(|f| f.verdict == DoctorVerdict::Fail);
            assert_eq!(found.len(), 1, "{text}");
            assert_eq!(found[0].check, check);
            assert!(found[0].hint.as_ref().unwrap().contains(hint), "{text}");
        }
    }

    #[test]
    fn warns_about_full_and_fragmented_databases() {
        let found = check_etcd(
            &K3sHost::at("/"),
            &[
                member(1, 1639, 1600),
                member(2, 151, 50),
                member(3, 149, 50),
            ],
            DEFAULT_QUOTA,
        );
        let warnings: Vec<&str> = found
            .iter()
            .filter(|f| f.verdict == DoctorVerdict::Warn)
            .map(|f| f.message.as_str())
            .collect();
        insta::assert_snapshot!(warnings.join("\n"), @"
        the database of member h1 uses 1639 MiB of the 2048 MiB quota (80%)
        the database of member h2 is fragmented: 50 MiB of 151 MiB in use
        ");
    }

    #[test]
    fn reads_the_quota_from_the_k3s_flags() {
        assert_eq!(etcd_quota(&K3sFlags::parse("--docker")), DEFAULT_QUOTA);
        assert_eq!(
            etcd_quota(&K3sFlags::parse("--etcd-arg=quota-backend-bytes=0")),
            DEFAULT_QUOTA
        );
        assert_eq!(
            etcd_quota(&K3sFlags::parse(
                "--etcd-arg quota-backend-bytes=4294967296"
            )),
            4 * 1024 * MIB
        );
    }
}
