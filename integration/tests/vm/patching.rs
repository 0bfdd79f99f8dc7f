//! Installs the real security fixes that a VM lacks, together with one bad test package. Only that
//! package may be banned.
//!
//! A cloud image is the only node of a released k3s, or of the RKE2 release in `SMARTUP_VM_RKE2`. The
//! lab's VM is an agent node of the k3s stand-in, because an emulated CPU is too slow for a server.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::{Firmware, LabSpec, Vm, invariant, until};
use serde_json::{Value, json};

use crate::cloud_image::{self, K3S_VERSION};
use crate::common::release::{pack, root};
use crate::common::updating::{NAMESPACE, text};
use crate::common::{WAIT_TIMEOUT, create_join_token};
use crate::node::{self, TIMEOUT};

/// The package of `bad-package.sh`.
const BAD_PACKAGE: &str = "lab-netfilter";
/// The timeout for the update and all its trials, each of which can reboot the VM twice.
const SEARCH_TIMEOUT: Duration = Duration::from_mins(150);
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs a shell script on the server of the cluster, and returns the standard output.
type Server<'a> = &'a dyn Fn(&str) -> Result<String>;

/// The commands on the server that depend on the Kubernetes distribution.
#[derive(Clone, Copy)]
struct Commands {
    kubectl: &'static str,
    enable_updates: &'static str,
}

const K3S: Commands = Commands {
    kubectl: "k3s kubectl",
    enable_updates: "smartup enable-updates",
};
/// Only a connection over SSH imports the operator's image.
const RKE2: Commands = Commands {
    kubectl: "/var/lib/rancher/rke2/bin/kubectl",
    enable_updates: "smartup enable-updates --server root@127.0.0.1 --accept-new-host-keys",
};

#[test]
#[ignore = "requires SMARTUP_VM_IMAGE, KVM and internet access"]
fn a_cloud_image_gets_its_fixes() -> Result<()> {
    let (_lab, vm) = cloud_image::boot()?;

    // unattended-upgrades stays configured, but must not install the fixes before smartup does.
    vm.sh("! command -v apt-get || systemctl stop apt-daily.timer apt-daily-upgrade.timer")?;

    let commands = if let Ok(version) = std::env::var("SMARTUP_VM_RKE2") {
        prepare_host(&vm)?;
        let script = include_str!("install-rke2.sh");
        vm.sh(&format!("version='{version}'\n{script}"))?;
        RKE2
    } else {
        vm.sh(include_str!("prepare-server.sh"))?;
        prepare_host(&vm)?;
        vm.sh(&format!("smartup init --k3s-version {K3S_VERSION}"))?;
        K3S
    };
    patch(&vm, &|script| vm.sh(script), commands)?;

    // The documentation promises a trial boot by default on each of the images.
    let update: Value = serde_json::from_str(&vm.sh(&format!(
        "{} -n {NAMESPACE} get nodeupdate {} -o json",
        commands.kubectl,
        Vm::NAME
    ))?)?;
    let boot = &update["status"]["boot"];
    ensure!(
        boot.is_object() && boot["noFallback"].is_null(),
        "the host has no kernel fallback: {boot:#}"
    );
    Ok(())
}

#[test]
fn the_debian_vm_gets_its_fixes() -> Result<()> {
    let lab = node::start_server(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let server = lab.host("h1")?;

    let vm = node::create_vm(&lab)?;
    vm.in_disk("rm /usr/local/bin/smartup")?;
    remove_fixes(&vm)?;
    vm.start(Firmware::Bios)?;
    vm.wait_ready()?;
    prepare_host(&vm)?;

    vm.sh_with(
        "smartup join --role agent --join-token-file -",
        create_join_token(server, "agent")?.as_bytes(),
    )?;
    patch(&vm, &|script| server.sh(script), K3S)
}

/// Returns the lab's stopped VM to the last point release of Debian. The kernel stays, because the
/// VM needs a repacked kernel.
fn remove_fixes(vm: &Vm) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let installed = vm.in_disk(r"dpkg-query -W -f '${Package}\n' | grep -v ^linux-image-")?;
    std::fs::write(directory.path().join("installed"), installed)?;

    let status = Command::new(root().join("integration/demo/download-fixes"))
        .arg(directory.path())
        .status()?;
    ensure!(status.success(), "download-fixes failed: {status}");
    ensure!(
        directory.path().join("new").read_dir()?.next().is_some(),
        "Debian has no security fix for the VM since the last point release"
    );

    let archive = Command::new("tar")
        .args(["-c", "old", "new"])
        .current_dir(directory.path())
        .output()?;
    ensure!(archive.status.success(), "tar failed: {}", archive.status);
    let script = concat!(
        include_str!("apt-source.sh"),
        include_str!("remove-fixes.sh")
    );
    vm.in_disk_with(script, &archive.stdout).map(drop)
}

/// Installs smartup, checks that the VM lacks security fixes, and offers the bad package.
fn prepare_host(vm: &Vm) -> Result<()> {
    install_smartup(vm)?;

    let missing = vm.sh(include_str!("missing-fixes.sh"))?;
    ensure!(!missing.is_empty(), "the VM lacks no security fix");
    eprint!("{missing}");

    let report: Value = serde_json::from_str(&vm.sh("smartup updates report --local -o json")?)?;
    ensure!(
        report["nodes"][0]["missingCount"].as_u64() > Some(0),
        "{report:#}"
    );

    let script = concat!(
        include_str!("apt-source.sh"),
        include_str!("bad-package.sh")
    );
    vm.sh(script).map(drop)
}

