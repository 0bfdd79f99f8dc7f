//! Entry points for the fuzz targets. The functions exercise the parsers for input from k3s, etcd
//! and administrators.

use config::{K3sVersion, Role};
use kubernetes::{Member, MemberHealth, MemberState, etcd_proto as proto};
use prost::Message as _;
use system::OptionSyntax;

use crate::config_plan::role_flags;
use crate::etcd::client::InitialCluster;
use crate::etcd::shared_files;
use crate::install::{binary, unit};
use crate::removal::packet_filter;
use crate::service::crash_loop;
use crate::upgrade::skew::{
    RunningNode, may_change_agent, may_change_etcd, may_change_server, may_join,
};
use crate::{ClusterNetwork, EnvFile, K3sFlags, diagnose_log};

/// Checks that k3s flags survive formatting and parsing, and that merging is idempotent. Skips
/// input with NUL bytes, which an environment variable cannot contain.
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

/// Fuzzes `EnvFile` by setting a variable in an environment file and checking the result. The first
/// line of the input is the value, and the rest is the file.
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

/// Fuzzes the comparison of k3s versions and the version skew checks, because a node can report an
/// arbitrary version.
pub fn compare_versions(text: &str) {
    let versions: Vec<K3sVersion> = text
        .split_whitespace()
        .take(3)
        .filter_map(|v| v.parse().ok())
        .collect();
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
        let _ = may_join(OptionSyntax::Flag, role, own, other);
    }

    let _ = may_change_agent("h0", own, other, Some(other));
    let _ = may_change_etcd(own, &[]);
}

/// Fuzzes the parsers for the output and the files of k3s and related tools by passing `text` to
/// each parser.
pub fn read_output(text: &str) {
    let _ = InitialCluster::parse(text);
    shared_files::parse_secrets(&shared_files::SharedFiles::parse(text.as_bytes()));
    ClusterNetwork::from_config(text.as_bytes());
    let _ = crate::ClusterSettings::from_config(text.as_bytes());
    unit::exec_flags(text);
    role_flags::parse_usage_error(text);
    binary::checksum_of(text, "k3s");
    system::unescape_mount_field(text);
    packet_filter::removal_of_k3s(text);
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    diagnose_log(OptionSyntax::Flag, &lines);
    crash_loop::repeated_exit_message(&lines);
}

/// Fuzzes the handling of etcd responses. Decodes the input as a member list and as a member
/// status, and evaluates each member.
pub fn read_etcd_response(bytes: &[u8]) {
    let health = proto::Status::decode(bytes).map(MemberHealth::from);
    let Ok(list) = proto::MemberList::decode(bytes) else {
        return;
    };
    for member in list.members.into_iter().map(Member::from) {
        let result = health.clone().map_err(|e| kubernetes::EtcdError::Unusable {
            path: "answer".into(),
            reason: e.to_string(),
        });
        let state = MemberState::new(member, result);
        let _ = (state.kind(), state.health());
        let own = "v1.37.2+k3s1".parse().expect("a version");
        let _ = may_change_etcd(&own, &[state]);
    }
}
