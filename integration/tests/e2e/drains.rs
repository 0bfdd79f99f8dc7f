//! Drains the same generated sets of pods with kubectl and with smartup, on a real API server. The
//! test plays the workload controllers, the kubelet and an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use integration::simulated_fleet::{Server, kind};
use integration::{Host, Lab, LabSpec, until};
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use system::ErrorKind;
use tokio_util::sync::CancellationToken;
use updates_api::names;

use crate::common::WAIT_TIMEOUT;

const SETS: usize = 12;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(45);
/// The pods that a set can have in any combination.
const ORDINARY: [&str; 7] = [
    "movable", "pinned", "direct", "tolerant", "waiting", "daemon", "finished",
];
/// The pods that keep a drain from finishing. Every other set has one of them.
const OBSTACLES: [&str; 4] = ["guarded", "stuck", "bare", "rejected"];

fn pod_set(index: usize) -> BTreeSet<&'static str> {
    // The first sets have all pods. A prime multiplier scatters the bits of the others.
    let mask = if index < 4 { usize::MAX } else { index * 7919 };
    let ordinary = (0..).zip(ORDINARY).filter(|(bit, _)| mask >> bit & 1 == 1);
    let obstacle = (index % 2 == 1).then(|| OBSTACLES[index / 2 % OBSTACLES.len()]);
    ordinary.map(|(_, pod)| pod).chain(obstacle).collect()
}

/// A node, and the namespace of the same name with the pods on that node.
struct Site {
    client: Client,
    name: String,
    set: BTreeSet<&'static str>,
}

impl Site {
    fn api(&self, group: &str, kind_name: &str) -> Api<DynamicObject> {
        let resource = kind(group, kind_name);
        match kind_name {
            "Node" | "Namespace" => Api::all_with(self.client.clone(), &resource),
            _ => Api::namespaced_with(self.client.clone(), &self.name, &resource),
        }
    }

    async fn create(&self, group: &str, kind: &str, mut object: Value) -> Result<()> {
        object["apiVersion"] = json!(format!("{group}/v1").trim_start_matches('/'));
        object["kind"] = json!(kind);
        let (api, params) = (self.api(group, kind), PostParams::default());
        let created = api
            .create(&params, &serde_json::from_value(object.clone())?)
            .await?;

        if object["status"].is_object() {
            let patch = Patch::Merge(json!({ "status": object["status"] }));
            api.patch_status(&created.name_any(), &PatchParams::default(), &patch)
                .await?;
        }
        Ok(())
    }

    async fn set_up(&self) -> Result<()> {
        let metadata = json!({ "name": self.name, "labels": { "site": self.name } });
        self.create("", "Node", json!({ "metadata": metadata }))
            .await?;
        self.create("", "Namespace", json!({ "metadata": metadata }))
            .await?;

        for app in &self.set {
            self.create_pod(app, app).await?;

            let selector = json!({ "matchLabels": { "app": app } });
            let metadata = json!({ "name": app });
            if ["waiting", "guarded"].contains(app) {
                let status = json!({
                    "observedGeneration": 1, "expectedPods": 1, "currentHealthy": 1, "desiredHealthy": 1,
                    "disruptionsAllowed": 0,
                });
                let spec = json!({ "selector": selector, "minAvailable": 1 });
                let budget = json!({ "metadata": metadata, "spec": spec, "status": status });
                self.create("policy", "PodDisruptionBudget", budget).await?;
            } else if *app == "daemon" {
                let pod = json!({ "containers": [{ "name": "main", "image": "app" }] });
                let template = json!({ "metadata": { "labels": { "app": app } }, "spec": pod });
                let spec = json!({ "selector": selector, "template": template });
                self.create(
                    "apps",
                    "DaemonSet",
                    json!({ "metadata": metadata, "spec": spec }),
                )
                .await?;
            }
        }

        if self.set.contains("rejected") {
            let labels = json!({ "pod-security.kubernetes.io/enforce": "baseline" });
            let patch = Patch::Merge(json!({ "metadata": { "labels": labels } }));
            self.api("", "Namespace")
                .patch(&self.name, &PatchParams::default(), &patch)
                .await?;
        }
        Ok(())
    }

