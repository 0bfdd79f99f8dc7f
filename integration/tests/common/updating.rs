//! Helpers that control and observe smart updates from a workstation outside the cluster.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, until};
use serde_json::{Value, json};

use super::{Control, FILE, WAIT_TIMEOUT, smartup};

pub const NAMESPACE: &str = "vz-maintenance-operator";
/// The path of the administrator's kubeconfig on the control host. The kubeconfig points to the
/// VIP.
pub const KUBECONFIG: &str = "/root/.kube/config";
/// The name of a test package that looks like a kernel, which makes the operator drain the node
/// before the installation.
pub const KERNEL: &str = "linux-image-amd64";
/// A package script that marks the host as requiring a reboot.
pub const REQUEST_REBOOT: &str =
    "touch /run/reboot-required; echo linux-image-amd64 >> /run/reboot-required.pkgs";

/// Installs a shell script in `/etc/smartup/commands`, so that an `UpdateManager` can refer to the
/// script by `name`.
pub fn install_command(host: &Host, name: &str, script: &str) -> Result<()> {
    host.run(["mkdir", "-p", "/etc/smartup/commands"])?;
    let path = format!("/etc/smartup/commands/{name}");
    host.write(&path, 0o755, format!("#!/bin/sh\n{script}\n"))
}

