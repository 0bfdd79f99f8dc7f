//! Creates a cluster with the Ansible role on hosts with ufw, checks the pod traffic, and joins
//! another node with the cloud-init example.

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::steps;
use integration::{Host, Lab, LabSpec, Variant, smartup_command, until};
use serde_json::json;

use crate::common::installer::kubectl;
use crate::common::reader::PageReader;
use crate::common::release::root;
use crate::common::{
    Control, WAIT_TIMEOUT, create_join_token, enable_ufw, in_parallel, install,
    wait_for_healthy_cluster,
};

/// Moves the host's smartup into a tarball with the layout of `deploy/package/pack`, and prints the
/// checksum of the tarball.
const PACK_SCRIPT: &str = "
    mkdir -p /srv/release/completions; cd /srv
    mv /usr/local/bin/smartup release/
    touch release/completions/smartup
    tar -I 'gzip -1' -cf smartup.tar.gz release
    sha256sum smartup.tar.gz | cut -d ' ' -f 1";

/// The cloud-init settings that preserve the network and the name of a lab host.
const CLOUD_SETTINGS: &str = "datasource_list: [NoCloud]
network: {config: disabled}
preserve_hostname: true
locale: false
";

#[test]
fn ansible_and_cloud_init_build_a_cluster_with_ufw() -> Result<()> {
    let spec = LabSpec::hosts(0).and(3, Variant::Plain);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let [h1, h2, h3] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    in_parallel([h1, h2].map(|host| move || enable_ufw(host)))?;

    run_playbook(&lab, h3).context("Ansible")?;
    wait_for_healthy_cluster(&[h1], &[h2])?;
    let labeled = kubectl(h1, "get nodes -l disk=ssd -o name")?;
    ensure!(labeled == "node/h2\n", "labeled nodes: {labeled}");

    check_pod_traffic(h1, h2).context("ufw")?;

    join_with_cloud_init(h3, h1).context("cloud-init")?;
    wait_for_healthy_cluster(&[h1], &[h2, h3])
}

/// Runs the playbook of the guide in check mode, and then twice without check mode.
fn run_playbook(lab: &Lab, workstation: &Host) -> Result<()> {
    install(workstation, &["ansible-core"])?;
    Control::on(lab, workstation.name(), "")?;
    for file in [
        "defaults/main.yaml",
        "tasks/main.yaml",
        "templates/cluster.yaml.j2",
    ] {
        let path = format!("ansible/roles/smartup/{file}");
        let content = std::fs::read(root().join("deploy").join(&path))?;
        workstation.write(&format!("/usr/share/smartup/{path}"), 0o644, content)?;
    }

    let [ansible] = steps(include_str!("../../../docs/guides/setup/integrations.md"))?;
    let locale = [("$ ansible", "$ LC_ALL=C.UTF-8 ansible")];
    PageReader::on(lab, workstation).run_page_with(&ansible, &locale)
}

/// Checks that a pod on each node reaches the pod on the other node, directly and through a Service.
fn check_pod_traffic(server: &Host, agent: &Host) -> Result<()> {
    for node in [server, agent] {
        start_web_pod(server, node.name())?;
    }
    kubectl(server, "wait pod --all --for=condition=Ready --timeout=3m")?;

    let request = |from: &Host, address: &str| {
        let curl = "nsenter -n -t $(pgrep -of ^httpd) curl -fsS --max-time 3 http://$0:8080/";
        from.exec(["sh", "-c", curl, address])
    };
    let address_of = |node: &Host, kind: &str, field: &str| {
        let name = node.name();
        kubectl(
            server,
            &format!("get {kind} {name} -o jsonpath={{{field}}}"),
        )
    };
    for (from, to) in [(server, agent), (agent, server)] {
        for (kind, field) in [("pod", ".status.podIP"), ("service", ".spec.clusterIP")] {
            let address = address_of(to, kind, field)?;
            let description = format!("the pod on {} reaches the other {kind}", from.name());
            until(&description, WAIT_TIMEOUT, || {
                let response = request(from, &address)?;
                ensure!(response.stdout.trim() == to.name(), "{response:?}");
                Ok(Some(()))
            })?;
        }
    }

    // A failure without smartup's rule for VXLAN shows that ufw filters this traffic.
    agent.sh("ufw delete allow 8472/udp")?;
    let blocked = request(server, &address_of(agent, "pod", ".status.podIP")?)?;
    ensure!(!blocked.ok(), "ufw does not filter the pod traffic");
    agent.sh("ufw allow 8472/udp").map(drop)
}

/// Creates a pod on `node` and a Service, both named after the node. The pod responds with its name.
fn start_web_pod(server: &Host, node: &str) -> Result<()> {
    let container = json!({
        "name": "web", "image": "docker.io/library/busybox:test", "imagePullPolicy": "Never",
        "args": ["sh", "-c", "hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": node, "labels": { "node": node } },
        "spec": { "nodeName": node, "containers": [container] },
    });
    server.write("/root/pod.json", 0o600, pod.to_string())?;

    // The API rejects a pod until the default ServiceAccount exists.
    until("the pod is created", WAIT_TIMEOUT, || {
        kubectl(server, "apply -f /root/pod.json").map(Some)
    })?;
    kubectl(server, &format!("expose pod {node} --port 8080")).map(drop)
}

/// Removes smartup from `machine`, and boots the machine with the cloud-init example as user data.
fn join_with_cloud_init(machine: &Host, server: &Host) -> Result<()> {
    install(machine, &["cloud-init"])?;
    let checksum = machine.sh(PACK_SCRIPT)?;
    let user_data = include_str!("../../../deploy/cloud-init/agent.yaml")
        .replace("TARBALL_URL", "file:///srv/smartup.tar.gz")
        .replace("TARBALL_SHA256", checksum.trim())
        .replace("smartup join", &smartup_command(&["join"]).join(" "))
        .replace("JOIN_TOKEN", &create_join_token(server, "agent")?);

    let seed = "/var/lib/cloud/seed/nocloud";
    machine.write(&format!("{seed}/user-data"), 0o600, user_data)?;
    machine.write(&format!("{seed}/meta-data"), 0o600, "instance-id: lab\n")?;
    machine.write("/etc/cloud/cloud.cfg.d/99-lab.cfg", 0o644, CLOUD_SETTINGS)?;
    machine.sh(&format!("cloud-init schema --config-file {seed}/user-data"))?;

    machine.reboot()?;
    let result = until("cloud-init has finished", WAIT_TIMEOUT, || {
        machine.read("/run/cloud-init/result.json").map(Some)
    })?;
    let log = machine.read("/var/log/cloud-init-output.log")?;
    // The module `scripts_user` runs `runcmd`. Other modules can fail in a container.
    ensure!(!result.contains("scripts"), "{result}\n{log}");
    kubectl(server, &format!("get node {}", machine.name())).context(log)?;
    machine.sh("test ! -e /run/agent.token").map(drop)
}
