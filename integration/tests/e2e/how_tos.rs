//! The commands of the how-to pages, typed in an order in which they make sense.

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::steps;
use integration::{Lab, LabSpec, Variant, smartup_command, until};
use serde_json::Value;

use crate::common;
use crate::common::reader::PageReader;
use crate::common::snapshot_store::{IDENTITY, RECIPIENT, make_store, stored};
use crate::common::updating::{Admin, put_command, release, repository, version};
use crate::common::{CLUSTER, Control, LONG, done, is_one_cluster, yaml};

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
    let [first, by_ticket, by_token] =
        steps(include_str!("../../../docs/guides/init-and-join.md"))?;
    reader.follows_with(&(first + &by_ticket), &flags)?;
    h3.write(
        "/root/token",
        0o600,
        h1.read("/var/lib/rancher/k3s/server/token")?,
    )?;
    reader.follows_with(&by_token, &flags)?;
    is_one_cluster(&[h1, h2, h3], &[h4])?;

    reader.follows(include_str!("../../../docs/guides/kubeconfig.md"))?;
    reader.follows(include_str!("../../../docs/reference/output.md"))?;
    done(h1, &["token", "rotate", "--yes"])?;
    for server in ["h2", "h3"] {
        reader.follows_with(
            include_str!("../../../docs/guides/tokens.md"),
            &[("node2", server)],
        )?;
    }
    is_one_cluster(&[h1, h2, h3], &[h4])
}

#[test]
fn from_one_file() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).and(1, Variant::Plain))?;
    let (server, control) = (lab.host("h1")?, Control::on(&lab, "h2", "")?);
    let laptop = control.host;
    let reader = PageReader::on(&lab, laptop);
    reader.follows(include_str!("../../../docs/guides/cluster-config.md"))?;
    let [example, apply] = steps(include_str!("../../../docs/guides/apply.md"))?;
    reader.follows(&example)?;
    let schedule = format!(
        "snapshots: {{recipients: [{RECIPIENT}], targets: [{}]}}",
        make_store(laptop)?
    );
    control.says(&yaml(&schedule, &CLUSTER[..1]))?;
    reader.follows(&apply)?;

    let [from_server, from_store] =
        steps(include_str!("../../../docs/guides/disaster-recovery.md"))?;
    laptop.write("/root/key.txt", 0o600, IDENTITY)?;
    done(server, &["snapshot", "save", "--upload"])?;
    let file = stored(laptop)?.pop().context("no snapshot")?;
    reader.follows_with(
        &from_store,
        &[(
            "3f9a0c1b7d2e4a60-20261222T183342Z-node1",
            file.trim_end_matches(".tar.age"),
        )],
    )?;
    control.says(&yaml("", &CLUSTER[..1]))?;
    control.applied(&[])?;
    done(server, &["snapshot", "save", "--name", "mine"])?;
    let name = server.sh("ls /var/lib/rancher/k3s/server/db/snapshots | grep -m 1 ^mine")?;
    reader.follows_with(&from_server, &[("smartup-h1-1790000000", name.trim())])?;

    // no channel can be asked from the lab
    laptop.sh(
        "cd; cp /usr/local/bin/k3s newer; printf '\\nlab-k3s-release=v1.37.99+k3s1\\n' >> newer",
    )?;
    reader.follows_with(
        include_str!("../../../docs/guides/upgrade.md"),
        &[("--to stable", "--k3s-binary ./newer")],
    )?;
    ensure!(server.sh("k3s --version")?.contains("v1.37.99"));

    follows_a_repository(&reader)?;
    until("the commit is applied", LONG, || {
        Ok(done(server, &["status"])?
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
    // a new user has the key that the hosts know
    laptop.sh(
        "cp -r /root/.ssh /etc/skel; git config --system safe.directory '*'
        git init -q /srv/cluster; cd /srv/cluster; cp /root/cluster.yaml .; git add .
        git -c user.name=me -c user.email=me@example.com commit -qm first",
    )?;
    reader.follows_with(
        include_str!("../../../docs/guides/gitops.md"),
        &[("git@git.example.org:ops/cluster.git", "/srv/cluster")],
    )
}

#[test]
fn updates_steered() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, laptop] = lab.hosts() else {
        bail!("there are three hosts")
    };
    let control = Control::on(
        &lab,
        "h3",
        &yaml("", &["h1, role: server", "h2, role: agent"]),
    )?;
    control.applied(&[])?;
    control.has_kubectl()?;
    let admin = Admin::enables(control)?;
    let reader = PageReader::on(&lab, laptop);

    let [plan, approve, rest @ ..] =
        steps::<9>(include_str!("../../../docs/guides/manage-updates.md"))?;
    reader.follows(&plan)?;
    repository(h2)?;
    release(h2, "other", 2, "true")?;
    admin.updates(&["check"])?;
    admin.lists(h2, &["other=2"])?;
    let shown: Value = serde_json::from_str(&admin.updates(&["plan", "-o", "json"])?)?;
    ensure!(shown["needsApproval"] == true, "{shown:#}");
    let name = shown["plan"].as_str().context("no plan")?;
    reader.follows_with(&approve, &[("6a09c95b9d92", name)])?;
    admin.ended(h2, &Value::Null)?;
    ensure!(version(h2, "other")? == "2 installed");

    for host in [h1, h2] {
        put_command(host, "clean-images", "true")?;
    }
    reader.follows(include_str!("../../../docs/guides/node-maintenance.md"))?;
    reader.follows(include_str!("../../../docs/guides/from-kured.md"))?;
    admin.kubectl("delete secret smartup-notify")?;
    let by_hand = [
        ("$ kubectl", "$ KUBE_EDITOR=true kubectl"),
        ("$ cat >", "$ echo http://127.0.0.1:9/ >"),
    ];
    reader.follows_with(&rest.concat(), &by_hand)?;
    reader.follows(include_str!("../../../docs/guides/enable-updates.md"))?;
    reader.follows_with(
        include_str!("../../../docs/guides/update-groups.md"),
        &[("dev.yaml", "cluster.yaml")],
    )
}
