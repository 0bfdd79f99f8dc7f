//! Tests draining, the cluster lease and node deletion against a real API server and real kubelets.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, until};
use k3s::{ClusterLease, CordonOwner, DrainOptions, DrainResult, DrainRules, LeaseHolder};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio_util::sync::CancellationToken;

use crate::common::{WAIT_TIMEOUT, create_join_token, init, join};

/// The manifests of two pods that must run on h2, a `PodDisruptionBudget` that requires both pods,
/// and a `DaemonSet`. All pods use the busybox image of the lab.
const WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      # With a nodeSelector, smartup would refuse the drain before the cordon.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [h2]}]
      terminationGracePeriodSeconds: 1
      volumes: [{name: scratch, emptyDir: {}}]
      containers:
      - {name: web, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait'], volumeMounts: [{name: scratch, mountPath: /scratch}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: net}
spec:
  selector: {matchLabels: {app: net}}
  template:
    metadata: {labels: {app: net}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: net, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
";

/// Runs `work` in the network namespace of the host, with a client for the API server of that host.
fn with_client<T: Send>(
    host: &Host,
    work: impl AsyncFnOnce(kube::Client) -> Result<T> + Send,
) -> Result<T> {
    let pid = host.leader().context("the host is down")?;
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("kubeconfig");
    std::fs::write(&config, host.read("/etc/rancher/k3s/k3s.yaml")?)?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let file = File::open(format!("/proc/{pid}/ns/net"))?;
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
            // The call fails if an earlier call has already installed the provider.
            let _ = rustls::crypto::ring::default_provider().install_default();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(async {
                work(k3s::api_client(&k3s::K3sHost::at("/"), &config, None).await?).await
            })
        });
        thread
            .join()
            .map_err(|_| anyhow::anyhow!("the thread panicked"))?
    })
}

fn kubectl(host: &Host, line: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl {line}"))
}

/// Drains h2 through the API server on h1. Returns the result and the progress messages. Calls
/// `on_progress` for each message.
fn drain(
    h1: &Host,
    seconds: u64,
    on_progress: impl Fn(&str) + Send,
) -> Result<(engine::Result<DrainResult>, Vec<String>)> {
    let timeout = Duration::from_secs(seconds);
    let options = DrainOptions {
        timeout,
        rules: DrainRules::default(),
        reason: "test".into(),
        stop: CancellationToken::new(),
    };
    let messages = RefCell::new(Vec::new());
    with_client(h1, async move |client| {
        let report = |text: &str| {
            on_progress(text);
            messages.borrow_mut().push(text.to_owned());
        };
        let outcome = k3s::drain_node(&client, "h2", &options, report).await;
        Ok((outcome, messages.into_inner()))
    })
}

/// Returns whether h2 is cordoned, and the reason in the `smartup/cordoned` annotation.
fn cordoned(h1: &Host) -> Result<(bool, String)> {
    let text = kubectl(
        h1,
        r"get node h2 -o jsonpath='{.spec.unschedulable},{.metadata.annotations.smartup/cordoned}'",
    )?;
    let (unschedulable, reason) = text.split_once(',').context("no comma")?;
    Ok((unschedulable == "true", reason.to_owned()))
}

/// Returns the number of running pods on h2 for each `app` label.
fn running(h1: &Host) -> Result<BTreeMap<String, usize>> {
    let text = kubectl(
        h1,
        r#"get pods -n default --field-selector spec.nodeName=h2,status.phase=Running -o jsonpath='{range .items[*]}{.metadata.labels.app}{"\n"}{end}'"#,
    )?;
    let mut found = BTreeMap::new();
    for app in text.lines() {
        *found.entry(app.to_owned()).or_default() += 1;
    }
    Ok(found)
}

