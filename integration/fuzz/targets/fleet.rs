//! Fuzzes the parsers for the output of `ssh -G`, for known_hosts, and for the messages of
//! `smartup node`.
#![no_main]

use std::fmt::Debug;

use config::Role;
use integration_fuzz::split_input;
use libfuzzer_sys::{Corpus, fuzz_target};
use remote::orchestrator::{HostOrder, ListedHost, Orchestrator};
use remote::protocol::{FromNode, ToNode, WireSecret};
use remote::ssh::fuzzing::{read_config, read_known_hosts};
use serde::{Serialize, de::DeserializeOwned};
use system::Error;

fuzz_target!(|data: &[u8]| -> Corpus {
    if let Some((b'f', script)) = data.split_first() {
        simulate_run(script);
        return Corpus::Keep;
    }
    match split_input(data) {
        Some((b'a', text)) => read_config(text),
        Some((b'b', text)) => read_known_hosts(text),
        Some((b'd', line)) => message::<ToNode>(line),
        Some((b'e', line)) => message::<FromNode>(line),
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

/// Asserts that a valid protocol message survives a JSON round trip.
fn message<T: Serialize + DeserializeOwned + Debug>(line: &str) {
    if let Ok(message) = serde_json::from_str::<T>(line) {
        let serialized = serde_json::to_string(&message).expect("serialization succeeds");
        let reparsed: T = serde_json::from_str(&serialized).expect("the serialized form is valid");
        assert_eq!(serde_json::to_string(&reparsed).ok(), Some(serialized));
    }
}

/// Sample messages that hosts send to the orchestrator.
const HOST_MESSAGES: [&str; 15] = [
    r#"{"type":"state","name":"h1","member":null,"address":"10.0.0.11","holds_vip":false}"#,
    r#"{"type":"state","name":"h2","member":null,"address":null,"holds_vip":true}"#,
    r#"{"type":"state","name":"h3","member":{"role":"server","first":true,"ca":"x","vrrp":null,"etcd":null,"lacks_vip_san":false},"address":null,"holds_vip":true}"#,
    r#"{"type":"state","name":"h4","member":{"role":"agent","first":false,"ca":"y","vrrp":null,"etcd":null,"lacks_vip_san":false},"address":null,"holds_vip":false}"#,
    r#"{"type":"measured","election_ms":1000,"heartbeat_ms":4294967295}"#,
    r#"{"type":"surveyed","changed":1,"unchanged":0,"needs_join_token":true,"nodes":[]}"#,
    r#"{"type":"surveyed","changed":0,"unchanged":18446744073709551615,"needs_join_token":false,"impact":"restart","nodes":[{"name":"h9","role":"server","address":"h1","has_attributes":true}]}"#,
    r#"{"type":"surveyed","changed":1,"unchanged":0,"needs_join_token":false,"impact":"restart","nodes":null}"#,
    r#"{"type":"voted"}"#,
    r#"{"type":"api_ready"}"#,
    r#"{"type":"joined","server":"server's","agent":"agent's"}"#,
    r#"{"type":"no_join_tokens","kind":"refused","message":"no","hint":null}"#,
    r#"{"type":"done","result":null}"#,
    r#"{"type":"failed","kind":"failed","message":"no","hint":null}"#,
    r#"{"type":"failed","kind":"invalid","message":"no","hint":"none"}"#,
];

/// Simulates an orchestrator run on three servers and two agents, in which any host can send any
/// message at any time. Asserts that each join token is sent only to hosts with the matching role,
/// and that the run finishes.
fn simulate_run(script: &[u8]) {
    const HOSTS: usize = 5;
    let role = |n| if n < 3 { Role::Server } else { Role::Agent };
    let host = |n| ListedHost {
        name: format!("h{}", n + 1),
        role: role(n),
        witness: false,
        selected: true,
    };
    let Some((mode, script)) = script.split_first() else {
        return;
    };
    let mut run = Orchestrator::new((0..HOSTS).map(host).collect(), 2, mode & 1 == 1)
        .with_token(Some(WireSecret("s3cret".into())));
    let check = |orders: Vec<HostOrder>| {
        for HostOrder { host, message } in orders {
            match message {
                ToNode::Begin(begin) => {
                    assert!(begin.token.is_none() || role(host) == Role::Server);
                }
                ToNode::Join { token } => {
                    assert_eq!(token.0 == "server's", role(host) == Role::Server);
                }
                _ => {}
            }
        }
    };
    for step in script {
        let (host, step) = (usize::from(*step) % HOSTS, usize::from(*step) / HOSTS);
        check(match HOST_MESSAGES.get(step) {
            Some(line) => run.handle_message(host, &serde_json::from_str(line).expect("a message")),
            None if step.is_multiple_of(4) => run.request_stop(),
            None if step % 4 == 1 => run.handle_loss(host, Error::failed("connection lost")),
            None => run.start_changes(),
        });
        run.unlisted_nodes();
    }
    for host in 0..HOSTS {
        check(run.handle_loss(host, Error::failed("connection lost")));
    }
    assert!(run.is_finished(), "{run:?}");
}
