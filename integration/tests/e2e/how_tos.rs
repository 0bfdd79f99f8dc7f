//! Runs the commands of the how-to guides in a realistic order.

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::steps;
use integration::{Lab, LabSpec, Variant, smartup_command, until};
use serde_json::{Value, json};

use crate::common;
use crate::common::reader::PageReader;
use crate::common::snapshot_store::{IDENTITY, RECIPIENT, create_backup_target, stored};
use crate::common::updating::{Admin, install_command, release, repository, version};
use crate::common::{CLUSTER, Control, WAIT_TIMEOUT, smartup_ok, wait_for_healthy_cluster, yaml};

#[test]
fn host_by_host() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, laptop] = lab.hosts() else {
        bail!("there are five hosts")
    };
    for host in lab.hosts() {
        Control::on(&lab, host.name(), &yaml("", &CLUSTER))?;
    }
    let reader = PageReader::on(&lab, laptop);
    let [init, join] = ["init", "join"].map(|command| smartup_command(&[command]).join(" "));
    let flags = [("smartup init", init.as_str()), ("smartup join", &join)];
    let [first, with_join_token, with_server_token] =
        steps(include_str!("../../../docs/guides/setup/init-and-join.md"))?;
    reader.run_page_with(&(first + &with_join_token), &flags)?;
    h3.write(
        "/root/token",
        0o600,
        h1.read("/var/lib/rancher/k3s/server/token")?,
    )?;
    reader.run_page_with(&with_server_token, &flags)?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;

    reader.run_page(include_str!("../../../docs/guides/setup/kubeconfig.md"))?;
    reader.run_page(include_str!("../../../docs/reference/output.md"))?;
    smartup_ok(h1, &["token", "rotate", "--yes"])?;
    for server in ["h2", "h3"] {
        reader.run_page_with(
            include_str!("../../../docs/guides/operations/tokens.md"),
            &[("node2", server)],
        )?;
    }
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])
}

#[test]
fn from_one_file() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).and(1, Variant::Plain))?;
    let (server, control) = (lab.host("h1")?, Control::on(&lab, "h2", "")?);
    let laptop = control.host;
    let reader = PageReader::on(&lab, laptop);
    reader.run_page(include_str!("../../../docs/guides/setup/cluster-config.md"))?;
    let [example, apply] = steps(include_str!("../../../docs/guides/setup/apply.md"))?;
    reader.run_page(&example)?;
    let schedule = format!(
        "snapshots: {{recipients: [{RECIPIENT}], targets: [{}]}}",
        create_backup_target(laptop)?
    );
    control.write_config(&yaml(&schedule, &CLUSTER[..1]))?;
    reader.run_page(&apply)?;

    let [from_server, from_store] = steps(include_str!(
        "../../../docs/guides/operations/disaster-recovery.md"
    ))?;
    laptop.write("/root/key.txt", 0o600, IDENTITY)?;
    common::create_secret(server, "kept")?;
    smartup_ok(server, &["snapshot", "save", "--upload"])?;
    let file = stored(laptop)?.pop().context("no snapshot")?;

    // The restore starts from an empty host, which has a new SSH host key.
    server.power_cut()?;
    server.wipe()?;
    server.power_on()?;
    server.wait_ready()?;
    Control::on(&lab, laptop.name(), &yaml(&schedule, &CLUSTER[..1]))?;
    reader.run_page_with(
        &from_store,
        &[(
            "3f9a0c1b7d2e4a60-20261222T183342Z-node1",
            file.trim_end_matches(".tar.age"),
        )],
    )?;
    wait_for_healthy_cluster(&[server], &[])?;
    common::ensure_secret_readable(server, "kept")?;

    control.write_config(&yaml("", &CLUSTER[..1]))?;
    control.apply_ok(&[])?;
    smartup_ok(server, &["snapshot", "save", "--name", "mine"])?;
    let name = server.sh("ls /var/lib/rancher/k3s/server/db/snapshots | grep -m 1 ^mine")?;
    reader.run_page_with(&from_server, &[("smartup-h1-1790000000", name.trim())])?;

    // The lab cannot reach the k3s release channels.
    laptop.sh(
        "cd; cp /usr/local/bin/k3s newer; printf '\\nlab-k3s-release=v1.37.99+k3s1\\n' >> newer",
    )?;
    reader.run_page_with(
        include_str!("../../../docs/guides/updates/upgrade.md"),
        &[("--to stable", "--k3s-binary ./newer")],
    )?;
    ensure!(server.sh("k3s --version")?.contains("v1.37.99"));

    follows_a_repository(&reader)?;
    until("the commit is applied", WAIT_TIMEOUT, || {
        Ok(smartup_ok(server, &["status"])?
            .contains("(first): applied")
            .then_some(()))
    })
}

