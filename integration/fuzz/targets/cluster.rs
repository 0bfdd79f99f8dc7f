//! Fuzzes the parsers for cluster.yaml, registries.yaml, manifests, tokens and command-line values.
#![no_main]

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use config::{
    ApiHost, AuthPass, BackupUrl, ClusterSpec, ContainerRuntime, DnsName, Endpoint, FirewallMode,
    HostKeyFingerprint, ImageArchive, InterfaceName, JoinCredentials, JoinToken, K3sArg, K3sMirror,
    K3sVersion, LabelKey, LabelValue, NodeName, PortSpec, PreflightCheck, RegistriesConfig,
    ReleaseReference, Role, SshDestination, SshHost, SshUser, Taint, TcpPort, Timeout, Vip,
};
use integration_fuzz::{round_trip, split_input};
use libfuzzer_sys::{Corpus, fuzz_target};

fuzz_target!(|data: &[u8]| -> Corpus {
    match split_input(data) {
        Some((b'a', text)) => cluster_file(text),
        Some((b'b', text)) => registries(text),
        Some((b'c', text)) => {
            join_credentials(text);
            join_credentials(&format!("smartup1.{}", BASE64_URL_SAFE_NO_PAD.encode(text)));
        }
        Some((b'd', text)) => secrets(text),
        Some((b'e', text)) => scalar_values(text),
        Some((b'f', text)) => {
            let _ = config::parse_manifest(text, false);
        }
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

fn cluster_file(text: &str) {
    let env = |name: &str| (name == "PORT").then(|| "6443".to_owned());
    match ClusterSpec::parse(text, env) {
        Ok(spec) => {
            assert!(spec.servers().count() > 0);
            spec.warnings();
            for host in &spec.hosts {
                let keys = host.k3s_config.iter().count();
                assert_eq!(host.k3s_config.to_yaml().lines().count(), keys);
            }
        }
        Err(problems) => check_problems(&problems, text),
    }
}

fn registries(text: &str) {
    match RegistriesConfig::parse(text) {
        Ok(registries) => assert_eq!(registries.expose(), text),
        Err(problems) => check_problems(&problems, text),
    }
}

/// Asserts that each problem refers to an existing line, and that the message contains no control
/// characters except newlines.
fn check_problems(problems: &config::file::FileProblems, text: &str) {
    assert!(!problems.0.is_empty());
    let lines = 1 + text.matches(['\n', '\r']).count();
    for problem in &problems.0 {
        assert!((1..=lines).contains(&problem.line), "{problem:?}");
    }
    let shown = problems.to_text("f");
    assert!(
        !shown.contains(|c: char| c.is_control() && c != '\n'),
        "{shown:?}"
    );
}

fn join_credentials(line: &str) {
    if let Ok(credentials) = JoinCredentials::parse(line) {
        let printed = credentials.expose().expect("serialization succeeds");
        let reparsed = JoinCredentials::parse(&printed).expect("the serialized form is valid");
        assert_eq!(reparsed.expose().as_ref(), Ok(&printed));
        assert_eq!(reparsed.role, credentials.role);
    }
}

fn secrets(text: &str) {
    if let Ok(token) = JoinToken::parse(text) {
        assert!(!token.password().is_empty());
        let pinned = token.to_agent_token("s3cret").expect("a plain secret");
        assert_eq!(pinned.ca_hash(), token.ca_hash());
        token.bootstrap_id();
    }
    if let Ok(pass) = AuthPass::parse(text) {
        assert!((1..=8).contains(&pass.expose().len()));
    }
}

fn scalar_values(text: &str) {
    round_trip::<Vip>(text);
    round_trip::<Endpoint>(text);
    round_trip::<ApiHost>(text);
    round_trip::<DnsName>(text);
    round_trip::<FirewallMode>(text);
    round_trip::<PortSpec>(text);
    round_trip::<TcpPort>(text);
    round_trip::<InterfaceName>(text);
    round_trip::<NodeName>(text);
    round_trip::<SshHost>(text);
    round_trip::<SshUser>(text);
    round_trip::<SshDestination>(text);
    round_trip::<HostKeyFingerprint>(text);
    round_trip::<K3sVersion>(text);
    round_trip::<ReleaseReference>(text);
    round_trip::<K3sMirror>(text);
    round_trip::<K3sArg>(text);
    round_trip::<LabelKey>(text);
    round_trip::<LabelValue>(text);
    round_trip::<Taint>(text);
    round_trip::<BackupUrl>(text);
    round_trip::<Timeout>(text);
    round_trip::<Role>(text);
    round_trip::<ContainerRuntime>(text);
    round_trip::<PreflightCheck>(text);
    let _ = text.parse::<ImageArchive>();
}
