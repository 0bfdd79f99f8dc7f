//! Tests an air-gapped host. The cluster config provides the image archives and the credentials for
//! a registry mirror.

use anyhow::{Result, ensure};
use integration::{Lab, LabSpec, until};

use crate::common::{Before, Control, WAIT_TIMEOUT, yaml};

const IMAGES: &str = "/var/lib/rancher/k3s/agent/images";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
const SECRET: &str = "s3cret-of-the-mirror";

#[test]
fn installs_images_and_mirrors_from_the_config() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    // The lab preloads images on all hosts. This test needs h1 to start without images.
    h2.run(["cp", &format!("{IMAGES}/lab.tar"), "/root/images.tar"])?;
    h1.run(["rm", "-r", "/var/lib/rancher/k3s"])?;
    let before = Before::of(h1)?;
    let registries = format!(
        "mirrors:\n  docker.io: {{endpoint: [\"https://10.79.0.12:5000\"]}}\nconfigs:\n  10.79.0.12:5000: {{auth: {{username: lab, password: {SECRET}}}}}\n"
    );
    h2.write("/root/registries.yaml", 0o600, &registries)?;

    // A missing archive is reported before smartup contacts any host.
    let listed = ["h1, role: server"];
    let control = Control::on(&lab, "h2", &yaml("images: [none.tar]", &listed))?;
    let output = control.apply(&[])?;
    ensure!(
        output.code == 2 && output.stderr.contains("/root/none.tar"),
        "{}: {}",
        output.code,
        output.stderr
    );

    control.write_config(&yaml(
        "images: [images.tar]\nregistries: registries.yaml",
        &listed,
    ))?;
    let plan = control.plan(&["-v"])?;
    ensure!(
        plan.code == 3 && plan.stdout.contains("image archive") && !plan.stdout.contains(SECRET),
        "{}",
        plan.stdout
    );
    before.unchanged(h1)?;
    control.apply_ok(&[])?;
    let first_archives = h1.sh(&format!("ls {IMAGES} | grep smartup-images"))?;
    ensure!(first_archives.lines().count() == 1, "{first_archives}");
    ensure!(
        h1.read(REGISTRIES)? == registries
            && h1.run(["stat", "-c", "%a", REGISTRIES])?.trim() == "600"
    );
    until("the pod is created", WAIT_TIMEOUT, || {
        let run = "k3s kubectl run web --image=docker.io/library/busybox:test --image-pull-policy=Never -- sleep 3600";
        Ok(h1.exec(["sh", "-c", run])?.ok().then_some(()))
    })?;
    until("the pod runs", WAIT_TIMEOUT, || {
        Ok(
            (h1.sh("k3s kubectl get pod web -o jsonpath={.status.phase}")? == "Running")
                .then_some(()),
        )
    })?;
    control.ensure_converged()?;

    // Replace the archive, and remove the mirror.
    h2.sh("cp /root/images.tar /root/more.tar; head -c 512 /dev/zero >> /root/more.tar")?;
    control.write_config(&yaml("images: [more.tar]", &listed))?;
    control.apply_ok(&[])?;
    let new_archives = h1.sh(&format!("ls {IMAGES} | grep smartup-images"))?;
    ensure!(
        new_archives.lines().count() == 1 && new_archives != first_archives,
        "{first_archives} became {new_archives}"
    );
    ensure!(
        !h1.exec(["test", "-e", REGISTRIES])?.ok(),
        "registries.yaml is left behind"
    );
    control.ensure_converged()?;

    // kubectl created this cache directory.
    h1.run(["rm", "-r", "/root/.kube"])?;
    control.run("reset", &["--yes"])?.checked()?;
    before.unchanged(h1)
}
