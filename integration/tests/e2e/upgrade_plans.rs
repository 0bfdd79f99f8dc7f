//! Tests that the operator runs the example Plans of system-upgrade-controller unchanged. The test
//! builds stub images with the names that the Plans specify.

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::follow;
use integration::{Host, until};
use serde_json::Value;

use crate::common::updating::{Admin, KUBECONFIG, text};
use crate::common::{Control, SMALL_CLUSTER, WAIT_TIMEOUT, in_parallel, small_cluster, yaml};

const PAGE: &str = include_str!("../../../docs/guides/updates/upgrade-plans.md");

/// A shell script that builds and imports a stub image based on the lab's image. Each stub command
/// logs the uptime, the Plan and its arguments to `/root/plans` on the host.
const IMAGE: &str = r#"set -e
cd $(mktemp -d)
tar -xf /usr/share/lab/images.tar
mkdir root
tar -xf */layer.tar -C root
for binary in prepare upgrade k3os; do
    cat > root/bin/$binary << 'END'
#!/bin/sh
read up _ < /proc/uptime
echo "$up $SYSTEM_UPGRADE_PLAN_NAME $SYSTEM_UPGRADE_PLAN_LATEST_VERSION ${0##*/} $*" >> /host/root/plans
END
    chmod 755 root/bin/$binary
done
tar -cf layer.tar -C root .
printf '{"architecture":"amd64","os":"linux","config":{"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"Cmd":["/bin/upgrade"]},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' $(sha256sum < layer.tar | cut -d ' ' -f 1) > config.json
printf '[{"Config":"config.json","RepoTags":["%s","%s","%s","%s"],"Layers":["layer.tar"]}]' \
    rancher/k3s-upgrade:v1.20.11-k3s1 rancher/k3os:v0.10.0 alpine:3.11 ubuntu:bionic > manifest.json
tar -cf image.tar config.json layer.tar manifest.json
k3s ctr images import image.tar
"#;

/// The manifests of the two example Plans of system-upgrade-controller that upgrade k3s, first on
/// the servers and then on the agent nodes.
const K3S: &str = r#"
apiVersion: upgrade.cattle.io/v1
kind: Plan
metadata: {name: k3s-server, namespace: system-upgrade, labels: {k3s-upgrade: server}}
spec:
  concurrency: 1
  version: v1.20.11+k3s1
  nodeSelector:
    matchExpressions:
    - {key: k3s-upgrade, operator: Exists}
    - {key: k3s-upgrade, operator: NotIn, values: ["disabled", "false"]}
    - {key: k3os.io/mode, operator: DoesNotExist}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
  serviceAccountName: system-upgrade
  cordon: true
  upgrade: {image: rancher/k3s-upgrade}
---
apiVersion: upgrade.cattle.io/v1
kind: Plan
metadata: {name: k3s-agent, namespace: system-upgrade, labels: {k3s-upgrade: agent}}
spec:
  concurrency: 2
  version: v1.20.11+k3s1
  nodeSelector:
    matchExpressions:
    - {key: k3s-upgrade, operator: Exists}
    - {key: k3s-upgrade, operator: NotIn, values: ["disabled", "false"]}
    - {key: k3os.io/mode, operator: DoesNotExist}
    - {key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}
  serviceAccountName: system-upgrade
  prepare: {image: rancher/k3s-upgrade, args: [prepare, k3s-server]}
  drain: {force: true, skipWaitForDeleteTimeout: 60}
  upgrade: {image: rancher/k3s-upgrade}
"#;

/// The manifests of the example Plan of system-upgrade-controller that runs a script from a Secret
/// on the host. Only the content of the script differs from the upstream example.
const BIONIC: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: bionic, namespace: system-upgrade}
type: Opaque
stringData:
  curl: 7.58.0-2ubuntu3.14
  upgrade.sh: |
    #!/bin/sh
    set -e
    secrets=$(dirname $0)
    cat $secrets/curl >> /root/bionic
---
apiVersion: upgrade.cattle.io/v1
kind: Plan
metadata: {name: bionic, namespace: system-upgrade}
spec:
  concurrency: 2
  nodeSelector:
    matchExpressions:
    - {key: plan.upgrade.cattle.io/bionic, operator: Exists}
  serviceAccountName: system-upgrade
  secrets:
  - {name: bionic, path: /host/run/system-upgrade/secrets/bionic}
  drain: {force: true}
  version: bionic
  upgrade:
    image: ubuntu
    command: ["chroot", "/host"]
    args: ["sh", "/run/system-upgrade/secrets/bionic/upgrade.sh"]
