use std::cell::RefCell;

use kubernetes_fake_api::{FakeApi, status};
use proptest::prelude::*;
use serde_json::{Value, json};
use system::ErrorKind;

use super::*;

const PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/smartup";

fn holder(host: &str) -> LeaseHolder {
    LeaseHolder {
        host: host.into(),
        pid: 42,
        operation: "remove h3".into(),
    }
}

async fn take(api: &FakeApi, host: &str) -> Result<ClusterLease> {
    ClusterLease::acquire(&api.client(), &holder(host), |_| ()).await
}

fn current_holder(api: &FakeApi) -> Value {
    api.get(PATH)
        .map_or(Value::Null, |l| l["spec"]["holderIdentity"].clone())
}

#[tokio::test(start_paused = true)]
async fn refuses_a_second_operation_until_the_lease_is_released() {
    let api = FakeApi::default();
    let first = take(&api, "h1").await.unwrap();
    let started = Instant::now();
    let e = take(&api, "h2").await.unwrap_err();
    insta::assert_snapshot!(e.message, @"another operation is in progress on this cluster: remove h3 on h1 (pid 42)");
    assert_eq!(e.kind, ErrorKind::Refused);
    assert!(
        started.elapsed() <= RENEW_INTERVAL + RETRY_PERIOD,
        "{:?}",
        started.elapsed()
    );
    first.ensure_held().await.unwrap();
    first.release().await;
    assert!(api.paths().is_empty(), "the Lease is deleted");
    let started = Instant::now();
    take(&api, "h2").await.unwrap().ensure_held().await.unwrap();
    assert!(started.elapsed() < RETRY_PERIOD);
}

