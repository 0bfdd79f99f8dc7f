//! Fuzzes the kubeconfig merge, and the handling of the timestamps that hosts report in a drill.
#![no_main]

use std::sync::LazyLock;

use cluster::drill::outage::{
    ApiProbe, HolderChange, is_api_stable, measure_outage, split_brain_time,
};
use cluster::hosts::clock::ClockOffset;
use cluster::kubeconfig::{AdminAccess, EntryName, MergeChange, merge_kubeconfig};
use config::ApiHost;
use integration_fuzz::split_input;
use libfuzzer_sys::{Corpus, fuzz_target};

const URL: &str = "https://10.0.0.10:9443";
const K3S: &str = "apiVersion: v1
clusters: [{name: default, cluster: {certificate-authority-data: LS0tCA==, server: 'https://127.0.0.1:9443'}}]
contexts: [{name: default, context: {cluster: default, user: default}}]
current-context: default
kind: Config
users: [{name: default, user: {client-certificate-data: LS0tCERT, client-key-data: LS0tKEY=}}]
";

static OURS: LazyLock<AdminAccess> = LazyLock::new(|| {
    let name = EntryName::of_host(&ApiHost::Ip([10, 0, 0, 10].into()));
    let ours = AdminAccess::parse(K3S, URL.into(), name);
    ours.unwrap_or_else(|e| panic!("{}", e.chain()))
});

fuzz_target!(|data: &[u8]| -> Corpus {
    if let Some((b'd', times)) = data.split_first() {
        drill(times);
        return Corpus::Keep;
    }
    match split_input(data) {
        Some((b'a', text)) => merge(text, false),
        Some((b'b', text)) => merge(text, true),
        Some((b'c', text)) => {
            let name = EntryName::of_host(&ApiHost::Ip([10, 0, 0, 10].into()));
            if let Ok(access) = AdminAccess::parse(text, URL.into(), name) {
                let exposed = access.expose().unwrap_or_else(|e| panic!("{}", e.chain()));
                merge(&exposed, true);
            }
        }
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

/// Asserts that merging into the kubeconfig `text` is idempotent.
fn merge(text: &str, use_context: bool) {
    if let Ok(merged) = merge_kubeconfig(Some(text), &OURS, use_context) {
        let repeated = merge_kubeconfig(Some(&merged.text), &OURS, use_context)
            .unwrap_or_else(|e| panic!("{}", e.chain()));
        assert!(repeated.change == MergeChange::None && repeated.text == merged.text);
        assert_eq!(repeated.current, merged.current);
    }
}

/// Runs the outage calculations of a drill on arbitrary timestamps from a host.
fn drill(bytes: &[u8]) {
    const MINUTE: i64 = 60_000_000;
    let (numbers, _) = bytes.as_chunks::<8>();
    let mut times = numbers.iter().map(|bytes| i64::from_le_bytes(*bytes));
    let clock = ClockOffset::from_reading(0, times.next().unwrap_or_default(), 1000);
    let times: Vec<i64> = times.map(|remote| clock.to_local(remote)).collect();
    let probe = |pair: &[i64]| ApiProbe {
        sent_at: pair[0],
        responded_at: pair.get(1).copied().filter(|at| at % 2 == 0),
    };
    let probes: Vec<_> = times.chunks(2).map(probe).collect();
    assert!(measure_outage(&probes, 0, MINUTE).longest_ms >= 0);
    is_api_stable(&probes, MINUTE, 2_000_000, 500_000);
    let change = |(n, at): (usize, &i64)| HolderChange {
        host: n % 3,
        at: *at,
        holds: n.is_multiple_of(2),
    };
    let changes: Vec<_> = times.iter().enumerate().map(change).collect();
    assert!(split_brain_time(0, &changes, MINUTE) >= 0);
}