fn follows_a_repository(reader: &PageReader<'_>) -> Result<()> {
    let laptop = reader.laptop;
    common::install(laptop, &["git"])?;
    laptop.write(
        "/etc/systemd/system/smartup-apply@.service",
        0o644,
        include_str!("../../../deploy/package/smartup-apply@.service"),
    )?;
    // New users get the SSH key that the hosts accept.
    laptop.sh(
        "cp -r /root/.ssh /etc/skel; git config --system safe.directory '*'
        git init -q /srv/cluster; cd /srv/cluster; cp /root/cluster.yaml .; git add .
        git -c user.name=me -c user.email=me@example.com commit -qm first",
    )?;
    reader.run_page_with(
        include_str!("../../../docs/guides/setup/apply-from-git.md"),
        &[("git@git.example.org:ops/cluster.git", "/srv/cluster")],
    )
}

#[test]
fn manage_updates_guides() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, laptop] = lab.hosts() else {
        bail!("there are three hosts")
    };
    let control = Control::on(
        &lab,
        "h3",
        &yaml("", &["h1, role: server", "h2, role: agent"]),
    )?;
    control.apply_ok(&[])?;
    control.install_kubectl()?;
    let admin = Admin::enable(control)?;
    let reader = PageReader::on(&lab, laptop);

    let [plan, approve, diagnose, edit, refused_resume, rest @ ..] = steps::<9>(include_str!(
        "../../../docs/guides/updates/manage-updates.md"
    ))?;
    reader.run_page(&plan)?;
    repository(h2)?;
    release(h2, "other", 2, "true")?;
    admin.updates(&["check"])?;
    admin.wait_for_available(h2, &["other=2"])?;
    let shown: Value = serde_json::from_str(&admin.updates(&["plan", "-o", "json"])?)?;
    ensure!(shown["needsApproval"] == true, "{shown:#}");
    let name = shown["plan"].as_str().context("no plan")?;
    reader.run_page_with(&approve, &[("6a09c95b9d92", name)])?;
    admin.wait_for_update(h2, &Value::Null)?;
    ensure!(version(h2, "other")? == "2 installed");

    for host in [h1, h2] {
        install_command(host, "clean-images", "true")?;
    }
    reader.run_page(include_str!(
        "../../../docs/guides/operations/node-maintenance.md"
    ))?;
    let non_interactive = [("$ kubectl", "$ KUBE_EDITOR=true kubectl")];
    reader.run_page_with(&(diagnose + &edit), &non_interactive)?;

    // The page shows the error for a suspension that Helm manages.
    admin.kubectl(
        r#"patch updatemanager default --field-manager=helm --type=merge -p '{"spec":{"suspend":true}}'"#,
    )?;
    reader.run_page_with(&refused_resume, &[("$ smartup", "$ ! smartup")])?;
    admin.spec(&json!({ "suspend": false }))?;

    reader.run_page(&rest.concat())?;
    reader.run_page(include_str!(
        "../../../docs/guides/updates/enable-updates.md"
    ))?;
    reader.run_page_with(
        include_str!("../../../docs/guides/updates/update-groups.md"),
        &[("dev.yaml", "cluster.yaml")],
    )
}
