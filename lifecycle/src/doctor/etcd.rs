//! etcd's members and their databases.

use k3s::{K3sFlags, MemberHealth, MemberState, Quorum};

use super::finding::DoctorFinding;

const MEMBERS: &str = "etcd-members";
const SPACE: &str = "etcd-space";
const DEFRAG: &str = "etcd-defrag";
const SECRETS: &str = "secrets-encryption";

/// etcd's default for `--quota-backend-bytes` (etcd, "System limits": 2 GB, which its source has as
/// 2 GiB). At the quota it takes no more writes.
const QUOTA: u64 = 2 * 1024 * MIB;
/// From here on there is little time left, in percent of the quota.
const FULL: u64 = 80;
/// A database below this is not worth a defragmentation, which stops the member for a moment.
const SMALL: u64 = 100 * MIB;
const MIB: u64 = 1024 * 1024;

/// The quota that these flags of k3s's give etcd, in bytes.
pub fn etcd_quota(flags: &K3sFlags) -> u64 {
    let given = flags
        .iter()
        .filter_map(|f| f.strip_prefix("--etcd-arg=quota-backend-bytes="))
        .filter_map(|n| n.parse().ok());
    // 0 is etcd's word for the default
    given.last().filter(|n| *n > 0).unwrap_or(QUOTA)
}

/// The checks `etcd-members`, `etcd-space` and `etcd-defrag`. `quota` in bytes.
pub fn check_etcd(members: &[MemberState], quota: u64) -> Vec<DoctorFinding> {
    let mut found = vec![check_members(members)];
    found.extend(check_space(members, quota));
    found.extend(check_fragmentation(members));
    found
}

/// The check `secrets-encryption`: whoever gets the disk or a snapshot of a server reads no Secret
/// there. `plain`: how many of `all` are in the clear in etcd.
pub fn check_secrets_encryption(plain: usize, all: usize) -> DoctorFinding {
    if plain == 0 {
        return DoctorFinding::ok(
            SECRETS,
            format!("none of {all} Secrets is in the clear in etcd"),
        );
    }
    DoctorFinding::warn(
        SECRETS,
        format!("{plain} of {all} Secrets are in the clear in etcd, and in its snapshots"),
        "write `secretsEncryption: true` into cluster.yaml, and run smartup apply",
    )
}

/// Checks that every member is a healthy voter. A member with an alarm still counts for the quorum.
fn check_members(members: &[MemberState]) -> DoctorFinding {
    let has_leader = |m: &MemberState| m.answer.as_ref().is_some_and(|h| h.leader.is_some());
    let quorum = Quorum {
        healthy: members
            .iter()
            .filter(|m| !m.learner && has_leader(m))
            .count(),
        ..Quorum::of(members)
    };
    let sum = quorum.to_string();
    let ill: Vec<String> = members
        .iter()
        .filter(|m| !has_leader(m))
        .map(|m| format!("{} is {}", member_name(m), m.health()))
        .collect();
    let learners: Vec<&str> = members
        .iter()
        .filter(|m| m.learner)
        .map(member_name)
        .collect();
    if !quorum.is_there() {
        let what = format!(
            "{sum}: there is no quorum, and nothing can be written; {}",
            ill.join("; ")
        );
        return DoctorFinding::fail(
            MEMBERS,
            what,
            "Start k3s-server on the servers that are down, and check that the servers can reach \
             each other on 2379-2380/tcp. Only if the servers are permanently lost, restore a \
             snapshot, which discards all later changes: run `smartup snapshot list -f FILE`, \
             then `smartup snapshot restore -f FILE NAME` with --without HOST for each lost server",
        );
    }
    if !ill.is_empty() {
        let what = format!("{sum}; {}", ill.join("; "));
        return DoctorFinding::fail(
            MEMBERS,
            what,
            "bring that server back (journalctl -u k3s-server there), or remove it for good \
             (smartup remove HOST) and add another, so that another loss can be borne",
        );
    }
    // The check `etcd-space` reports the NOSPACE alarm.
    let alarm = answering_members(members)
        .flat_map(|(_, health)| &health.errors)
        .find(|error| !error.contains("NOSPACE"));
    if let Some(alarm) = alarm {
        return DoctorFinding::fail(
            MEMBERS,
            format!("etcd has a quorum, but reports an error: {alarm}"),
            "Check `journalctl -u k3s-server` on the servers",
        );
    }
    if !learners.is_empty() {
        let what = format!("{} has no vote yet", learners.join(", "));
        return DoctorFinding::warn(
            MEMBERS,
            what,
            "it is still catching up; if that does not end, see journalctl -u k3s-server there",
        );
    }
    DoctorFinding::ok(MEMBERS, sum)
}