/// A Deployment of four idle pods that can run on any node and are spread across all nodes.
const WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: web}}}
      containers:
      - {name: web, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
";

/// Creates an empty local apt repository on `host`, and installs version 1 of the test packages.
pub fn repository(host: &Host) -> Result<()> {
    host.sh(include_str!("../../fixtures/apt-repository.sh"))
        .map(drop)
}

/// Publishes a package version in the host's repository, with `script` as the `postinst` script.
pub fn release(host: &Host, package: &str, version: u32, script: &str) -> Result<()> {
    host.run(["/root/release", package, &version.to_string(), script])
        .map(drop)
}

/// Publishes a package version like [`release`], and installs the version with dpkg. Unlike version
/// 1, the version stays in the repository, so the next update can be rolled back.
pub fn install_release(host: &Host, package: &str, version: u32, script: &str) -> Result<()> {
    release(host, package, version, script)?;

    // The update agent can hold the lock of dpkg.
    until("the package is installed", WAIT_TIMEOUT, || {
        host.sh(&format!("dpkg -i /srv/repo/{package}_{version}.deb"))?;
        Ok(Some(()))
    })
}

/// Returns the version and the dpkg state of a package, for example `2 installed`.
pub fn version(host: &Host, package: &str) -> Result<String> {
    host.run([
        "dpkg-query",
        "-W",
        "-f",
        "${Version} ${db:Status-Status}",
        package,
    ])
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the `metadata.name` of a Kubernetes object.
pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub fn is_ready(node: &Value) -> bool {
    node["status"]["conditions"]
        .as_array()
        .map_or_default(Vec::as_slice)
        .iter()
        .any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Returns the Kubernetes API path for `description`, which has the form `RESOURCE [NAME]`. Returns `None`
/// unless the resource is one that tests poll frequently.
fn polled_path(description: &str) -> Option<String> {
    let (resource, name) = description.split_once(' ').unwrap_or((description, ""));
    let namespaced = |group, plural| format!("/apis/{group}/v1/namespaces/{NAMESPACE}/{plural}");
    let collection = match resource.trim_end_matches('s') {
        _ if name.contains(' ') => return None,
        "node" => "/api/v1/nodes".to_owned(),
        "lease" => namespaced("coordination.k8s.io", "leases"),
        "nodeupdate" => namespaced("maintenance.virtuozzo.io", "nodeupdates"),
        "updatemanager" => namespaced("maintenance.virtuozzo.io", "updatemanagers"),
        _ => return None,
    };
    Some(format!("{collection}/{name}"))
}

/// A test helper that acts as the cluster administrator, and runs kubectl and smartup on a control
/// host outside the cluster.
pub struct Admin<'a> {
    pub control: Control<'a>,
}

impl<'a> Admin<'a> {
    /// Stores the administrator's kubeconfig on the control host.
    pub fn connect(control: Control<'a>) -> Result<Self> {
        let flags = ["--merge", "--kubeconfig", KUBECONFIG, "--use"];
        control.run("kubeconfig", &flags)?.checked()?;
        Ok(Self { control })
    }

    /// Enables smart updates without delays, and runs idle pods on all nodes.
    pub fn enable(control: Control<'a>) -> Result<Self> {
        Self::enable_with_workload(control, WORKLOAD)
    }

    /// Runs `smartup enable-updates` with no maintenance window, no stage delays and a permanent
    /// ban after one crash. Then applies the YAML manifest `workload`, and waits until its
    /// Deployment `web` is rolled out.
    pub fn enable_with_workload(control: Control<'a>, workload: &str) -> Result<Self> {
        control
            .run(
                "enable-updates",
                &["--yes", "--any-time", "--timeout", "5m"],
            )?
            .checked()?;
        let admin = Self::connect(control)?;
        admin.spec(&json!({
            "stageDelays": { "fast": 0, "slow": 0, "stable": 0 },
            "healthChecks": { "watchTime": "0m" },
        }))?;
        admin.deploy(workload)?;
        admin.kubectl("rollout status -n default deployment web --timeout=120s")?;
        Ok(admin)
    }

    /// Applies a YAML manifest in the namespace `default`.
    pub fn deploy(&self, manifest: &str) -> Result<()> {
        let file = "/root/workload.yaml";
        self.control.host.write(file, 0o600, manifest)?;
        self.kubectl(&format!("apply -n default -f {file}"))
            .map(drop)
    }

    /// Publishes a package version on `hosts`. Updates are suspended until all hosts list the
    /// version, so that the controller chooses the first node.
    pub fn publish(
        &self,
        hosts: &[&Host],
        package: &str,
        number: u32,
        postinst: &str,
    ) -> Result<()> {
        self.updates(&["suspend"])?;
        for host in hosts {
            release(host, package, number, postinst)?;
        }

        self.updates(&["check"])?;
        let build = format!("{package}={number}");
        for host in hosts {
            until(
                &format!("{} lists {build}", host.name()),
                WAIT_TIMEOUT,
                || {
                    let listing = &self.update_of(host)?["status"]["packages"];
                    let mut available = listing["available"].as_array().into_iter().flatten();
                    ensure!(available.any(|item| item["name"] == build), "{listing:#}");
                    Ok(Some(()))
                },
            )?;
        }
        self.updates(&["resume"]).map(drop)
    }

    pub fn kubectl(&self, args: &str) -> Result<String> {
        self.control.host.sh(&format!(
            "KUBECONFIG={KUBECONFIG} k3s kubectl --request-timeout=10s -n {NAMESPACE} {args}"
        ))
    }

    /// Returns the result of `kubectl get WHAT`.
    ///
    /// Tests poll a few resources continuously. These resources are read with curl, because
    /// starting kubectl for each poll used an eighth of the machine's CPU time. If curl fails,
    /// kubectl retries the request and explains the error.
    pub fn get(&self, description: &str) -> Result<Value> {
        let direct = polled_path(description).and_then(|path| {
            let command = ["sh", "-ec", include_str!("api-get.sh"), KUBECONFIG, &path];
            self.control.host.run(command).ok()
        });
        let json =
            direct.map_or_else(|| self.kubectl(&format!("get -o json {description}")), Ok)?;
        Ok(serde_json::from_str(&json)?)
    }

    pub fn items(&self, description: &str) -> Result<Vec<Value>> {
        Ok(self.get(description)?["items"]
            .as_array()
            .cloned()
            .unwrap_or_default())
    }

    /// Merges `patch` into the spec of the `UpdateManager`.
    pub fn spec(&self, patch: &Value) -> Result<()> {
        self.kubectl(&format!(
            "patch updatemanager default --type=merge -p '{}'",
            json!({ "spec": patch })
        ))
        .map(drop)
    }

    /// Sets the stage label of `nodes`, which is a list of names separated by spaces.
    pub fn set_stage(&self, nodes: &str, stage: &str) -> Result<()> {
        let label = updates_api::names::POLICY_LABEL;
        self.kubectl(&format!("label node {nodes} {label}={stage} --overwrite"))
            .map(drop)
    }

    /// Runs `smartup updates` with `args`, and returns stdout. Fails on a non-zero exit code.
    pub fn updates(&self, args: &[&str]) -> Result<String> {
        smartup(
            self.control.host,
            &[&["updates"], args, &["-f", FILE]].concat(),
        )?
        .checked()
    }

    /// Returns the versions that `smartup updates status --bans` lists in a state: `banned` or `suspect`.
    pub fn withheld(&self, state: &str) -> Result<Vec<String>> {
        let args = [
            "updates",
            "status",
            "--bans",
            "-o",
            "json",
            "--kubeconfig",
            KUBECONFIG,
        ];
        let listed: Vec<Value> =
            serde_json::from_str(&smartup(self.control.host, &args)?.checked()?)?;
        Ok(listed
            .iter()
            .filter(|version| version["state"] == state)
            .map(|version| text(&version["item"]).to_owned())
            .collect())
    }

    /// Releases all suspect versions.
    pub fn release_suspects(&self) -> Result<()> {
        let suspects = self.withheld("suspect")?;
        if !suspects.is_empty() {
            let mut args = vec!["updates", "unban", "--kubeconfig", KUBECONFIG];
            args.extend(suspects.iter().map(String::as_str));
            smartup(self.control.host, &args)?.checked()?;
        }
        Ok(())
    }

    /// Ends the retry delay of a node, which lasts for hours after a failed update. Unlike
    /// `updates run`, this does not make the node the next canary.
    pub fn end_backoff(&self, host: &Host) -> Result<()> {
        let (node, patch) = (host.name(), json!({ "spec": { "retry": null } }));
        self.kubectl(&format!(
            "patch nodeupdate {node} --type=merge -p '{patch}'"
        ))
        .map(drop)
    }

    pub fn update_of(&self, host: &Host) -> Result<Value> {
        self.get(&format!("nodeupdate {}", host.name()))
    }

    /// Returns the latest entry of the node's update history, or null if the history is empty.
    pub fn last_run(&self, host: &Host) -> Result<Value> {
        Ok(self.update_of(host)?["status"]["history"][0].clone())
    }

    /// Waits until the node's latest history entry differs from `before` and no transaction is in
    /// progress. Returns the new entry.
    pub fn wait_for_update(&self, host: &Host, before: &Value) -> Result<Value> {
        until(
            &format!("an update of {} has finished", host.name()),
            WAIT_TIMEOUT * 2,
            || {
                let update = self.update_of(host)?;
                let run = update["status"]["history"][0].clone();
                Ok((run["transaction"] != before["transaction"]
                    && update["spec"]["transaction"].is_null())
                .then_some(run))
            },
        )
    }

    /// Waits until the node has completed the requested check for updates and lists exactly the
    /// `expected` packages.
    pub fn wait_for_available(&self, host: &Host, expected: &[&str]) -> Result<()> {
        let mut last = Value::Null;
        until(
            &format!("{} lists {expected:?}", host.name()),
            WAIT_TIMEOUT,
            || {
                last = self.update_of(host)?;
                let names: Vec<_> = last["status"]["packages"]["available"]
                    .as_array()
                    .map_or_default(Vec::as_slice)
                    .iter()
                    .map(|a| text(&a["name"]))
                    .collect();
                Ok(
                    (names == expected && last["status"]["check"] == last["spec"]["check"])
                        .then_some(()),
                )
            },
        )
        .with_context(|| format!("{last:#}"))
    }

    pub fn locks(&self) -> Result<Vec<Value>> {
        let mut leases = self.items("leases")?;
        leases.retain(|l| name(l).starts_with("smartup-update-"));
        Ok(leases)
    }

    /// Waits until all update Leases are released. Fails if a node is then still cordoned or has a
    /// transaction.
    pub fn wait_until_unlocked(&self) -> Result<()> {
        until("all update Leases are released", WAIT_TIMEOUT, || {
            Ok(self.locks()?.is_empty().then_some(()))
        })?;
        for node in self.items("nodes")? {
            let annotated = !node["metadata"]["annotations"]["smartup/cordoned"].is_null();
            ensure!(
                node["spec"]["unschedulable"] != true && !annotated,
                "{node:#}"
            );
        }
        for update in self.items("nodeupdates")? {
            ensure!(update["spec"]["transaction"].is_null(), "{update:#}");
        }
        Ok(())
    }

    /// Waits until all update Leases are released. Fails if a node is then still cordoned, has a
    /// transaction or has a deferred update.
    pub fn wait_until_idle(&self) -> Result<()> {
        self.wait_until_unlocked()?;
        let deferred: Vec<_> = self
            .items("nodeupdates")?
            .into_iter()
            .filter(|u| !u["spec"]["retry"].is_null())
            .collect();
        ensure!(deferred.is_empty(), "{deferred:#?}");
        Ok(())
    }

    /// Returns the `NodeUpdates`, Leases, Nodes, pods and operator logs as diagnostic text for a
    /// failed test.
    pub fn state(&self) -> String {
        let logs = |part: &str| {
            self.kubectl(&format!(
                "logs -l app.kubernetes.io/component={part} --tail 30 --prefix"
            ))
            .unwrap_or_else(|e| format!("{e:#}"))
        };
        let get = |description: &str| {
            self.kubectl(&format!("get {description}"))
                .unwrap_or_else(|e| format!("{e:#}"))
        };
        let mut updates = self.items("nodeupdates").unwrap_or_default();
        for update in &mut updates {
            update["metadata"] = json!({ "name": name(update) });
        }
        let parts = [
            format!("{updates:#?}"),
            get("leases"),
            get("nodes,pods -A -o wide"),
            logs("controller"),
            logs("agent"),
        ];
        parts.join("\n")
    }
}