    /// Creates a running pod. Without a grace period, an evicted pod disappears at once.
    async fn create_pod(&self, app: &str, name: &str) -> Result<()> {
        let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": app, "uid": app, "controller": true });
        let mut pod = json!({
            "metadata": { "name": name, "labels": { "app": app }, "ownerReferences": [owner] },
            "spec": {
                "nodeName": self.name,
                "terminationGracePeriodSeconds": 0,
                "containers": [{ "name": "main", "image": "app" }],
            },
            "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        match app {
            "pinned" => pod["spec"]["nodeSelector"] = json!({ "site": self.name }),
            "tolerant" => pod["spec"]["tolerations"] = json!([{ "operator": "Exists" }]),
            "waiting" => {
                pod["metadata"]["ownerReferences"][0]["apiVersion"] =
                    json!("storage.example.com/v1");
            }
            "daemon" => pod["metadata"]["ownerReferences"][0]["kind"] = json!("DaemonSet"),
            "finished" => pod["status"] = json!({ "phase": "Succeeded" }),
            "stuck" => pod["metadata"]["finalizers"] = json!(["example.com/backup"]),
            "bare" => pod["metadata"]["ownerReferences"] = Value::Null,
            "rejected" => pod["spec"]["hostPID"] = json!(true),
            _ => {}
        }
        self.create("", "Pod", pod).await?;

        // A pod that the scheduler has placed has no manager for `nodeName`.
        if app != "direct" {
            let patch = Patch::Merge(json!({ "metadata": { "managedFields": [{}] } }));
            self.api("", "Pod")
                .patch(name, &PatchParams::default(), &patch)
                .await?;
        }
        Ok(())
    }

    async fn running_pods(&self) -> Result<BTreeSet<String>> {
        let pods = self.api("", "Pod").list(&ListParams::default()).await?;
        let running = pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_none());
        Ok(running.map(DynamicObject::name_any).collect())
    }

    /// Replaces the pods that return to a cordoned node, and releases the pod that waits for others.
    async fn reconcile(&self, replaced: &mut BTreeSet<&'static str>) -> Result<()> {
        let running = self.running_pods().await?;
        for app in ["direct", "tolerant"] {
            if self.set.contains(app) && !running.contains(app) && replaced.insert(app) {
                self.create_pod(app, &format!("{app}-replacement")).await?;
            }
        }

        let has_users = running.contains("movable") || running.contains("pinned");
        let node = self.api("", "Node").get(&self.name).await?;
        let is_cordoned = node.data["spec"]["unschedulable"] == true;
        if self.set.contains("waiting") && is_cordoned && !has_users && replaced.insert("waiting") {
            self.api("policy", "PodDisruptionBudget")
                .delete("waiting", &DeleteParams::default())
                .await?;
        }
        Ok(())
    }
}

