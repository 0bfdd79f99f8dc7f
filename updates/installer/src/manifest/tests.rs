use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;

fn documents() -> Vec<Value> {
    documents_with(&ManifestOptions::default())
}

fn documents_with(options: &ManifestOptions) -> Vec<Value> {
    let image = "smartup.local/operator:1.2.3-0123456789ab".parse().unwrap();
    serde_saphyr::from_multiple(&render_manifest(&image, options).unwrap()).unwrap()
}

/// Formats each rule of a role as `resources: verbs`.
fn rules(role: &Value) -> Vec<String> {
    let words = |v: &Value| {
        v.as_array()
            .unwrap()
            .iter()
            .map(|w| w.as_str().unwrap())
            .collect::<Vec<_>>()
            .join(",")
    };
    role["rules"]
        .as_array()
        .unwrap()
        .iter()
        .map(|r| format!("{}: {}", words(&r["resources"]), words(&r["verbs"])))
        .collect()
}

fn roles(documents: &[Value]) -> impl Iterator<Item = &Value> {
    documents
        .iter()
        .filter(|d| ["Role", "ClusterRole"].iter().any(|k| d["kind"] == *k))
}

fn chart_file(path: &str) -> String {
    let image = "registry.example.com:5000/operator:1.20".parse().unwrap();
    render_chart(&image)
        .unwrap()
        .into_iter()
        .find(|(name, _)| *name == path)
        .unwrap()
        .1
}

#[test]
fn the_chart_updates_only_at_night_by_default() {
    let values: Value = serde_saphyr::from_str(&chart_file("values.yaml")).unwrap();
    assert_eq!(
        values["updateManager"]["spec"],
        json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "4h" }] })
    );
}

#[test]
fn the_default_values_of_the_chart_match_the_manifest() {
    let values: Value = serde_saphyr::from_str(&chart_file("values.yaml")).unwrap();
    assert_eq!(
        values["image"],
        json!({ "repository": "registry.example.com:5000/operator", "tag": "1.20", "pullPolicy": "" })
    );
    let documents = documents();
    for (kind, key) in [
        ("Deployment", "controller"),
        ("Job", "controller"),
        ("DaemonSet", "agent"),
    ] {
        let workload = documents.iter().find(|d| d["kind"] == kind).unwrap();
        let pod = &workload["spec"]["template"]["spec"];
        let mut tolerations = pod["tolerations"].as_array().unwrap().clone();
        if kind != "Job" {
            assert_eq!(pod["priorityClassName"], values[key]["priorityClassName"]);
            assert_eq!(pod["affinity"], values[key]["affinity"]);
        }
        if kind == "Deployment" {
            // No Helm value can remove these tolerations.
            assert_eq!(
                tolerations.remove(0)["key"],
                "node.kubernetes.io/unschedulable"
            );
            assert_eq!(tolerations.remove(0)["key"], names::PENDING_TAINT);
        }
        assert_eq!(json!(tolerations), values[key]["tolerations"], "{kind}");
        let resources = &pod["containers"][0]["resources"];
        assert_eq!(*resources, values[key]["resources"], "{kind}");
    }
}

#[test]
fn the_chart_refuses_an_unsupported_kubernetes_version() {
    let chart: Value = serde_saphyr::from_str(&chart_file("Chart.yaml")).unwrap();
    assert_eq!(chart["kubeVersion"], ">= 1.30.0-0");
}

#[test]
fn the_crds_of_the_chart_are_not_templates() {
    let mut expected = documents();
    expected.retain(|d| d["kind"] == "CustomResourceDefinition");
    let crds: Vec<Value> = serde_saphyr::from_multiple(&chart_file("crds/crds.yaml")).unwrap();
    assert_eq!(crds, expected);
    assert!(!chart_file("templates/operator.yaml").contains("kind: CustomResourceDefinition"));
}

