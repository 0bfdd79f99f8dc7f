//! Tests the integrations with the files of a release: Ansible creates a cluster, cloud-init joins
//! a machine to the cluster, and kubectl runs the plugin.

use std::fs;

use anyhow::{Result, bail, ensure};
use integration::page::steps;
use integration::{Host, Lab, LabSpec, Variant, smartup_command, until};

use crate::common::reader::PageReader;
use crate::common::release::pack;
use crate::common::repository::install;
use crate::common::{
    Control, FILE, WAIT_TIMEOUT, create_join_token, in_parallel, smartup_ok,
    wait_for_healthy_cluster, yaml,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Boots `machine` with the cloud-init example as user data, and checks that the machine joins as
/// an agent node. `laptop` serves the release tarball.
fn join_with_cloud_init(machine: &Host, laptop: &Host, join_token: &str) -> Result<()> {
    let _server = laptop.spawn(["python3", "-m", "http.server", "-d", "/srv", "8000"])?;
    let sum = laptop.sh("sha256sum /srv/smartup.tar.gz")?;
    let user_data = laptop
        .read("/usr/share/smartup/cloud-init/agent.yaml")?
        .replace(
            "TARBALL_URL",
            &format!("http://{}:8000/smartup.tar.gz", laptop.ipv4()),
        )
        .replace("TARBALL_SHA256", &sum[..64])
        .replace(" --k3s-version v1.36.3+k3s1", "")
        .replace("smartup join", &smartup_command(&["join"]).join(" "))
        .replace("JOIN_TOKEN", join_token);
    let seed = "/var/lib/cloud/seed/nocloud";
    machine.run(["mkdir", "-p", seed])?;
    machine.write(&format!("{seed}/user-data"), 0o600, user_data)?;
    machine.write(&format!("{seed}/meta-data"), 0o600, "instance-id: lab\n")?;
    let lab_settings = "datasource_list: [NoCloud]\nnetwork: {config: disabled}\npreserve_hostname: true\nlocale: false\n";
    machine.write("/etc/cloud/cloud.cfg.d/99-lab.cfg", 0o644, lab_settings)?;
    machine.sh(&format!("cloud-init schema --config-file {seed}/user-data"))?;
    machine.reboot()?;
    until("cloud-init has finished", WAIT_TIMEOUT * 2, || {
        machine.read("/run/cloud-init/result.json").map(Some)
    })?;
    machine.sh("grep 'is an agent node' /var/log/cloud-init-output.log || ! cat /var/log/cloud-init-output.log")?;
    machine.sh("test ! -e /run/agent.token").map(drop)
}

#[test]
fn ansible_cloud_init_and_kubectl() -> Result<()> {
    let [plugin, ansible] = steps(include_str!("../../../docs/guides/integrations.md"))?;
    let release = tempfile::tempdir()?;
    pack("pack", &["x86_64"], release.path())?;
    let lab = Lab::up(&LabSpec::hosts(2).and(2, Variant::Plain).without_smartup())?;
    let [h1, h2, machine, laptop] = lab.hosts() else {
        bail!("there are four hosts")
    };
    in_parallel(
        [(machine, "cloud-init"), (laptop, "ansible-core")]
            .map(|(host, package)| move || install(host, &[package])),
    )?;
    for (file, to) in [
        (format!("smartup_{VERSION}-1_amd64.deb"), "/srv/smartup.deb"),
        (
            format!("smartup-{VERSION}-x86_64.tar.gz"),
            "/srv/smartup.tar.gz",
        ),
    ] {
        laptop.write(to, 0o644, fs::read(release.path().join(file))?)?;
    }
    laptop.sh("dpkg --install /srv/smartup.deb")?;
    let control = Control::on(&lab, laptop.name(), &yaml("", &["h1, role: server"]))?;
    control.install_kubectl()?;
    let reader = PageReader::on(&lab, laptop);

    reader.run_page_with(&ansible, &[("$ ansible", "$ LC_ALL=C.UTF-8 ansible")])?;
    ensure!(h1.sh("k3s kubectl get nodes -l disk=ssd -o name")? == "node/h2\n");
    laptop.sh("scp /usr/bin/smartup h1:/usr/local/bin/")?;
    join_with_cloud_init(machine, laptop, &create_join_token(h1, "agent")?)?;
    wait_for_healthy_cluster(&[h1], &[h2, machine])?;

    smartup_ok(h1, &["enable-updates", "--yes", "--any-time"])?;
    control.run("kubeconfig", &["--merge"])?.checked()?;
    // The plugin must use the kubeconfig and ignore this invalid cluster config.
    laptop.write(FILE, 0o644, "invalid")?;
    reader.run_page(&plugin)
}
