use std::fs;

use kubernetes_fake_api::FakeApi;
use serde_json::json;
use system::ErrorKind;

use super::*;
use crate::snapshot::store::fake_s3::FakeS3;

const LINEAGE_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/smartup-backup-lineage";

fn stored(hours: i64) -> StoredSnapshot {
    StoredSnapshot {
        name: StoredName {
            cluster: "3f9a0c1b".into(),
            taken: Timestamp::from_second(1_797_964_423 + hours * 3600).unwrap(),
            lineage: "7d2e4a60".into(),
            node: "h1".into(),
            verified: true,
        },
        size: 1,
    }
}

#[test]
fn a_snapshot_is_due_when_the_newest_is_old_enough() {
    let every = Duration::from_hours(12);
    let at = |hours| stored(hours).name.taken;
    assert!(is_due(None, every, at(0)));
    assert!(!is_due(Some(at(0)), every, at(11)));
    assert!(is_due(Some(at(0)), every, at(12)));
    assert!(!is_due(Some(at(0)), every, at(0) - MAX_CLOCK_SKEW));
}

#[test]
fn the_first_ready_api_server_runs_the_backups() {
    let node = |name: &str, role: &str, witness: bool, ready: &str| -> NodeInfo {
        serde_json::from_value(json!({
            "name": name, "role": role, "witness": witness, "ready": ready,
            "version": "", "address": "", "cordoned": false,
        }))
        .unwrap()
    };
    let nodes = [
        node("a", "agent", false, "True"),
        node("b", "server", true, "True"),
        node("c", "server", false, "Unknown"),
        node("e", "server", false, "True"),
        node("d", "server", false, "True"),
    ];
    assert_eq!(backup_server(&nodes), Some("d"));
    assert_eq!(backup_server(&nodes[..3]), None);
}

#[test]
fn a_wrong_clock_does_not_cause_snapshots_to_be_pruned() {
    let (now, future) = (stored(4).name.taken, stored(9000));
    let mut listed: Vec<_> = (0..5).map(stored).collect();
    let past = listed.clone();
    listed.push(future);
    assert_eq!(without_future(listed.clone(), now).unwrap(), past);
    let long_ago = stored(-9000).name.taken;
    let error = without_future(listed, long_ago).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    assert!(without_future(Vec::new(), now).unwrap().is_empty());
}

#[test]
fn only_snapshots_of_the_same_cluster_and_lineage_count() {
    let name = stored(0).name;
    assert!(is_own(&name, "3f9a0c1b", Some("7d2e4a60")));
    assert!(!is_own(&name, "3f9a0c1b", Some("00000000")));
    assert!(!is_own(&name, "00000000", Some("7d2e4a60")));
    assert!(!is_own(&name, "3f9a0c1b", None));
}

#[tokio::test(start_paused = true)]
async fn a_lineage_persists_until_a_restore() {
    let fake = FakeApi::default();
    let api: Api<ConfigMap> = Api::namespaced(fake.client(), "kube-system");
    let mut created = 0_u32;
    fake.on(move |objects, request| {
        (request.method == "POST").then(|| {
            created += 1;
            let mut object = request.body.clone();
            object["metadata"]["uid"] = json!(format!("{created:08x}-0000"));
            (201, objects.put(LINEAGE_PATH, object))
        })
    });
    assert_eq!(read_lineage(&api).await.unwrap(), None);
    assert!(fake.changes().is_empty());
    for _ in 0..2 {
        assert_eq!(ensure_lineage(&api).await.unwrap(), "00000001");
    }

    let mut failures = 0..3_u32;
    fake.on(move |_, _| {
        failures
            .next()
            .map(|_| kubernetes_fake_api::status(503, "starting"))
    });
    for _ in 0..2 {
        delete_lineage(&api).await.unwrap();
    }
    assert_eq!(ensure_lineage(&api).await.unwrap(), "00000002");

    fake.fail("DELETE", LINEAGE_PATH, 503);
    assert!(delete_lineage(&api).await.is_err());
}