"#;

/// The example Plan from the README of system-upgrade-controller, which uses a separate namespace.
const K3OS: &str = r#"
apiVersion: upgrade.cattle.io/v1
kind: Plan
metadata: {name: k3os-latest, namespace: k3os-system}
spec:
  concurrency: 1
  channel: https://github.com/rancher/k3os/releases/latest
  version: v0.10.0
  nodeSelector:
    matchExpressions:
    - {key: plan.upgrade.cattle.io/k3os-latest, operator: Exists}
    - {key: k3os.io/mode, operator: Exists}
    - {key: k3os.io/mode, operator: NotIn, values: ["live"]}
  serviceAccountName: k3os-upgrade
  tolerations:
  - {key: kubernetes.io/arch, effect: NoSchedule, operator: Equal, value: amd64}
  - {key: kubernetes.io/arch, effect: NoSchedule, operator: Equal, value: arm64}
  - {key: kubernetes.io/arch, effect: NoSchedule, operator: Equal, value: s390x}
  prepare:
    image: alpine:3.11
    command: [sh, -c]
    args: ["echo '### ENV ###'; env | sort; echo '### RUN ###'; find /run/system-upgrade | sort"]
  drain: {force: true}
  cordon: true
  upgrade:
    image: rancher/k3os
    command: [k3os, --debug]
    args:
    - upgrade
    - --kernel
    - --rootfs
    - --remount
    - --sync
    - --reboot
    - --lock-file=/host/run/k3os/upgrade.lock
    - --source=/k3os/system
    - --destination=/host/k3os/system
"#;

/// Returns the stub commands that ran on `host` for `plan`, each with the uptime in seconds at the
/// time of the call.
fn calls(host: &Host, plan: &str) -> Result<Vec<(f64, String)>> {
    let log = host.sh("cat /root/plans 2> /dev/null || true")?;
    let call = |line: &str| {
        let (up, rest) = line.split_once(' ')?;
        let call = rest.strip_prefix(plan)?.strip_prefix(' ')?;
        Some((up.parse().ok()?, call.trim().to_owned()))
    };
    Ok(log.lines().filter_map(call).collect())
}

fn apply(admin: &Admin<'_>, objects: &str) -> Result<()> {
    let file = "/root/plans.yaml";
    let control = admin.control.host;
    control.write(file, 0o600, objects)?;
    // Each object specifies its namespace.
    let apply = format!("KUBECONFIG={KUBECONFIG} k3s kubectl apply -f {file}");
    control.sh(&apply).map(drop)
}

/// Waits until a Plan has completed on all its nodes, and returns the status of the Plan.
fn wait_until_complete(admin: &Admin<'_>, namespace: &str, plan: &str) -> Result<Value> {
    let resource = format!("plan -n {namespace} {plan}");
    until(
        &format!("the Plan {plan} is complete"),
        WAIT_TIMEOUT * 2,
        || {
            let status = admin.get(&resource)?["status"].clone();
            let is_complete = status["conditions"].as_array().is_some_and(|conditions| {
                conditions
                    .iter()
                    .any(|c| c["type"] == "Complete" && c["status"] == "True")
            });
            Ok(is_complete.then_some(status))
        },
    )
    .with_context(|| {
        format!(
            "{:#}\n{}",
            admin.get(&resource).unwrap_or_default(),
            admin.state()
        )
    })
}