/// Returns the result of smartup's drain and the remaining pods, for each set.
async fn drain_all(
    host: &Host,
    client: &Client,
) -> Result<Vec<(system::Result<kubernetes::DrainResult>, BTreeSet<String>)>> {
    let sites = |tool: &str| -> Vec<_> {
        let site = |index| Site {
            client: client.clone(),
            name: format!("{tool}-{index}"),
            set: pod_set(index),
        };
        (0..SETS).map(site).collect()
    };
    let (ours, theirs) = (sites("smartup"), sites("kubectl"));

    let spare = json!({ "metadata": { "name": "spare" } });
    ours[0].create("", "Node", spare).await?;
    for site in ours.iter().chain(&theirs) {
        site.set_up().await?;
    }

    for Site { name, .. } in &theirs {
        host.sh(&format!(
            "systemd-run --unit={name} sh -c 'k3s kubectl drain {name} --ignore-daemonsets \
                --timeout={}s && echo yes > /root/{name} || echo no > /root/{name}'",
            DRAIN_TIMEOUT.as_secs()
        ))?;
    }

    let options = kubernetes::DrainOptions {
        timeout: DRAIN_TIMEOUT,
        rules: kubernetes::DrainRules::default(),
        reason: "test".into(),
        stop: CancellationToken::new(),
    };
    let drains = ours
        .iter()
        .map(|site| kubernetes::drain_node(client, &site.name, &options, |_| ()));
    let control = async {
        let mut sites: Vec<_> = ours
            .iter()
            .chain(&theirs)
            .map(|s| (s, BTreeSet::new()))
            .collect();
        loop {
            for (site, replaced) in &mut sites {
                if let Err(error) = site.reconcile(replaced).await {
                    return error;
                }
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let results = tokio::select! {
        results = join_all(drains) => results,
        error = control => return Err(error),
    };

    let mut outcomes = Vec::new();
    for (site, result) in ours.iter().zip(results) {
        outcomes.push((result, site.running_pods().await?));
    }
    Ok(outcomes)
}

/// Checks that the admission policy limits the controller to dry runs.
fn check_dry_run_permission(host: &Host) -> Result<()> {
    host.sh("smartup operator manifest --image example.com/operator:1 |
        k3s kubectl apply --server-side -f -")?;

    let namespace = names::NAMESPACE;
    let run = format!(
        "k3s kubectl --as=system:serviceaccount:{namespace}:smartup-controller -n {namespace} \
            run --image=app"
    );
    until("the controller may send a dry run", WAIT_TIMEOUT, || {
        host.sh(&format!("{run} --dry-run=server dry")).map(Some)
    })?;
    until("the policy rejects a real pod", WAIT_TIMEOUT, || {
        let output = host.sh(&format!("{run} real-$$ 2>&1 || true"))?;
        Ok(output.contains("only as a dry run").then_some(()))
    })
}

#[test]
fn a_drain_never_does_worse_than_kubectl() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let host = lab.host("h1")?;
    let server = Server::start(host)?;

    let drain = || {
        lab.probe().enter_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            // A drain retries rejected evictions itself.
            let mut config = server.config().await?;
            config.default_retry = false;
            drain_all(host, &Client::try_from(config)?).await
        })
    };
    let outcomes = std::thread::scope(|scope| scope.spawn(drain).join())
        .map_err(|_| anyhow::anyhow!("a drain panicked"))??;

    for (index, (result, running)) in outcomes.into_iter().enumerate() {
        let set = pod_set(index);
        let kubectl_finished = until("kubectl has exited", WAIT_TIMEOUT, || {
            let answer = host.read(&format!("/root/kubectl-{index}"))?;
            Ok(answer.ends_with('\n').then(|| answer == "yes\n"))
        })?;
        let context =
            format!("{set:?}: kubectl: {kubectl_finished}, smartup: {result:?}, {running:?}");
        eprintln!("{context}");

        let has_obstacle = OBSTACLES.iter().any(|pod| set.contains(pod));
        ensure!(result.is_err() == has_obstacle, "{context}");
        match result {
            Ok(done) => {
                ensure!(
                    done.evicted
                        .iter()
                        .all(|pod| set.contains(pod.name.as_str())),
                    "{context}"
                );
            }
            Err(error) if kubectl_finished => {
                let is_untouched = set.iter().all(|pod| running.contains(*pod));
                ensure!(
                    error.kind == ErrorKind::Refused && is_untouched,
                    "{context}"
                );
                ensure!(error.message.contains("PodSecurity"), "{context}");
            }
            Err(_) => {
                let is_kept = |pod: &str| set.contains(pod) == running.contains(pod);
                ensure!(is_kept("pinned") && is_kept("direct"), "{context}");
            }
        }
    }

    check_dry_run_permission(host)?;
    lab.down()
}