#[test]
fn the_controller_has_minimal_permissions() {
    let documents = documents();
    let descriptions = roles(&documents)
        .filter(|d| d["metadata"]["name"] == "smartup-controller")
        .map(|role| {
            let names = role["rules"].as_array().unwrap().iter().map(|rule| {
                let names = rule["resourceNames"].as_array()?.iter();
                Some(names.map(|name| name.as_str().unwrap()).collect::<Vec<_>>())
            });
            let lines = rules(role)
                .into_iter()
                .zip(names)
                .map(|(rule, names)| match names {
                    Some(names) => format!("{rule} ({} only)", names.join(",")),
                    None => rule,
                });
            let namespace = role["metadata"]["namespace"]
                .as_str()
                .unwrap_or("everywhere");
            format!("{namespace}:\n  {}", lines.collect::<Vec<_>>().join("\n  "))
        });
    insta::assert_snapshot!(descriptions.collect::<Vec<_>>().join("\n"), @r"
        vz-maintenance-operator:
          updatemanagers: get,list,watch
          updatemanagers/status: patch
          nodeupdates: get,list,watch,create,patch
          leases: get,list,watch,create,update,delete
          events: create
          secrets: get (smartup-monitoring,smartup-notify,smartup-upstream-clusters only)
          configmaps: patch (smartup-rollout-status only)
          networkpolicies: create,patch,delete (smartup-probes only)
        everywhere:
          nodes: get,list,watch,patch
          nodes/status: patch
          customresourcedefinitions: get (updatemanagers.maintenance.virtuozzo.io,nodeupdates.maintenance.virtuozzo.io only)
          customresourcedefinitions: get (volumes.longhorn.io only)
          engines,replicas,volumes: list
          settings: get (node-drain-policy only)
          cephclusters: list
          clusters: list
          pods: list,watch
          pods/eviction: create
          poddisruptionbudgets: list
          pods/status: patch
          services: list
          persistentvolumeclaims: get
          persistentvolumes: get
          daemonsets: list,watch
          daemonsets,deployments,replicasets,statefulsets: get
          csinodes: get
          networkpolicies: list
        smartup-probes:
          pods: get,create,delete
        kube-system:
          leases: get (smartup only)
          leases: get (k3s-etcd only)
        default:
          events: create
          endpoints: get (kubernetes only)
        ");
}

#[test]
fn options_grant_the_controller_additional_permissions() {
    let documents = documents_with(&ManifestOptions {
        pod_deletion: true,
        job_hooks: true,
        ..ManifestOptions::default()
    });
    let extra_rules = roles(&documents)
        .flat_map(rules)
        .filter(|r| ["pods: ", "jobs: "].iter().any(|prefix| r.contains(prefix)));
    assert_eq!(
        extra_rules.collect::<Vec<_>>(),
        [
            "cronjobs: get",
            "jobs: get,create",
            "pods: list,watch,delete",
            "pods: get,create,delete",
            "pods: create"
        ]
    );
}

#[test]
fn upgrade_plans_add_a_crd_and_controller_permissions() {
    let namespace: PlanNamespace = "upgrades".parse().unwrap();
    let text = render_plans_manifest(&namespace).unwrap();
    let documents: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    let definition = &documents[1]["spec"]["versions"][0];
    assert_eq!(documents[1]["metadata"]["name"], "plans.upgrade.cattle.io");
    assert!(!definition.to_string().contains("\"default\""));
    let operator_documents = documents_with(&ManifestOptions {
        plans: Some(namespace),
        ..ManifestOptions::default()
    });
    let role = roles(&operator_documents)
        .find(|role| role["metadata"]["namespace"] == "upgrades")
        .unwrap();
    assert_eq!(
        rules(role),
        [
            "plans: get,list,watch",
            "plans/status: patch",
            "jobs: get,create",
            "secrets: list,watch",
            "deployments: list,watch"
        ]
    );
}

#[test]
fn the_update_agent_can_only_read_and_report_status() {
    let documents = documents();
    let bound = |kind: &str| {
        let is_agent_binding =
            |d: &&Value| d["kind"] == kind && d["subjects"][0]["name"] == "smartup-agent";
        documents
            .iter()
            .filter(is_agent_binding)
            .map(|d| d["roleRef"]["name"].as_str().unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        (bound("RoleBinding"), bound("ClusterRoleBinding")),
        (vec!["smartup-agent"], vec![])
    );
    let role = documents
        .iter()
        .find(|d| d["kind"] == "Role" && d["metadata"]["name"] == "smartup-agent")
        .unwrap();
    assert_eq!(
        rules(role),
        [
            "nodeupdates: get,list,watch",
            "nodeupdates/status: patch",
            "updatemanagers: get",
            "leases: get",
            "daemonsets: get"
        ]
    );
    let of_controller = [json!("smartup-controller"), json!("smartup-dry-runs")];
    for role in roles(&documents).filter(|d| !of_controller.contains(&d["metadata"]["name"])) {
        assert!(
            !rules(role)
                .iter()
                .any(|r| r.contains('*') || r.contains("secrets") || r.contains("pods")),
            "{role:#}"
        );
    }
}

#[test]
fn a_probe_service_cannot_capture_other_traffic() {
    const NAME: &str = "smartup-probe-services";

    let user = format!(
        "system:serviceaccount:{}:smartup-controller",
        names::NAMESPACE
    );
    let request = json!({ "userInfo": { "username": user } });
    for (field, value, is_admitted) in [
        ("publishNotReadyAddresses", json!(true), true),
        ("type", json!("NodePort"), false),
        ("externalIPs", json!(["10.0.0.1"]), false),
        ("ports", json!([{ "port": 53, "protocol": "TCP" }]), false),
    ] {
        let ports = json!([{ "port": names::PROBE_PORT, "protocol": "TCP" }]);
        let mut spec = json!({ "type": "ClusterIP", "clusterIP": "10.43.0.9", "ports": ports });
        spec[field] = value;
        let service = json!({ "metadata": {}, "spec": spec });
        assert_eq!(
            Policy::named(NAME).admits(&request, [&Value::Null, &service]),
            Some(is_admitted),
            "{field}"
        );
    }
}

#[test]
fn all_pods_use_the_local_image_and_never_pull() {
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for document in documents() {
        *kinds
            .entry(document["kind"].as_str().unwrap().to_owned())
            .or_default() += 1;
        let Some(container) = document["spec"]["template"]["spec"]["containers"].get(0) else {
            continue;
        };
        assert_eq!(
            (&container["image"], &container["imagePullPolicy"]),
            (
                &"smartup.local/operator:1.2.3-0123456789ab".into(),
                &"Never".into()
            )
        );
        assert_eq!(document["metadata"]["namespace"], names::NAMESPACE);
    }
    assert_eq!(
        (
            kinds["CustomResourceDefinition"],
            kinds["Job"],
            kinds["Deployment"],
            kinds["DaemonSet"]
        ),
        (2, 1, 1, 1)
    );
    assert_eq!(kinds["ValidatingAdmissionPolicy"], 5);
    assert_eq!(kinds["ValidatingAdmissionPolicyBinding"], 5);
    let job = documents()
        .into_iter()
        .find(|d| d["kind"] == "Job")
        .unwrap();
    assert_eq!(
        job["metadata"]["name"],
        "vz-maintenance-deployment-job-v1.2.3-0123456789ab"
    );
}

/// The parsed CEL expressions of an admission policy.
struct Policy {
    match_conditions: Vec<cel::IdedExpr>,
    validations: Vec<cel::IdedExpr>,
}

impl Policy {
    /// Renders the manifest and parses one of its policies. Both are slow in a debug build.
    fn named(name: &str) -> Self {
        let documents = documents();
        let policy = documents
            .iter()
            .find(|d| d["kind"] == "ValidatingAdmissionPolicy" && d["metadata"]["name"] == name)
            .unwrap();

        let env = cel::Env::stdlib();
        let parse = |list: &str| -> Vec<cel::IdedExpr> {
            policy["spec"][list]
                .as_array()
                .unwrap()
                .iter()
                .map(|rule| rule["expression"].as_str().unwrap())
                .map(|source| env.parser().parse(source).unwrap())
                .collect()
        };
        Self {
            match_conditions: parse("matchConditions"),
            validations: parse("validations"),
        }
    }

    /// Returns whether a request that changes `before` to `after` is admitted, or `None` if the
    /// policy does not match the request.
    fn admits(&self, request: &Value, [before, after]: [&Value; 2]) -> Option<bool> {
        let mut context = cel::Context::default();
        context.add_variable("request", request).unwrap();
        context.add_variable("oldObject", before).unwrap();
        context.add_variable("object", after).unwrap();

        let holds = |rule: &cel::IdedExpr| match context.resolve(rule).unwrap() {
            cel::Value::Bool(holds) => holds,
            other => panic!("{other:?} of {rule:?}"),
        };
        let is_match = self.match_conditions.iter().all(holds);
        is_match.then(|| self.validations.iter().all(holds))
    }
}

#[test]
fn the_chart_has_no_hook_and_keeps_the_bans() {
    let files = render_chart(&"example.com/operator:1.2.3".parse().unwrap()).unwrap();
    for (path, text) in &files {
        assert!(!text.contains("helm.sh/hook"), "{path}");
        assert!(!text.contains("smartup-deployment"), "{path}");
    }

    for name in ["templates/update-manager.yaml", "templates/operator.yaml"] {
        let (_, text) = files.iter().find(|(path, _)| *path == name).unwrap();
        assert!(text.contains("sync-options: \"Prune=false"), "{name}");
    }
}

#[test]
fn node_credentials_cannot_change_smartup_labels_or_annotations() {
    let policy = Policy::named("smartup-node");
    let node = |labels: Value, annotations: Value| json!({ "metadata": { "name": "n1", "labels": labels, "annotations": annotations } });
    let plain = json!({ "metadata": { "name": "n1" } });
    let marked_nodes = [
        node(json!({ names::SUSPEND_LABEL: "" }), json!({})),
        node(json!({ names::POLICY_LABEL: "fast" }), json!({})),
        node(
            json!({}),
            json!({ names::RUN_ANNOTATION: "2026-11-21T12:00:00Z" }),
        ),
        node(json!({}), json!({ names::REQUEST_ANNOTATION: "{}" })),
        node(json!({}), json!({ kubernetes::CORDON: "update" })),
    ];
    let unrelated = node(
        json!({ "disk": "ssd" }),
        json!({ "flannel.alpha.coreos.com/x": "" }),
    );
    let admitted_for = |user: &str, objects| {
        let request = json!({ "name": "n1", "userInfo": { "username": user } });
        policy.admits(&request, objects)
    };
    for marked in &marked_nodes {
        for change in [[&plain, marked], [marked, &plain], [marked, &unrelated]] {
            assert_eq!(
                admitted_for("system:k3s-controller", change),
                Some(false),
                "{change:?}"
            );
            assert_eq!(admitted_for("system:admin", change), None);
        }
        assert_eq!(
            admitted_for("system:k3s-controller", [marked, marked]),
            Some(true)
        );
    }
    // k3s sets the labels from `--node-label` with the kubelet's credential, and blocks until
    // the request succeeds.
    let by_kubelet = marked_nodes
        .each_ref()
        .map(|marked| admitted_for("system:node:n1", [&plain, marked]));
    assert_eq!(
        by_kubelet,
        [
            Some(true),
            Some(true),
            Some(false),
            Some(false),
            Some(false)
        ]
    );
    assert_eq!(
        admitted_for("system:node:n1", [&plain, &unrelated]),
        Some(true)
    );
}

#[test]
fn the_credential_that_all_nodes_share_can_change_only_flannel_annotations() {
    let policy = Policy::named("smartup-node");
    let request = json!({ "name": "n1", "userInfo": { "username": "system:k3s-controller" } });
    let plain = json!({ "metadata": { "name": "n1" } });
    for (name, expected) in [
        ("flannel.alpha.coreos.com/public-ip", true),
        ("etcd.k3s.cattle.io/remove", false),
        ("k3s.io/node-args", false),
    ] {
        let annotated = json!({ "metadata": { "annotations": { name: "true" } } });
        for change in [[&plain, &annotated], [&annotated, &plain]] {
            let result = policy.admits(&request, change);
            assert_eq!(result, Some(expected), "{change:?}");
        }
    }
}

#[test]
fn the_credential_that_all_nodes_share_can_change_only_flannels_condition() {
    let policy = Policy::named("smartup-node");
    let condition = |name: &str, status: &str| json!({ "type": name, "status": status });
    let (ready, network) = (
        condition("Ready", "True"),
        condition("NetworkUnavailable", "False"),
    );
    let before = json!({
        "metadata": { "name": "n1" },
        "status": { "conditions": [ready], "addresses": [{ "address": "10.0.0.1" }] },
    });
    let is_admitted = |user: &str, patch: &Value| {
        let mut after = before.clone();
        kubernetes_fake_api::apply_merge_patch(&mut after, patch);
        let request = json!({ "name": "n1", "userInfo": { "username": user } });
        policy.admits(&request, [&before, &after]).unwrap()
    };

    let flannel = json!({ "status": { "conditions": [network, ready] } });
    assert!(is_admitted("system:k3s-controller", &flannel));
    for patch in [
        json!({ "status": { "conditions": [condition("Ready", "False")] } }),
        json!({ "status": { "conditions": [ready, condition("DrainInProgress", "True")] } }),
        json!({ "status": { "conditions": null } }),
        json!({ "status": { "addresses": null } }),
        json!({ "status": { "nodeInfo": { "kubeletVersion": "v1" } } }),
        json!({ "metadata": { "ownerReferences": [{ "name": "gone" }] } }),
        json!({ "metadata": { "finalizers": ["a/b"] } }),
    ] {
        assert!(!is_admitted("system:k3s-controller", &patch), "{patch}");
        assert!(is_admitted("system:node:n1", &patch), "{patch}");
    }
}

#[test]
fn the_credential_that_all_nodes_share_cannot_change_any_label() {
    let policy = Policy::named("smartup-node");
    let request = json!({ "name": "n1", "userInfo": { "username": "system:k3s-controller" } });
    let is_admitted =
        |before: &Value, after: &Value| policy.admits(&request, [before, after]) == Some(true);
    let unlabeled = json!({ "metadata": { "labels": { "kubernetes.io/os": "linux" } } });
    for label in [
        "node-role.kubernetes.io/control-plane",
        "node-role.kubernetes.io/etcd",
        "kubernetes.io/hostname",
        "plan.upgrade.cattle.io/k3s-server",
        "disk",
    ] {
        let [first, second] = ["a", "b"].map(|value| {
            let mut node = unlabeled.clone();
            node["metadata"]["labels"][label] = json!(value);
            node
        });
        assert!(!is_admitted(&unlabeled, &first), "added {label}");
        assert!(!is_admitted(&first, &second), "changed {label}");
        assert!(!is_admitted(&first, &unlabeled), "removed {label}");
    }
    // Flannel writes its annotations with this credential.
    let mut annotated = unlabeled.clone();
    annotated["metadata"]["annotations"] = json!({ "flannel.alpha.coreos.com/x": "" });
    assert!(is_admitted(&unlabeled, &annotated));
}

#[test]
fn the_permission_to_create_pods_follows_the_policy_that_limits_it_to_dry_runs() {
    let kinds = |documents: Vec<Value>| {
        documents
            .into_iter()
            .filter(|d| d["metadata"]["name"] == "smartup-dry-runs")
            .map(|d| d["kind"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        kinds(documents()),
        [
            "ValidatingAdmissionPolicy",
            "ValidatingAdmissionPolicyBinding",
            "ClusterRole",
            "ClusterRoleBinding"
        ]
    );

    let policy = Policy::named("smartup-dry-runs");
    let user = format!(
        "system:serviceaccount:{}:smartup-controller",
        names::NAMESPACE
    );
    for (namespace, is_dry_run, is_admitted) in [
        ("default", true, true),
        ("default", false, false),
        (names::NAMESPACE, false, false),
        (names::PROBE_NAMESPACE, false, true),
    ] {
        let request = json!({ "namespace": namespace, "dryRun": is_dry_run, "userInfo": { "username": user } });
        assert_eq!(
            policy.admits(&request, [&Value::Null, &json!({})]),
            Some(is_admitted)
        );
    }
}

#[test]
fn the_controller_can_only_release_and_withdraw_a_pod() {
    let policy = Policy::named("smartup-controller");
    let user = format!(
        "system:serviceaccount:{}:smartup-controller",
        names::NAMESPACE
    );
    let request = json!({ "userInfo": { "username": user } });
    let before = json!({
        "metadata": { "labels": { "app": "web", "pod-template-hash": "abc" } },
        "status": { "phase": "Running", "podIP": "10.42.0.5" },
    });
    let is_admitted = |patch: &Value| {
        let mut after = before.clone();
        kubernetes_fake_api::apply_merge_patch(&mut after, patch);
        policy.admits(&request, [&before, &after]).unwrap()
    };

    assert!(is_admitted(&json!({
        "metadata": { "labels": { "pod-template-hash": null }, "annotations": { "smartup/released-from": "web-abc" } },
        "status": { "conditions": [{ "type": "Ready", "status": "False" }] },
    })));
    for patch in [
        json!({ "metadata": { "labels": { "app": null } } }),
        json!({ "metadata": { "annotations": { "a": "b" } } }),
        json!({ "metadata": { "finalizers": ["a/b"] } }),
        json!({ "status": { "phase": "Failed" } }),
        json!({ "status": { "podIP": "10.42.0.6" } }),
    ] {
        assert!(!is_admitted(&patch), "{patch}");
    }
}

#[test]
fn an_update_agent_can_only_write_its_own_node_update() {
    let policy = Policy::named("smartup-agent");
    let admitted = |request: &Value| policy.admits(request, [&Value::Null; 2]);
    let request_from = |account: &str, extra: Value| {
        let name = format!("system:serviceaccount:{}:{account}", names::NAMESPACE);
        json!({ "name": "n1", "operation": "UPDATE", "userInfo": { "username": name, "extra": extra } })
    };
    let extra_for_node = |node: &str| json!({ "authentication.kubernetes.io/node-name": [node], "authentication.kubernetes.io/pod-name": ["p"] });
    assert_eq!(
        admitted(&request_from("smartup-agent", extra_for_node("n1"))),
        Some(true)
    );
    for invalid in [
        extra_for_node("n2"),
        json!({}),
        json!({ "authentication.kubernetes.io/pod-name": ["n1"] }),
        extra_for_node(""),
    ] {
        assert_eq!(
            admitted(&request_from("smartup-agent", invalid.clone())),
            Some(false),
            "{invalid}"
        );
    }
    // A token that is not bound to a pod has no node name.
    let mut without = request_from("smartup-agent", Value::Null);
    without["userInfo"].as_object_mut().unwrap().remove("extra");
    assert_eq!(admitted(&without), Some(false));
    assert_eq!(
        admitted(&request_from("smartup-controller", json!({}))),
        None,
        "the policy does not match other service accounts"
    );
}