#[tokio::test(start_paused = true)]
async fn reports_an_operation_until_its_lease_is_released_or_expires() {
    let api = FakeApi::default();
    let mut watch = OperationWatch::default();
    let mut seen = async || watch.current_operation(&api.client()).await.unwrap();
    assert_eq!(seen().await, None);
    let lease = take(&api, "h1").await.unwrap();
    sleep(LEASE_DURATION * 2).await;
    assert!(seen().await.unwrap().contains("h1"));
    lease.release().await;
    assert_eq!(seen().await, None);

    let lease = take(&api, "h2").await.unwrap();
    lease.renewing.abort();
    assert!(seen().await.is_some());
    sleep(LEASE_DURATION).await;
    assert_eq!(seen().await, None);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_lease_releases_it() {
    let api = FakeApi::default();
    drop(take(&api, "h1").await.unwrap());
    while !api.paths().is_empty() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn takes_over_an_abandoned_lease_regardless_of_its_timestamps() {
    for renewed in ["1999-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"] {
        let api = FakeApi::default();
        let spec = json!({ "holderIdentity": "gone", "leaseDurationSeconds": 15, "renewTime": renewed, "acquireTime": renewed, "leaseTransitions": 4 });
        api.put(PATH, json!({ "spec": spec }));
        let (started, messages) = (Instant::now(), RefCell::new(Vec::new()));
        let lease = ClusterLease::acquire(&api.client(), &holder("h2"), |text| {
            messages.borrow_mut().push(text.to_owned());
        })
        .await
        .unwrap();
        assert!(
            (15..17).contains(&started.elapsed().as_secs()),
            "{:?}",
            started.elapsed()
        );
        assert_eq!(current_holder(&api), "remove h3 on h2 (pid 42)");
        assert_eq!(api.get(PATH).unwrap()["spec"]["leaseTransitions"], 5);
        assert_eq!(
            messages.borrow()[0],
            "checking whether another operation is still in progress: gone"
        );
        lease.ensure_held().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_frozen_holder_detects_the_loss_of_the_lease() {
    let api = FakeApi::default();
    let first = take(&api, "h1").await.unwrap();
    // Simulate a frozen process, which does not renew the Lease.
    first.renewing.abort();
    let second = take(&api, "h2").await.unwrap();
    let e = first.ensure_held().await.unwrap_err();
    insta::assert_snapshot!(e.message, @"lost the Lease kube-system/smartup: another operation acquired it: remove h3 on h2 (pid 42)");
    assert_eq!(e.kind, ErrorKind::Refused);
    first.release().await;
    second.ensure_held().await.unwrap();
    api.remove(PATH);
    let e = second.ensure_held().await.unwrap_err();
    assert_eq!(
        e.message,
        "lost the Lease kube-system/smartup: the Lease was deleted"
    );
}

#[tokio::test(start_paused = true)]
async fn only_one_concurrent_candidate_acquires_the_lease() {
    let api = FakeApi::default();
    let (a, b) = tokio::join!(take(&api, "h1"), take(&api, "h2"));
    assert_eq!([a.is_ok(), b.is_ok()].iter().filter(|ok| **ok).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn tolerates_a_lost_renewal_response_and_a_foreign_annotation() {
    let api = FakeApi::default();
    let lease = take(&api, "h1").await.unwrap();
    let mut lose = true;
    api.on(move |objects, request| {
        if request.method == "PUT" && std::mem::take(&mut lose) {
            objects.change(PATH, |l| l["spec"] = request.body["spec"].clone());
            return Some(status(504, "the response was lost"));
        }
        None
    });
    lease.ensure_held().await.unwrap();
    api.change(PATH, |l| l["metadata"]["annotations"] = json!({ "a": "b" }));
    lease.ensure_held().await.unwrap();
    api.change(PATH, |l| l["metadata"]["annotations"] = json!({ "a": "c" }));
    lease.release().await;
    assert!(api.paths().is_empty());
}

#[tokio::test(start_paused = true)]
async fn retries_an_unavailable_api_until_the_timeout() {
    let api = FakeApi::default();
    let lease = take(&api, "h1").await.unwrap();
    let available_at = Instant::now() + Duration::from_secs(10);
    api.on(move |_, _| (Instant::now() < available_at).then(|| status(503, "no leader")));
    lease.ensure_held().await.unwrap();
    api.fail("PUT", PATH, 503);
    let e = lease.ensure_held().await.unwrap_err();
    assert_eq!(
        e.message,
        "cannot renew the Lease kube-system/smartup: injected test failure"
    );
    assert_eq!(e.kind, ErrorKind::Failed);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_takes_over_when_the_leader_releases_or_dies() {
    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/n/leases/l";
    let api = FakeApi::default();
    let lead = |name: &'static str| {
        let client = api.client();
        async move { ClusterLease::acquire_leadership(&client, &client, "n", "l", name).await }
    };
    let first = lead("a").await;
    assert_eq!(api.get(LEASE).unwrap()["spec"]["holderIdentity"], "a");
    let (second, started) = (tokio::spawn(lead("b")), Instant::now());
    sleep(Duration::from_secs(100)).await;
    assert!(!second.is_finished(), "the first leader is alive");
    first.release().await;
    let second = second.await.unwrap();
    assert!(
        started.elapsed() <= Duration::from_secs(101),
        "a released Lease is acquired immediately: {:?}",
        started.elapsed()
    );
    let (third, started) = (tokio::spawn(lead("c")), Instant::now());
    second.renewing.abort();
    let third = third.await.unwrap();
    assert!(
        (10..=20).contains(&started.elapsed().as_secs()),
        "{:?}",
        started.elapsed()
    );
    // If the watch is forbidden, the candidate polls the Lease.
    api.on(|_, request| {
        request
            .query
            .contains("fieldSelector")
            .then(|| status(403, "forbidden"))
    });
    let (fourth, started) = (tokio::spawn(lead("d")), Instant::now());
    third.release().await;
    fourth.await.unwrap();
    assert!(
        started.elapsed() <= 2 * RENEW_INTERVAL,
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_waiting_candidate_watches_instead_of_polling() {
    let api = FakeApi::default();
    let client = api.client();
    let first = ClusterLease::acquire_leadership(&client, &client, "n", "l", "a").await;
    let second = tokio::spawn(async move {
        ClusterLease::acquire_leadership(&client, &client, "n", "l", "b").await
    });
    sleep(Duration::from_secs(10)).await;
    let gets = || {
        api.requests()
            .iter()
            .filter(|request| request.starts_with("GET ") && request.ends_with("/l"))
            .count()
    };
    let before = gets();
    sleep(Duration::from_secs(600)).await;
    assert_eq!(gets(), before, "the watch reports the Lease renewals");
    assert!(!second.is_finished());
    first.release().await;
    second.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn notifies_a_leader_that_cannot_renew_before_the_lease_expires() {
    let api = FakeApi::default();
    let client = api.client();
    let lease =
        ClusterLease::acquire_leadership(&client, &client, "kube-system", "smartup", "a").await;
    let started = Instant::now();
    sleep(Duration::from_secs(60)).await;
    api.fail("PUT", PATH, 503);
    lease.until_lost().await;
    let after = started.elapsed().as_secs() - 60;
    assert!(after < LEASE_DURATION.as_secs(), "{after} s");
    let client = FakeApi::default().client();
    let lease =
        ClusterLease::acquire_leadership(&client, &client, "kube-system", "smartup", "a").await;
    assert!(
        tokio::time::timeout(Duration::from_secs(60), lease.until_lost())
            .await
            .is_err(),
        "a leader that renews the Lease stays the leader"
    );
}

#[tokio::test(start_paused = true)]
async fn signals_the_loss_before_the_expiry_if_a_renewal_hangs() {
    let api = FakeApi::default();
    let lease = take(&api, "h1").await.unwrap();
    // A renewal waits for this lock, so the renewal never finishes.
    let _blocked = lease.held.object.lock().await;
    let before_expiry = Instant::now() + LEASE_DURATION - RETRY_PERIOD;
    timeout_at(before_expiry, lease.until_lost()).await.unwrap();
}

/// An action of one of three candidates for the Lease, or a delay in seconds.
#[derive(Debug, Clone, Copy)]
enum Action {
    Take(usize),
    Freeze(usize),
    Check(usize),
    End(usize),
    Wait(u64),
}

fn act() -> impl Strategy<Value = Action> {
    let index = 0_usize..3;
    prop_oneof![
        4 => index.clone().prop_map(Action::Take),
        2 => index.clone().prop_map(Action::Freeze),
        3 => index.clone().prop_map(Action::Check),
        1 => index.prop_map(Action::End),
        1 => (0_u64..40).prop_map(Action::Wait),
    ]
}

/// Runs the actions and compares the results with a model. In the model, the last candidate
/// that acquired the Lease is the holder, and only a frozen holder can lose the Lease.
async fn play(acts: Vec<Action>) {
    let api = FakeApi::default();
    let mut leases: [Option<ClusterLease>; 3] = [None, None, None];
    let mut owner: Option<(usize, bool)> = None;
    for act in acts {
        match act {
            Action::Take(index) if leases[index].is_none() => {
                let taken = take(&api, &format!("h{index}")).await;
                assert_eq!(
                    taken.is_ok(),
                    owner.is_none_or(|(_, frozen)| frozen),
                    "{index}: {:?}",
                    taken.err()
                );
                if let Ok(lease) = taken {
                    leases[index] = Some(lease);
                    owner = Some((index, false));
                }
            }
            Action::Freeze(index) => {
                if let Some(lease) = &leases[index] {
                    lease.renewing.abort();
                }
                owner = owner
                    .map(|(holder_index, frozen)| (holder_index, frozen || holder_index == index));
            }
            Action::Check(index) => {
                if let Some(lease) = &leases[index] {
                    assert_eq!(
                        lease.ensure_held().await.is_ok(),
                        owner.is_some_and(|(holder_index, _)| holder_index == index),
                        "{index}"
                    );
                }
            }
            Action::End(index) => {
                if let Some(lease) = leases[index].take() {
                    lease.release().await;
                    owner = owner.filter(|(holder_index, _)| *holder_index != index);
                }
            }
            Action::Wait(seconds) => sleep(Duration::from_secs(seconds)).await,
            Action::Take(_) => {}
        }
        assert_eq!(
            current_holder(&api).is_null(),
            owner.is_none(),
            "only the holder can release the Lease"
        );
    }
}

fn object(version: u64, held: bool) -> Lease {
    let spec = LeaseSpec {
        holder_identity: held.then(|| "x".into()),
        lease_duration_seconds: Some(15),
        lease_transitions: i32::try_from(version).ok(),
        ..LeaseSpec::default()
    };
    Lease {
        spec: Some(spec),
        ..Lease::default()
    }
}

#[test]
fn an_invalid_lease_duration_falls_back_to_the_default() {
    for seconds in [None, Some(0), Some(-3)] {
        assert_eq!(
            lease_duration(&LeaseSpec {
                lease_duration_seconds: seconds,
                ..LeaseSpec::default()
            }),
            LEASE_DURATION
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_lease_has_at_most_one_holder(acts in prop::collection::vec(act(), 1..25)) {
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(play(acts));
    }
}

proptest! {
    /// A Lease expires if and only if a full lease duration has passed since the last observed
    /// change.
    #[test]
    fn only_an_unchanged_lease_expires(observations in prop::collection::vec((1_u64..8, prop::bool::weighted(0.1)), 1..30)) {
        let (mut observer, start) = (LeaseWatch::default(), Instant::now());
        let (mut now, mut version, mut changed) = (0, 0, 0);
        prop_assert_eq!(observer.observe(Some(&object(0, true)), start), LeaseStatus::Unconfirmed("x".into()));
        for (seconds, renewed) in observations {
            now += seconds;
            version += u64::from(renewed);
            let actual = observer.observe(Some(&object(version, true)), start + Duration::from_secs(now));
            if renewed {
                changed = now;
            }
            let expected = match (renewed, now - changed) {
                (true, _) => LeaseStatus::Alive("x".into()),
                (_, 15..) => LeaseStatus::Expired,
                _ => LeaseStatus::Unconfirmed("x".into()),
            };
            prop_assert_eq!(actual, expected);
        }
        prop_assert_eq!(observer.observe(Some(&object(version, false)), start), LeaseStatus::Free);
        prop_assert_eq!(observer.observe(None, start), LeaseStatus::Free);
    }
}