#[tokio::test]
async fn a_copy_of_the_cluster_does_not_account_for_later_uploads() {
    let at = |hours| Some(stored(hours).name.taken);
    let (original, copy) = (FakeApi::default(), FakeApi::default());
    let api = |fake: &FakeApi| Api::<ConfigMap>::namespaced(fake.client(), "kube-system");
    let is_shared_in =
        async |fake: &FakeApi| is_shared(read_last_upload(&api(fake)).await.unwrap(), at(12));

    original.put(LINEAGE_PATH, json!({ "metadata": { "uid": "7d2e4a60-0" } }));
    assert!(
        !is_shared_in(&original).await,
        "an earlier release has no record"
    );

    record_upload(&api(&original), stored(0).name.taken).await;
    copy.put(LINEAGE_PATH, original.get(LINEAGE_PATH).unwrap());
    record_upload(&api(&original), stored(12).name.taken).await;

    assert!(!is_shared_in(&original).await);
    assert!(is_shared_in(&copy).await);
}

#[test]
fn the_record_of_the_last_upload_tolerates_clock_skew() {
    let now = stored(0).name.taken;
    let ahead = now + SignedDuration::from_mins(5);
    assert_eq!(next_record(Some(ahead), now), ahead);
    assert_eq!(next_record(Some(stored(-12).name.taken), now), now);
    assert_eq!(next_record(Some(stored(9000).name.taken), now), now);
}

#[tokio::test]
async fn old_snapshots_are_pruned_only_after_a_verified_upload() {
    let (old, new) = (stored(0).name, stored(1).name);
    let archive = tempfile::NamedTempFile::new().unwrap();
    fs::write(archive.path(), "new").unwrap();
    let bucket = FakeS3::start();
    bucket.insert(&old, b"old");
    let store = DueStore {
        url: &bucket.url,
        open: bucket.open(),
        listed: vec![stored(0)],
    };

    bucket.corrupt_next_upload();
    let description = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1)
        .await
        .unwrap_err()
        .message;
    assert!(
        description.contains("wrong checksum and was deleted"),
        "{description}"
    );
    assert_eq!(bucket.names(), [old.to_string()]);

    put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1)
        .await
        .unwrap();
    assert_eq!(bucket.names(), [new.to_string()]);
}

#[tokio::test]
async fn an_upload_succeeds_even_if_pruning_fails() {
    let new = stored(1).name;
    let archive = tempfile::NamedTempFile::new().unwrap();
    fs::write(archive.path(), "new").unwrap();
    // The bucket rejects the deletion, because the listed snapshot does not exist.
    let bucket = FakeS3::start();
    let store = DueStore {
        url: &bucket.url,
        open: bucket.open(),
        listed: vec![stored(0)],
    };
    let error = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1)
        .await
        .unwrap()
        .unwrap()
        .chain();
    assert!(error.contains("cannot delete the old snapshot"), "{error}");
    assert_eq!(bucket.names(), [new.to_string()]);
}

#[tokio::test]
async fn a_snapshot_is_uploaded_as_unverified_after_a_failed_test_restore() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let token = k3s::paths::node_token(&k3s);
    k3s.fs.create_dir_all(token.parent().unwrap()).unwrap();
    k3s.fs.create_dir_all(Host::STATE).unwrap();
    k3s.fs.write(token, "s3cret").unwrap();
    k3s.fs.write("/snapshot", "fails the trial").unwrap();
    let snapshot = EtcdSnapshot::find(&k3s, "/snapshot").unwrap();

    let bucket = FakeS3::start();
    bucket.insert(&stored(0).name, b"old");
    let due = [DueStore {
        url: &bucket.url,
        open: bucket.open(),
        listed: vec![stored(0)],
    }];
    let schedule = SnapshotSchedule {
        every: "1h".parse().unwrap(),
        keep: 1,
        recipients: vec![crate::age::tests::RECIPIENT.parse().unwrap()],
        targets: Vec::new(),
    };
    let mut name = StoredName {
        verified: false,
        ..stored(1).name
    };
    let mut failures = Vec::new();

    let sent = send_snapshot(&k3s, &snapshot, &schedule, &mut name, &due, &mut failures).await;

    assert_eq!(sent.unwrap().len(), 1);
    assert!(!name.verified && failures[0].chain().contains("unverified"));
    assert_eq!(
        bucket.names(),
        [stored(0).name.to_string(), name.to_string()]
    );
}