fn member_name(member: &MemberState) -> &str {
    if member.name.is_empty() {
        &member.address
    } else {
        &member.name
    }
}

fn answering_members(members: &[MemberState]) -> impl Iterator<Item = (&str, &MemberHealth)> {
    members
        .iter()
        .filter_map(|m| Some((member_name(m), m.answer.as_ref()?)))
}

/// No database comes near the quota.
fn check_space(members: &[MemberState], quota: u64) -> Vec<DoctorFinding> {
    if let Some(error) = k3s::no_space_error(members) {
        return vec![DoctorFinding::fail(
            SPACE,
            error.what,
            error.hint.unwrap_or_default(),
        )];
    }
    let full =
        answering_members(members).filter(|(_, h)| quota_percent(h, quota) >= u128::from(FULL));
    let found: Vec<DoctorFinding> = full
        .map(|(name, h)| {
            let what = format!(
                "{name}: {} MiB of {} MiB are used ({} %)",
                h.db_size / MIB,
                quota / MIB,
                quota_percent(h, quota)
            );
            let hint = format!(
                "At the quota, etcd rejects writes. Delete unused objects and defragment etcd, \
                 or raise the quota: run {} with {}",
                engine::setup_command(),
                engine::HostOption::K3sArg.with_value("--etcd-arg=quota-backend-bytes=BYTES")
            );
            DoctorFinding::warn(SPACE, what, hint)
        })
        .collect();
    or_ok(found, members, SPACE, |h| {
        format!(
            "the largest database has {} MiB of {} MiB",
            h.db_size / MIB,
            quota / MIB
        )
    })
}

/// Size of a member's database, in percent of the quota.
fn quota_percent(health: &MemberHealth, quota: u64) -> u128 {
    // in 128 bits nothing is too large to be multiplied
    u128::from(health.db_size) * 100 / u128::from(quota.max(1))
}

/// No database is mostly air.
fn check_fragmentation(members: &[MemberState]) -> Vec<DoctorFinding> {
    let airy = answering_members(members)
        .filter(|(_, h)| h.db_size > SMALL && h.db_size_in_use < h.db_size / 2);
    let found: Vec<DoctorFinding> = airy
        .map(|(name, h)| {
            let what = format!(
                "{name}: {} MiB of {} MiB are in use",
                h.db_size_in_use / MIB,
                h.db_size / MIB
            );
            DoctorFinding::warn(
                DEFRAG,
                what,
                "defragment one member after the other, the leader last: etcdctl defrag; k3s does \
                 it when it starts",
            )
        })
        .collect();
    or_ok(found, members, DEFRAG, |h| {
        format!("no member needs it; {} MiB at most", h.db_size / MIB)
    })
}

fn or_ok(
    found: Vec<DoctorFinding>,
    members: &[MemberState],
    check: &str,
    what: impl Fn(&MemberHealth) -> String,
) -> Vec<DoctorFinding> {
    if !found.is_empty() {
        return found;
    }
    match answering_members(members).max_by_key(|(_, h)| h.db_size) {
        Some((_, largest)) => vec![DoctorFinding::ok(check, what(largest))],
        None => vec![DoctorFinding::unknown(check, "no member answers", None)],
    }
}