#[test]
fn drains_within_pdbs_and_deletes_the_node() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    init(h1)?;
    join(h2, "agent", &create_join_token(h1, "agent")?)?.checked()?;
    h1.write("/root/workload.yaml", 0o600, WORKLOAD)?;
    kubectl(h1, "apply -f /root/workload.yaml")?;
    let both = BTreeMap::from([("net".to_owned(), 1), ("web".to_owned(), 2)]);
    until("the pods run", WAIT_TIMEOUT, || {
        Ok((running(h1)? == both).then_some(()))
    })?;
    let healthy = "get pdb web -o jsonpath='{.status.currentHealthy}'";
    until("the PDB counts both pods", WAIT_TIMEOUT, || {
        Ok((kubectl(h1, healthy)? == "2").then_some(()))
    })?;

    // The PDB blocks both evictions until the timeout. The error names the PDB, and nothing
    // changes.
    let (outcome, output) = drain(h1, 5, |_| ())?;
    let e = outcome.expect_err("the drain must be blocked");
    ensure!(e.kind == engine::ErrorKind::Refused, "{e:?}");
    for term in [
        "h2",
        "within 5s",
        "default/web-",
        "PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed",
    ] {
        ensure!(
            e.message.contains(term),
            "{term:?} is not in: {}",
            e.message
        );
    }
    ensure!(
        output
            .iter()
            .any(|s| s.contains("emptyDir") && s.contains("default/web-")),
        "{output:?}"
    );
    ensure!(
        cordoned(h1)? == (false, String::new()) && running(h1)? == both,
        "{:?} {:?}",
        cordoned(h1)?,
        running(h1)?
    );

    // The drain continues automatically when the PDB is relaxed.
    let relaxed = AtomicBool::new(false);
    let (outcome, output) = drain(h1, 120, |text| {
        if text.contains("PodDisruptionBudget default/web") && !relaxed.load(SeqCst) {
            relaxed.store(
                kubectl(
                    h1,
                    r#"patch pdb web --type merge -p '{"spec":{"minAvailable":0}}'"#,
                )
                .is_ok(),
                SeqCst,
            );
        }
    })?;
    let done = outcome.with_context(|| format!("{output:?}"))?;
    ensure!(
        relaxed.load(SeqCst),
        "the PDB must block the drain at first: {output:?}"
    );
    // CoreDNS can also run on h2.
    let evicted = done.evicted.iter().filter(|p| p.namespace == "default");
    ensure!(
        done.cordon == CordonOwner::Ours && evicted.count() == 2,
        "{done:?}"
    );
    ensure!(
        done.skipped
            .iter()
            .any(|(pod, _)| pod.name.starts_with("net-")),
        "{done:?}"
    );
    ensure!(
        running(h1)? == BTreeMap::from([("net".to_owned(), 1)]),
        "only the DaemonSet pod may remain: {:?}",
        running(h1)?
    );
    ensure!(
        cordoned(h1)? == (true, "test".into()),
        "{:?}",
        cordoned(h1)?
    );

    // smartup removes only its own cordon.
    ensure!(
        with_client(h1, async |client| Ok(
            k3s::uncordon_node(&client, "h2").await?
        ))? == Some(CordonOwner::None)
    );
    until("the pods run again", WAIT_TIMEOUT, || {
        Ok((running(h1)? == both).then_some(()))
    })?;
    check_uid_precondition(h1)?;
    kubectl(h1, "cordon h2")?;
    // The PDB counts the refused eviction as a disruption for two minutes, which would delay this
    // drain.
    kubectl(h1, "delete pdb web")?;
    let (outcome, _) = drain(h1, 180, |_| ())?;
    ensure!(outcome?.cordon == CordonOwner::Theirs);
    ensure!(
        with_client(h1, async |client| Ok(
            k3s::uncordon_node(&client, "h2").await?
        ))? == Some(CordonOwner::Theirs)
    );
    ensure!(
        cordoned(h1)? == (true, String::new()),
        "{:?}",
        cordoned(h1)?
    );

    check_lease_is_exclusive(h1)?;

    h2.run(["systemctl", "stop", "k3s-agent"])?;
    ensure!(kubectl(h1, "get nodes,secrets -A -o name")?.contains("secret/h2.node-password.k3s"));
    let delete = || {
        with_client(
            h1,
            async |client| Ok(k3s::delete_node(&client, "h2").await?),
        )
    };
    ensure!(delete()?.found);
    until("k3s removes its finalizers", WAIT_TIMEOUT, || {
        Ok(delete()?.finalizers.is_empty().then_some(()))
    })?;
    ensure!(
        !delete()?.found,
        "deleting the node again must find nothing"
    );
    // A search for "h2" alone could match the random suffix of a token name.
    let left = kubectl(h1, "get nodes,secrets -A -o name")?;
    ensure!(
        !left.contains("node/h2") && !left.contains("/h2."),
        "{left}"
    );
    lab.down()
}

/// Checks that the API server enforces the UID precondition of an eviction, which the drain relies
/// on.
fn check_uid_precondition(h1: &Host) -> Result<()> {
    let name = kubectl(
        h1,
        "get pods -n default -l app=web -o jsonpath='{.items[0].metadata.name}'",
    )?;
    let eviction = format!(
        r#"{{"metadata":{{"name":"{name}"}},"deleteOptions":{{"preconditions":{{"uid":"another"}}}}}}"#
    );
    let url = format!("/api/v1/namespaces/default/pods/{name}/eviction");
    let outcome = h1.exec_with(
        ["k3s", "kubectl", "create", "--raw", &url, "-f", "-"],
        eviction.as_bytes(),
    )?;
    ensure!(
        !outcome.ok() && outcome.stderr.contains("UID"),
        "{outcome:?}"
    );
    Ok(())
}

/// Checks that a second operation is refused while the first operation holds the cluster lease.
fn check_lease_is_exclusive(h1: &Host) -> Result<()> {
    let holder = |host: &str| LeaseHolder {
        host: host.into(),
        pid: 42,
        operation: "remove h3".into(),
    };
    with_client(h1, async |client| {
        let first = ClusterLease::acquire(&client, &holder("h1"), |_| ()).await?;
        let Err(e) = ClusterLease::acquire(&client, &holder("h2"), |_| ()).await else {
            bail!("the lease was acquired twice")
        };
        ensure!(
            e.kind == engine::ErrorKind::Refused
                && e.message.ends_with(": remove h3 on h1 (pid 42)"),
            "{e:?}"
        );
        first.ensure_held().await?;
        first.release().await;
        let second = ClusterLease::acquire(&client, &holder("h2"), |_| ()).await?;
        second.ensure_held().await?;
        second.release().await;
        Ok(())
    })?;
    ensure!(
        !kubectl(h1, "get leases -n kube-system -o name")?.contains("smartup"),
        "the lease must be deleted"
    );
    Ok(())
}