/// Builds the release packages from the binary under test, and installs the package for the VM.
fn install_smartup(vm: &Vm) -> Result<()> {
    let directory = tempfile::tempdir()?;
    pack("pack", &["x86_64"], directory.path())?;

    let version = env!("CARGO_PKG_VERSION");
    let (file, install) = if vm.sh("command -v apt-get || true")?.is_empty() {
        (format!("smartup-{version}-1.x86_64.rpm"), "dnf -qy install")
    } else {
        let install = "apt-get -qq -y -o DPkg::Lock::Timeout=300 install";
        (format!("smartup_{version}-1_amd64.deb"), install)
    };
    vm.sh_with(
        &format!("cat > /var/tmp/{file}; {install} /var/tmp/{file}"),
        &std::fs::read(directory.path().join(&file))?,
    )
    .map(drop)
}

fn patch(vm: &Vm, server: Server<'_>, commands: Commands) -> Result<()> {
    let kubectl = commands.kubectl;
    let run = || {
        enable_updates(server, commands)?;
        wait_for_ban_and_fixes(server, kubectl)?;
        check_host(vm)
    };
    let result = run();

    for script in ["smartup updates history", "smartup updates status"] {
        print(server(script));
    }
    if result.is_err() {
        print(server(&format!(
            "{kubectl} -n {NAMESPACE} get nodeupdates -o yaml
             {kubectl} get nodes,pods -A -o wide"
        )));
        print(vm.sh(cloud_image::DIAGNOSTICS));
    }
    result
}

fn print(output: Result<String>) {
    eprintln!("{}", output.unwrap_or_else(|error| format!("{error:#}")));
}

/// Enables the updates of all repositories, without delays, windows or a watch.
fn enable_updates(server: Server<'_>, commands: Commands) -> Result<()> {
    let (kubectl, enable) = (commands.kubectl, commands.enable_updates);

    // The operator would skip a check that already fails before the update.
    until("CoreDNS is ready", TIMEOUT, || {
        server(&format!(
            "{kubectl} -n kube-system wait pods -l k8s-app=kube-dns --for=condition=Ready --timeout=10s"
        ))
        .map(Some)
    })?;

    let delays = json!({ "fast": 0, "slow": 0, "stable": 0 });
    let manager = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1",
        "kind": "UpdateManager",
        "metadata": { "name": "default", "namespace": NAMESPACE },
        "spec": {
            "stageDelays": delays,
            "securityDelays": delays,
            "healthChecks": { "watchTime": "0m" },
            "host": { "packages": { "repositories": ["*"] } },
        },
    });
    server(&format!(
        "echo '{manager}' > /root/updates.yaml
         {enable} --yes --timeout 20m --update-manager /root/updates.yaml"
    ))
    .map(drop)
}

/// Waits until the VM is idle, lacks no fix, and the only withheld version is that of the bad
/// package. Fails early after another ban, or if the VM stays idle without that result.
fn wait_for_ban_and_fixes(server: Server<'_>, kubectl: &str) -> Result<()> {
    let query = |script: &str| -> Result<Value> { Ok(serde_json::from_str(&server(script)?)?) };
    let node = Vm::NAME;
    let start = now();
    let (mut busy_at, mut printed) = (start, String::new());

    until("the bad package is banned", SEARCH_TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        let update = query(&format!(
            "{kubectl} -n {NAMESPACE} --request-timeout=10s get nodeupdate {node} -o json"
        ))?;

        let phase = text(&update["spec"]["transaction"]["phase"]);
        if !phase.is_empty() {
            busy_at = now();
            if phase != printed {
                eprintln!("  {:4} s  {phase}", busy_at.saturating_sub(start).as_secs());
                phase.clone_into(&mut printed);
            }
            return Ok(None);
        }
        invariant!(
            now() < busy_at + TIMEOUT,
            "no update has run for {TIMEOUT:?}: {update:#}"
        );

        let withheld = query("smartup updates status --bans -o json")?;
        let withheld = withheld.as_array().context("expected a list of bans")?;
        let is_banned = |entry: &Value| entry["state"] == "banned";
        let is_wrong_ban =
            |entry: &Value| is_banned(entry) && !text(&entry["item"]).starts_with(BAD_PACKAGE);
        invariant!(
            !withheld.iter().any(is_wrong_ban),
            "a real update is banned: {withheld:#?}"
        );
        ensure!(
            withheld.len() == 1 && withheld.iter().all(is_banned),
            "{withheld:#?}"
        );

        let report = query(&format!("smartup updates report {node} -o json"))?;
        ensure!(report["nodes"][0]["missingCount"] == 0, "{report:#}");
        Ok(Some(()))
    })
}

/// Checks the result on the VM, without smartup.
fn check_host(vm: &Vm) -> Result<()> {
    let version = vm.sh(&format!(
        "dpkg-query -W -f '${{Version}}' {BAD_PACKAGE} || rpm -q --qf '%{{VERSION}}' {BAD_PACKAGE}"
    ))?;
    ensure!(version == "1", "the VM has {BAD_PACKAGE} {version}");

    let tables = vm.sh("nft list tables")?;
    ensure!(
        !tables.lines().any(|line| line == "table inet lab"),
        "the fault remains: {tables}"
    );

    // The update agent can hold the lock of the package manager.
    let missing = until("the package manager is free", WAIT_TIMEOUT, || {
        vm.sh(include_str!("missing-fixes.sh")).map(Some)
    })?;
    ensure!(missing.is_empty(), "the VM still lacks:\n{missing}");
    Ok(())
}
