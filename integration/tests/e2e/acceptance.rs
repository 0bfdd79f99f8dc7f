//! Adopts, grows, patches and hands back clusters that the real installers created. These tests
//! need a real k3s and local copies of the installers. See `integration/README.md`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Variant, k3s_flags};
use serde_json::{Value, json};

use crate::common::installer::{
    AGENT_UNIT, SERVER_UNIT, TOKEN, add_server, adopt, allow_all_traffic, generate_config,
    is_active, kubectl, main_pid, original_files, restart, smartup_files, url, wait_for_lease,
    wait_for_nodes, wait_for_vip, workstation,
};
use crate::common::updating::{self, Admin, KERNEL, REQUEST_REBOOT};
use crate::common::{FILE, repository, vip_holders, wait_for_healthy_cluster};

/// A callback that runs a third-party k3s installer to create a cluster with h1 as the server and
/// h2 as the agent node. A second call runs the installer again, which restarts k3s.
type Installer<'a> = &'a dyn Fn() -> Result<()>;

/// An Ansible playbook that runs the k3s-ansible roles that install k3s. The role `prereq` is
/// omitted, because it needs python3-apt, which the lab hosts do not have.
const PLAYBOOK: &str = "- {hosts: k3s_cluster, roles: [airgap]}\n\
    - {hosts: server, roles: [k3s_server]}\n\
    - {hosts: agent, roles: [k3s_agent]}\n";

#[test]
#[ignore = "requires SMARTUP_LAB_K3S and SMARTUP_LAB_INSTALL_SH"]
fn a_cluster_from_the_install_script() -> Result<()> {
    let script = install_script()?;
    let lab = start_lab()?;
    let (server, agent) = (lab.host("h1")?, lab.host("h2")?);
    let run = |host: &Host, role: &str, env: &str| {
        host.write("/root/install.sh", 0o755, &script)?;
        host.sh(&format!(
            "INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_FORCE_RESTART=true K3S_TOKEN={TOKEN} {env} \
             timeout 300 /root/install.sh {role} {}",
            k3s_flags().join(" ")
        ))
    };
    adopt_grow_patch_and_release(&lab, &|| {
        run(server, "server", "")?;
        run(agent, "agent", &format!("K3S_URL={}", url(server))).map(drop)
    })
}

#[test]
#[ignore = "requires SMARTUP_LAB_K3S, SMARTUP_LAB_INSTALL_SH and SMARTUP_LAB_K3S_ANSIBLE"]
fn a_cluster_from_k3s_ansible() -> Result<()> {
    let (script, checkout) = (install_script()?, ansible_archive()?);
    let lab = start_lab()?;
    let [server, agent, _, laptop] = lab.hosts() else {
        bail!("the lab has four hosts")
    };
    repository::install(laptop, &["ansible-core"])?;
    laptop.write("/root/airgap/k3s-install.sh", 0o755, script)?;
    laptop.sh("cp /usr/local/bin/k3s /root/airgap/; mkdir /root/k3s-ansible")?;
    laptop
        .exec_with(["tar", "-x", "-C", "/root/k3s-ansible"], &checkout)?
        .checked()?;

    let output = laptop.run(["k3s", "--version"])?;
    let version = output.split_whitespace().nth(2);
    let group = |host: &Host| json!({ "hosts": { host.name(): { "ansible_host": host.ipv4() } } });
    let inventory = json!({ "k3s_cluster": {
        "children": { "server": group(server), "agent": group(agent) },
        "vars": {
            "ansible_user": "root",
            "airgap_dir": "/root/airgap",
            "api_endpoint": server.ipv4(),
            "k3s_version": version.context("k3s printed no version")?,
            "token": TOKEN,
            "extra_server_args": k3s_flags().join(" "),
            "extra_agent_args": k3s_flags().join(" "),
        },
    }});
    laptop.write("/root/k3s-ansible/lab.json", 0o600, inventory.to_string())?;
    laptop.write("/root/k3s-ansible/lab.yml", 0o600, PLAYBOOK)?;
    adopt_grow_patch_and_release(&lab, &|| {
        let playbook = "cd /root/k3s-ansible
            LC_ALL=C.UTF-8 ANSIBLE_COLLECTIONS_PATH=collections timeout 600 ansible-playbook -i lab.json lab.yml";
        laptop.sh(playbook).map(drop)
    })
}