#[cfg(test)]
mod tests {
    use k3s::MemberId;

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
            answer: Some(health),
            trouble: None,
        }
    }

    fn dead(n: u64) -> MemberState {
        MemberState {
            answer: None,
            trouble: Some("no answer".into()),
            ..member(n, 0, 0)
        }
    }

    #[test]
    fn one_secret_in_the_clear_is_worth_a_warning() {
        let found = check_secrets_encryption(1, 40);
        assert_eq!(found.verdict, DoctorVerdict::Warn);
        assert!(found.what.starts_with("1 of 40 Secrets"), "{}", found.what);
        assert_eq!(check_secrets_encryption(0, 40).verdict, DoctorVerdict::Ok);
    }

    fn verdicts(members: &[MemberState]) -> Vec<DoctorVerdict> {
        check_etcd(members, QUOTA)
            .iter()
            .map(|f| f.verdict)
            .collect()
    }

    #[test]
    fn a_whole_etcd() {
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
    fn a_loss_is_a_failure_with_the_sum() {
        let found = check_etcd(&[member(1, 1, 1), member(2, 1, 1), dead(3)], QUOTA);
        assert_eq!(found[0].verdict, DoctorVerdict::Fail);
        assert_eq!(
            found[0].what,
            "3 members, 2 healthy, 2 needed; h3 is NOT healthy: no answer"
        );
        assert!(
            check_etcd(&[member(1, 1, 1), dead(2), dead(3)], QUOTA)[0]
                .what
                .contains("there is no quorum")
        );
    }

    fn with_alarm(n: u64, alarm: &str) -> MemberState {
        let error = format!("memberID:1 alarm:{alarm} ");
        let mut member = member(n, 2048, 2048);
        member.answer.as_mut().unwrap().errors.push(error.clone());
        member.trouble = Some(error);
        member
    }

    #[test]
    fn an_alarm_is_not_reported_as_a_lost_quorum() {
        for (alarm, check, hint) in [
            ("NOSPACE", SPACE, "quota-backend-bytes"),
            ("CORRUPT", MEMBERS, "journalctl"),
        ] {
            let mut found = check_etcd(&[1, 2, 3].map(|n| with_alarm(n, alarm)), QUOTA);
            let text = format!("{found:?}");
            assert!(
                !text.contains("no quorum") && !text.contains("restore"),
                "{text}"
            );
            found.retain(|f| f.verdict == DoctorVerdict::Fail);
            assert_eq!(found.len(), 1, "{text}");
            assert_eq!(found[0].check, check);
            assert!(found[0].hint.as_ref().unwrap().contains(hint), "{text}");
        }
    }

    #[test]
    fn a_database_that_fills_up_or_is_mostly_air() {
        let found = check_etcd(
            &[member(1, 1639, 1600), member(2, 101, 50), member(3, 99, 1)],
            QUOTA,
        );
        let said: Vec<&str> = found
            .iter()
            .filter(|f| f.verdict == DoctorVerdict::Warn)
            .map(|f| f.what.as_str())
            .collect();
        assert_eq!(
            said,
            [
                "h1: 1639 MiB of 2048 MiB are used (80 %)",
                "h2: 50 MiB of 101 MiB are in use"
            ]
        );
    }

    #[test]
    fn the_quota_may_be_given() {
        assert_eq!(etcd_quota(&K3sFlags::parse("--docker")), QUOTA);
        assert_eq!(
            etcd_quota(&K3sFlags::parse("--etcd-arg=quota-backend-bytes=0")),
            QUOTA
        );
        assert_eq!(
            etcd_quota(&K3sFlags::parse(
                "--etcd-arg quota-backend-bytes=4294967296"
            )),
            4 * 1024 * MIB
        );
    }
}