#[test]
fn plans_run_unchanged() -> Result<()> {
    let lab = small_cluster()?;
    let [h1, h2, _] = lab.hosts() else {
        bail!("there are three hosts")
    };
    in_parallel([h1, h2].map(|host| move || host.sh(IMAGE)))?;
    let admin = Admin::enable(Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?)?;
    ensure!(
        admin.kubectl("get plans -A").is_err(),
        "upgrade Plans were not enabled"
    );
    let (control, namespace) = (&admin.control, "system-upgrade");
    control.install_kubectl()?;
    let deployment =
        "create deployment system-upgrade-controller --image docker.io/library/busybox:test";
    control.host.sh(&format!(
        "kubectl create namespace {namespace}; kubectl -n {namespace} {deployment} -- sleep 36000"
    ))?;
    let follow = |page| follow(&lab, control.host, page, &[("node4", "h2")]);
    let (deploying, example) = PAGE
        .split_once("## Run a Plan in another namespace")
        .context("the page has no example")?;
    follow(deploying)?;

    // The server is upgraded before the agent node, which is drained.
    admin.kubectl("label nodes --all k3s-upgrade=true")?;
    apply(&admin, K3S)?;
    let status = wait_until_complete(&admin, "system-upgrade", "k3s-server")?;
    ensure!(status["latestVersion"] == "v1.20.11-k3s1", "{status:#}");
    wait_until_complete(&admin, "system-upgrade", "k3s-agent")?;
    let server_calls = calls(h1, "k3s-server")?;
    let [(upgraded, call)] = &server_calls[..] else {
        bail!("{server_calls:?}")
    };
    ensure!(call == "v1.20.11-k3s1 upgrade", "{call}");
    let agent_calls = calls(h2, "k3s-agent")?;
    let [(prepared, prepare), (_, upgrade)] = &agent_calls[..] else {
        bail!("{agent_calls:?}")
    };
    ensure!(
        prepare == "v1.20.11-k3s1 prepare k3s-server" && upgrade == "v1.20.11-k3s1 upgrade",
        "{agent_calls:?}"
    );
    ensure!(
        prepared > upgraded,
        "the agent node was upgraded before a server"
    );
    let node = admin.get("node h2")?;
    let label = &node["metadata"]["labels"]["plan.upgrade.cattle.io/k3s-server"];
    ensure!(label.is_null(), "{node:#}");
    ensure!(!text(&node["metadata"]["labels"]["plan.upgrade.cattle.io/k3s-agent"]).is_empty());

    // The script from the Secret runs again when the Secret changes.
    admin.kubectl("label node h2 plan.upgrade.cattle.io/bionic=true")?;
    apply(&admin, BIONIC)?;
    let status = wait_until_complete(&admin, "system-upgrade", "bionic")?;
    ensure!(h2.read("/root/bionic")? == "7.58.0-2ubuntu3.14");
    apply(&admin, &BIONIC.replace("ubuntu3.14", "ubuntu3.15"))?;
    until(
        "the Plan has a new hash for the changed Secret",
        WAIT_TIMEOUT,
        || {
            let now = admin.get("plan -n system-upgrade bionic")?;
            Ok((now["status"]["latestHash"] != status["latestHash"]).then_some(()))
        },
    )?;
    wait_until_complete(&admin, "system-upgrade", "bionic")?;
    ensure!(h2.read("/root/bionic")?.ends_with("ubuntu3.15"));
    admin.wait_until_idle()?;
    // A foreground deletion must finish, although the component that removes the finalizer is not
    // an administrator.
    admin.kubectl("delete plan -n system-upgrade bionic --cascade=foreground --wait=false")?;
    until("the Plan is deleted", WAIT_TIMEOUT, || {
        let plans = admin.items("plans -n system-upgrade")?;
        Ok((plans.len() == 2).then_some(()))
    })?;
    // The image of the agent Plan waits for the server Plan, so the service account must be able to
    // read Plans.
    let account = "--as=system:serviceaccount:system-upgrade:system-upgrade";
    admin.kubectl(&format!(
        "auth can-i get plans.upgrade.cattle.io -n system-upgrade {account}"
    ))?;

    // Run the example from the README, which needs another namespace.
    control.host.write("/root/k3os-latest.yaml", 0o600, K3OS)?;
    follow(example)?;
    let agent_calls = calls(h2, "k3os-latest")?;
    ensure!(
        agent_calls.len() == 1 && agent_calls[0].1.contains("k3os --debug upgrade --kernel"),
        "{agent_calls:?}"
    );
    admin.wait_until_idle()?;

    // Plans that users created remain after the operator is removed.
    admin.control.run("disable", &["--yes"])?.checked()?;
    ensure!(admin.items("plans -A")?.len() == 3);
    ensure!(
        admin
            .kubectl("get role -n k3os-system smartup-controller")
            .is_err()
    );
    Ok(())
}