fn required_path(variable: &str) -> Result<PathBuf> {
    let value = std::env::var_os(variable)
        .filter(|value| !value.is_empty())
        .with_context(|| format!("{variable} is not set"))?;
    Ok(value.into())
}

fn install_script() -> Result<Vec<u8>> {
    let path = required_path("SMARTUP_LAB_INSTALL_SH")?;
    std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns a tar archive of the k3s-ansible checkout, including the collection that the roles use.
fn ansible_archive() -> Result<Vec<u8>> {
    let checkout = required_path("SMARTUP_LAB_K3S_ANSIBLE")?;
    let collection = "collections/ansible_collections/ansible/utils";
    let output = Command::new("tar")
        .args(["-c", "--dereference", "-C"])
        .arg(&checkout)
        .args(["ansible.cfg", "roles", collection])
        .output()
        .context("cannot run tar")?;
    ensure!(
        output.status.success(),
        "cannot archive {}: {}",
        checkout.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output.stdout)
}

/// Starts three hosts for the cluster and the workstation h4.
fn start_lab() -> Result<Lab> {
    required_path("SMARTUP_LAB_K3S")?;
    Lab::up(&LabSpec::hosts(3).and(1, Variant::Plain))
}

fn adopt_grow_patch_and_release(lab: &Lab, install: Installer<'_>) -> Result<()> {
    let [server, agent, added, laptop] = lab.hosts() else {
        bail!("the lab has four hosts")
    };
    let control = workstation(lab, laptop.name())?;
    let units = [(server, SERVER_UNIT), (agent, AGENT_UNIT)];
    let files = || -> Result<[String; 2]> { Ok([original_files(server)?, original_files(agent)?]) };
    allow_all_traffic(server)?;
    allow_all_traffic(agent)?;
    install()?;
    wait_for_nodes(server, 2)?;
    kubectl(server, "create configmap before --from-literal=a=b")?;

    let (installed, agent_pid) = (files()?, main_pid(agent, AGENT_UNIT)?);
    generate_config(&control)?.checked()?;
    ensure!(adopt(&control)? == ["changed"; 2]);
    ensure!(files()? == installed && main_pid(agent, AGENT_UNIT)? == agent_pid);

    install()?;
    wait_for_nodes(server, 2)?;
    wait_for_vip(server)?;
    wait_for_lease(server, server)?;
    wait_for_lease(server, agent)?;
    ensure!(adopt(&control)? == ["unchanged"; 2]);
    let installed = files()?;

    let adopted_hosts = laptop.read(FILE)?;
    add_server(&control, added)?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[server, added], &[agent])?;
    control.ensure_converged()?;

    updating::repository(agent)?;
    let admin = Admin::enable(control)?;
    patch(&admin, agent).with_context(|| admin.state())?;
    let control = admin.control;

    control.run("disable", &["--yes"])?.checked()?;
    control
        .run("remove", &["--yes", &added.ipv4().to_string()])?
        .checked()?;
    control.write_config(&adopted_hosts)?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    control.run("reset", &["--yes"])?.checked()?;
    for (host, unit) in units {
        ensure!(is_active(host, unit)?, "{unit} is not active");
        let left = smartup_files(host)?;
        ensure!(left.is_empty(), "{}: {left:?}", host.name());
        restart(server, host, unit)?;
    }
    wait_for_nodes(server, 2)?;
    ensure!(files()? == installed && vip_holders(&[server, added])?.is_empty());
    ensure!(kubectl(server, "get configmap before -o jsonpath={.data.a}")? == "b");
    Ok(())
}

/// Publishes a kernel update on `host`, and waits until the operator has installed the update and
/// rebooted the host.
fn patch(admin: &Admin<'_>, host: &Host) -> Result<()> {
    updating::release(host, KERNEL, 2, REQUEST_REBOOT)?;
    admin.updates(&["check"])?;
    let run = admin.wait_for_update(host, &Value::Null)?;
    ensure!(run["failure"].is_null() && run["rebooted"] == true, "{run}");
    ensure!(updating::version(host, KERNEL)? == "2 installed");
    admin.wait_until_idle()
}
