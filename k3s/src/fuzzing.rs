//! Readers of what k3s, etcd and administrators write, for the fuzz targets.

use cluster::Role;
use prost::Message as _;

use crate::etcd::{StartedBeside, proto};
use crate::skew::{RunningNode, may_change_agent, may_change_etcd, may_change_server, may_join};
use crate::{
    ClusterNetwork, ComparableVersion, EnvFile, K3sFlags, Member, MemberHealth, MemberState,
    diagnose_log,
};
use crate::{binary, crash_loop, packet_filter, remove, role_flags, shared_files, unit};

/// Reads flags as they are printed, and merges them with others. An environment has no zero bytes.
pub fn read_flags(text: &str) {
    if text.contains('\0') {
        return;
    }
    let flags = K3sFlags::parse(text);
    assert_eq!(K3sFlags::parse(&flags.to_string()), flags, "{flags}");
    let mut merged: K3sFlags = ["--disable=a", "--debug"].into_iter().collect();
    merged.merge(&flags);
    let once = merged.clone();
    merged.merge(&flags);
    assert_eq!(merged, once, "merged twice");
    merged.find_conflicts(&flags);
    merged.etcd_timing();
    merged.remove_all(&flags);
    assert!(flags.iter().all(|flag| merged.iter().all(|f| f != flag)));
}

/// Sets a variable in an environment file: the input's first line is its value, the rest the file.
pub fn read_env_file(text: &str) {
    let (value, text) = text.split_once('\n').unwrap_or_default();
    if text.contains('\0') {
        return;
    }
    let mut file = EnvFile::parse(text);
    file.set("K3S_TOKEN", value);
    assert_eq!(file.get("K3S_TOKEN").as_deref(), Some(value));
    let mut again = EnvFile::parse(&file.text());
    again.set("K3S_TOKEN", value);
    assert_eq!(again.text(), file.text(), "set twice");
    let flags = file.flags();
    again.set_flags(&flags);
    assert_eq!(again.flags(), flags);
    text.lines().for_each(|line| drop(EnvFile::mask(line)));
    again.unset("K3S_TOKEN");
    assert_eq!(again.get("K3S_TOKEN"), None);
}

/// Compares versions, and asks whether one may follow the other: what a node says that it runs may
/// be anything.
pub fn compare_versions(text: &str) {
    let versions = text.split_whitespace().take(3);
    let versions: Vec<ComparableVersion> = versions.filter_map(|v| v.parse().ok()).collect();
    let [own, other, ..] = versions.as_slice() else {
        return;
    };
    assert_eq!(own.cmp(other), other.cmp(own).reverse());
    for role in [Role::Server, Role::Agent] {
        let nodes = versions.iter().enumerate().map(|(n, version)| RunningNode {
            name: format!("h{n}"),
            role,
            version: version.clone(),
        });
        let _ = may_change_server("h0", other, &nodes.collect::<Vec<_>>());
        let _ = may_join(role, own, other);
    }
    let _ = may_change_agent("h0", own, other, Some(other));
    let _ = may_change_etcd(own, &[]);
}

/// Reads what k3s and the tools beside it print and keep.
pub fn read_output(text: &str) {
    let _ = StartedBeside::parse(text);
    shared_files::parse_secrets(&shared_files::SharedFiles::parse(text.as_bytes()));
    ClusterNetwork::from_config(text.as_bytes());
    unit::exec_flags(text);
    role_flags::flag_complaint(text);
    binary::checksum_of(text, "k3s");
    remove::unescape_mount(text);
    packet_filter::removal_of_k3s(text);
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    diagnose_log(&lines);
    crash_loop::last_words(&lines);
}

/// Reads answers of etcd: a list of members, or the health of one.
pub fn read_etcd_answer(bytes: &[u8]) {
    let health = proto::Status::decode(bytes).map(MemberHealth::from);
    let Ok(list) = proto::MemberList::decode(bytes) else {
        return;
    };
    for member in list.members.into_iter().map(Member::from) {
        let answer = health.clone().map_err(|e| crate::EtcdError::Unusable {
            path: "answer".into(),
            why: e.to_string(),
        });
        let state = MemberState::new(member, answer);
        let _ = (state.kind(), state.health());
        let own = "v1.37.2+k3s1".parse().expect("a version");
        let _ = may_change_etcd(&own, &[state]);
    }
}