#[test]
fn unverified_snapshots_count_neither_as_retained_nor_as_current() {
    let mut listed: Vec<_> = (0..4).map(stored).collect();
    listed[2].name.verified = false;
    listed[3].name.verified = false;

    assert_eq!(surplus(&listed, 2), &listed[..1]);
    assert!(surplus(&listed, 3).is_empty());
    assert_eq!(newest_verified(&listed), Some(listed[1].name.taken));
}

#[tokio::test]
async fn an_unverified_snapshot_replaces_only_unverified_snapshots() {
    let archive = tempfile::NamedTempFile::new().unwrap();
    fs::write(archive.path(), "new").unwrap();
    let bucket = FakeS3::start();
    let name = |n| StoredName {
        verified: n < 2,
        ..stored(n).name
    };

    for n in 0..6 {
        let store = DueStore {
            url: &bucket.url,
            open: bucket.open(),
            listed: (0..n)
                .map(|n| StoredSnapshot {
                    name: name(n),
                    ..stored(n)
                })
                .filter(|old| bucket.names().contains(&old.name.to_string()))
                .collect(),
        };
        let pruned = put_and_prune(&Machine::at("/"), &store, &name(n), archive.path(), 2).await;
        assert!(pruned.unwrap().is_none());
    }

    assert_eq!(bucket.names(), [0, 1, 4, 5].map(|n| name(n).to_string()));
}

#[tokio::test]
async fn a_request_to_s3_uses_the_proxy_of_k3s() {
    kubernetes::install_tls_provider();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(&stream));
        sender.send(lines.next().unwrap().unwrap()).unwrap();
    });

    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join(DIRECTORY.trim_start_matches('/'));
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("key"), "id:secret").unwrap();
    let proxy = kubernetes::http_client::HttpProxy::from_variables(|name| {
        (name == "HTTPS_PROXY").then_some(url.as_str())
    });
    let k3s = K3sHost::at(root.path()).with_planned_proxy(proxy);
    let store = BackupTarget {
        url: "s3://s3.invalid/backups".parse().unwrap(),
        key_file: "key".into(),
        host_key: None,
        region: None,
    };

    assert!(list_own(&k3s, &store, "cluster", None).await.is_err());
    let request = requests.try_recv().unwrap();
    assert_eq!(request, "CONNECT s3.invalid:443 HTTP/1.1");
}

#[test]
fn the_oldest_snapshots_are_pruned() {
    let listed: Vec<_> = (0..5).map(stored).collect();
    assert!(surplus(&listed, 6).is_empty());
    assert_eq!(surplus(&listed, 4), &listed[..2]);
    assert_eq!(surplus(&listed, 1), &listed[..]);
    assert!(surplus(&[], 1).is_empty());
}

#[test]
fn backups_resume_after_the_deletion_of_future_snapshots() {
    let now = stored(4).name.taken;
    let mut listed = vec![stored(0), stored(9000), stored(9001)];
    let hint = without_future(listed.clone(), now).unwrap_err().hint;
    assert!(hint.unwrap().contains("delete the snapshots"));

    listed.retain(|snapshot| snapshot.name.taken <= now);
    assert_eq!(without_future(listed, now).unwrap(), [stored(0)]);
}

#[tokio::test]
async fn the_deletion_of_a_corrupt_copy_leaves_the_previous_backup() {
    let (old, new) = (stored(0).name, stored(1).name);
    let archive = tempfile::NamedTempFile::new().unwrap();
    fs::write(archive.path(), "new").unwrap();
    let bucket = FakeS3::start();
    bucket.insert(&old, b"old");
    let store = DueStore {
        url: &bucket.url,
        open: bucket.open(),
        listed: vec![stored(0)],
    };

    bucket.corrupt_next_upload();
    bucket.fail_next_deletion();
    let error = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1)
        .await
        .unwrap_err();
    assert!(error.message.contains(&new.to_string()));
    assert!(error.hint.unwrap().starts_with("delete the corrupt copy"));

    store.open.remove(&new).await.unwrap();
    assert_eq!(bucket.names(), [old.to_string()]);
}
