//! Kubeconfigs into which an access is merged, and times that hosts tell in a drill. Both are parts
//! of the program, which is no library.
#![no_main]

#[path = "../../cli/src/kubeconfig/admin.rs"]
mod admin;
#[path = "../../cli/src/clock.rs"]
mod clock;
#[path = "../../cli/src/kubeconfig/edit.rs"]
mod edit;
#[path = "../../cli/src/kubeconfig/merge.rs"]
mod merge;
#[path = "../../cli/src/drill/outage.rs"]
mod outage;
#[path = "../../cli/src/kubeconfig/yaml.rs"]
mod yaml;

use std::sync::LazyLock;

use admin::{AdminAccess, EntryName};
use clock::ClockOffset;
use cluster::ApiHost;
use fuzz::split_input;
use libfuzzer_sys::{Corpus, fuzz_target};
use merge::{MergeChange, merge_kubeconfig};
use outage::{HolderChange, TimedQuestion, is_calm, measure_outage, shared_time};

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
                merge(&access.expose(), true);
            }
        }
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

/// Merged once more, nothing changes.
fn merge(text: &str, use_context: bool) {
    if let Ok(merged) = merge_kubeconfig(Some(text), &OURS, use_context) {
        let again = merge_kubeconfig(Some(&merged.text), &OURS, use_context);
        let again = again.unwrap_or_else(|e| panic!("{}", e.chain()));
        assert!(again.change == MergeChange::None && again.text == merged.text);
        assert_eq!(again.current, merged.current);
    }
}

/// Sums of what a host says it saw: any numbers.
fn drill(bytes: &[u8]) {
    const MINUTE: i64 = 60_000_000;
    let (numbers, _) = bytes.as_chunks::<8>();
    let mut times = numbers.iter().map(|bytes| i64::from_le_bytes(*bytes));
    let clock = ClockOffset::from_reading(0, times.next().unwrap_or_default(), 1000);
    let times: Vec<i64> = times.map(|theirs| clock.to_local(theirs)).collect();
    let question = |pair: &[i64]| TimedQuestion {
        asked: pair[0],
        answered: pair.get(1).copied().filter(|at| at % 2 == 0),
    };
    let questions: Vec<_> = times.chunks(2).map(question).collect();
    assert!(measure_outage(&questions, 0, MINUTE).longest_ms >= 0);
    is_calm(&questions, MINUTE, 2_000_000, 500_000);
    let change = |(n, at): (usize, &i64)| HolderChange {
        host: n % 3,
        at: *at,
        holds: n % 2 == 0,
    };
    let changes: Vec<_> = times.iter().enumerate().map(change).collect();
    assert!(shared_time(0, &changes, MINUTE) >= 0);
}
