//! Tests the rules that decide which packages a node installs, and when a node is drained or
//! rebooted. h1 is the only server and holds the VIP. h2 is an agent node.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use integration::mirror::{Mirror, write_index};
use integration::{Host, Lab, invariant, until};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::updating::{Admin, install_command, text, version};
use crate::common::{
    Control, FILE, SMALL_CLUSTER, WAIT_TIMEOUT, install, small_cluster, smartup, vip_holders, yaml,
};

const SAME_SOURCE: &str = "Source: suite\n";
/// The test packages that both nodes initially install, as pairs of the name and additional fields
/// for the Debian control file.
const PACKAGES: [(&str, &str); 7] = [
    ("client", SAME_SOURCE),
    ("cuda", ""),
    ("frr", ""),
    ("held", ""),
    ("nvidia-a", ""),
    ("other", ""),
    ("server", SAME_SOURCE),
];

/// An apt repository of empty test packages that both nodes use.
struct Repository {
    mirror: Mirror,
    directory: TempDir,
}

impl Repository {
    fn serve(lab: &Lab) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mirror = Mirror::serve(lab.probe(), directory.path(), None)?;
        Ok(Self { mirror, directory })
    }

    /// Builds a package, which replaces any other version at the next [`Repository::publish`].
    /// `fields` are additional lines of the control file.
    fn build(&self, name: &str, version: u32, fields: &str, postinst: &str) -> Result<()> {
        let root = tempfile::tempdir()?;
        let metadata = root.path().join("DEBIAN");
        fs::create_dir(&metadata)?;
        let control = format!(
            "Package: {name}\nVersion: {version}\nArchitecture: all\n\
             Maintainer: lab <lab@example.com>\n{fields}Description: for a test\n"
        );
        fs::write(metadata.join("control"), control)?;
        let script = metadata.join("postinst");
        fs::write(&script, format!("#!/bin/sh\n{postinst}\n"))?;
        for path in [root.path(), &metadata, &script] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
        }
        let output = Command::new("dpkg-deb")
            .args(["--root-owner-group", "--build"])
            .arg(root.path())
            .arg(self.directory.path().join(format!("{name}.deb")))
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    fn publish(&self) -> Result<()> {
        write_index(self.directory.path())
    }
}

struct Scenario<'a> {
    admin: Admin<'a>,
    repository: Repository,
    server: &'a Host,
    agent: &'a Host,
}

#[test]
fn downloads_exclusions_holds_drains_and_blocked_reboots() -> Result<()> {
    let lab = small_cluster()?;
    let [server, agent, _] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    let repository = Repository::serve(&lab)?;
    for (name, fields) in PACKAGES {
        repository.build(name, 1, fields, "")?;
    }
    repository.publish()?;
    for host in [server, agent] {
        repository.mirror.use_on(host)?;
        install(host, &PACKAGES.map(|(name, _)| name))?;
    }
    let scenario = Scenario {
        admin: Admin::enable(Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?)?,
        repository,
        server,
        agent,
    };
    scenario.run().with_context(|| scenario.admin.state())?;
    lab.down()
}

fn has_version(host: &Host, package: &str, expected: u32) -> Result<()> {
    let actual = version(host, package)?;
    ensure!(
        actual == format!("{expected} installed"),
        "{}: {package} is '{actual}' instead of version {expected}",
        host.name()
    );
    Ok(())
}

impl Scenario<'_> {
    fn run(&self) -> Result<()> {
        self.downloads_need_no_slot().context("download")?;
        self.a_pattern_excludes_packages().context("exclusion")?;
        self.a_skipped_update_does_not_start()
            .context("skipped update")?;
        self.bans_and_holds_affect_no_other_package()
            .context("ban and hold")?;
        self.a_network_package_is_installed_after_the_drain()
            .context("network package")?;
        self.a_missing_disk_blocks_the_reboot_before_the_drain()
            .context("missing disk")?;
        self.a_missing_initrd_blocks_the_reboot()
            .context("missing initrd")
    }

    fn nodes(&self) -> [&Host; 2] {
        [self.server, self.agent]
    }

    /// Publishes the built packages, and makes both nodes check for updates.
    fn publish(&self) -> Result<()> {
        self.repository.publish()?;
        self.admin.updates(&["check"]).map(drop)
    }

    /// Sets a maintenance window that never opens during the test.
    fn close_window(&self) -> Result<()> {
        let window = json!({ "schedule": "0 3 29 2 *", "duration": "0h01m" });
        self.admin.spec(&json!({ "maintenanceWindows": [window] }))
    }

    fn open_window(&self) -> Result<()> {
        self.admin.spec(&json!({ "maintenanceWindows": null }))
    }

    fn last_runs(&self) -> Result<[Value; 2]> {
        let [server, agent] = self.nodes().map(|host| self.admin.last_run(host));
        Ok([server?, agent?])
    }

    /// Calls `start`, and waits until both nodes have finished a successful update.
    fn update_both(&self, start: impl FnOnce() -> Result<()>) -> Result<()> {
        let before = self.last_runs()?;
        start()?;
        for (host, before) in self.nodes().into_iter().zip(before) {
            let run = self.admin.wait_for_update(host, &before)?;
            ensure!(run["failure"].is_null(), "{}: {run:#}", host.name());
        }
        self.admin.wait_until_idle()
    }

    /// Waits until the `UpdateManager` reports `reason` for the packages of a node.
    fn wait_for_reason(&self, host: &Host, reason: &str) -> Result<()> {
        until(
            &format!("{} reports {reason}", host.name()),
            WAIT_TIMEOUT,
            || {
                let manager = self.admin.get("updatemanager default")?;
                let mut nodes = manager["status"]["nodes"].as_array().into_iter().flatten();
                let node = nodes.find(|node| node["id"] == host.name());
                let node = node.context("the node has no status")?;
                ensure!(node["rpmPackages"]["reason"] == reason, "{node:#}");
                Ok(Some(()))
            },
        )
    }

    /// Waits until `condition` is true for both nodes. No update may start in the meantime.
    fn wait_without_update(&self, goal: &str, condition: impl Fn(&Value) -> bool) -> Result<()> {
        until(goal, WAIT_TIMEOUT, || {
            let (updates, slots) = (self.admin.items("nodeupdates")?, self.admin.locks()?);
            invariant!(
                slots.is_empty() && updates.iter().all(|u| u["spec"]["transaction"].is_null()),
                "an update has started: {updates:#?}\n{slots:#?}"
            );
            Ok(updates.iter().all(&condition).then_some(()))
        })
    }

    fn downloads_need_no_slot(&self) -> Result<()> {
        let mirror = &self.repository.mirror;
        let initial = mirror.package_requests();
        let downloads = || mirror.package_requests() - initial;
        self.close_window()?;
        self.repository.build("other", 2, "", "")?;
        self.publish()?;
        for host in self.nodes() {
            self.admin.wait_for_available(host, &["other=2"])?;
            self.wait_for_reason(host, "WindowClosed")?;
            let update = self.admin.update_of(host)?;
            ensure!(update["spec"]["download"].is_null(), "{update:#}");
        }
        ensure!(downloads() == 0, "a node downloaded outside the window");

        self.admin
            .spec(&json!({ "download": { "outsideWindow": true } }))?;
        self.wait_without_update("both nodes have downloaded the package", |update| {
            update["status"]["download"]["outcome"] == "Done"
        })?;
        ensure!(downloads() == 2, "{} downloads", downloads());

        self.update_both(|| self.open_window())?;
        ensure!(downloads() == 2, "an update downloaded the package again");
        for host in self.nodes() {
            has_version(host, "other", 2)?;
        }
        self.admin.spec(&json!({ "download": null }))
    }

    fn a_pattern_excludes_packages(&self) -> Result<()> {
        self.admin
            .spec(&json!({ "excludedPackages": ["nvidia-*"] }))?;
        self.repository.build("nvidia-a", 2, "", "")?;
        self.repository.build("other", 3, "", "")?;
        self.update_both(|| self.publish())?;
        for host in self.nodes() {
            has_version(host, "other", 3)?;
            has_version(host, "nvidia-a", 1)?;
        }
        Ok(())
    }

    /// Checks that no update starts if the only due package depends on an excluded package.
    fn a_skipped_update_does_not_start(&self) -> Result<()> {
        let before = self.last_runs()?;
        self.repository
            .build("cuda", 2, "Depends: nvidia-a (= 2)\n", "")?;
        self.publish()?;
        self.wait_without_update("both nodes list the dependency", |update| {
            update["status"]["packages"]["available"][0]["requires"] == json!(["nvidia-a=2"])
        })?;
        for host in self.nodes() {
            self.wait_for_reason(host, "Banned")?;
            let update = self.admin.update_of(host)?;
            ensure!(update["spec"]["download"].is_null(), "{update:#}");
            has_version(host, "cuda", 1)?;
            has_version(host, "nvidia-a", 1)?;
        }
        let after = self.last_runs()?;
        ensure!(after == before, "the history has a new entry: {after:#?}");
        // Withdraw the new version. Otherwise, the nodes would list this package in each later step.
        self.repository.build("cuda", 1, "", "")
    }

    /// Checks that a ban or a hold does not block other packages. By default, apt upgrades all
    /// packages of one source package together.
    fn bans_and_holds_affect_no_other_package(&self) -> Result<()> {
        self.close_window()?;
        self.admin
            .spec(&json!({ "bannedPackages": ["server=2"] }))?;
        self.agent.run(["apt-mark", "hold", "held"])?;
        for (name, fields) in [
            ("client", SAME_SOURCE),
            ("server", SAME_SOURCE),
            ("held", ""),
        ] {
            self.repository.build(name, 2, fields, "")?;
        }
        self.publish()?;
        let listed = ["client=2", "held=2", "nvidia-a=2", "server=2"];
        self.admin.wait_for_available(self.server, &listed)?;
        self.admin
            .wait_for_available(self.agent, &["client=2", "nvidia-a=2", "server=2"])?;

        // `updates run` overrides the closed window.
        self.update_both(|| {
            for host in self.nodes() {
                self.admin.updates(&["run", host.name()])?;
            }
            Ok(())
        })?;
        for host in self.nodes() {
            has_version(host, "client", 2)?;
            has_version(host, "server", 1)?;
        }
        has_version(self.server, "held", 2)?;
        has_version(self.agent, "held", 1)
    }

    /// Checks that a network package is installed only after the drain. The only server keeps the
    /// VIP, and still runs the pre-drain command.
    fn a_network_package_is_installed_after_the_drain(&self) -> Result<()> {
        let host = self.server;
        let running_pods = || {
            self.admin.kubectl(&format!(
                "get pods -n default --field-selector spec.nodeName={},status.phase=Running -o name",
                host.name()
            ))
        };
        ensure!(!running_pods()?.is_empty(), "the server runs no pods");
        self.agent.run(["apt-mark", "hold", "frr"])?;
        let hook = "dpkg-query -W -f '${Version}' frr > /root/frr-before-drain";
        install_command(host, "hook", hook)?;
        self.admin
            .spec(&json!({ "host": { "preDrainCommand": "hook" } }))?;
        self.open_window()?;
        let before = self.admin.last_run(host)?;
        let postinst =
            "touch /root/frr-started; until [ -e /root/frr-may-finish ]; do sleep 0.2; done";
        self.repository.build("frr", 2, "", postinst)?;
        self.publish()?;

        until("the installation has started", WAIT_TIMEOUT, || {
            let started = host.exec(["test", "-e", "/root/frr-started"])?;
            Ok(started.ok().then_some(()))
        })?;
        let (node, pods) = (self.admin.get("node h1")?, running_pods()?);
        ensure!(
            node["spec"]["unschedulable"] == true && pods.is_empty(),
            "the server is not drained: {}\n{pods}",
            node["spec"]
        );
        ensure!(host.read("/root/frr-before-drain")? == "1");
        ensure!(
            vip_holders(&[host])?.len() == 1,
            "the server released the VIP"
        );

        host.write("/root/frr-may-finish", 0o600, "")?;
        let run = self.admin.wait_for_update(host, &before)?;
        ensure!(
            run["failure"].is_null() && run["rebooted"] != true,
            "{run:#}"
        );
        has_version(host, "frr", 2)?;
        self.admin.spec(&json!({ "host": null }))?;
        self.admin.wait_until_idle()
    }

    fn a_missing_disk_blocks_the_reboot_before_the_drain(&self) -> Result<()> {
        let host = self.agent;
        let reboot = ["reboot", host.name(), "-f", FILE, "--yes"];
        let cordons = || -> Result<String> {
            self.admin.kubectl(
                "get events -A --field-selector reason=NodeNotSchedulable \
                 -o jsonpath='{.items[*].lastTimestamp}'",
            )
        };
        let before = (host.boot_id()?, cordons()?);

        // The update agent has not checked the host since this change.
        host.sh("echo '/dev/vdz /data ext4 defaults' >> /etc/fstab")?;
        let outcome = smartup(self.admin.control.host, &reboot)?;
        ensure!(outcome.code == 1, "{outcome:?}");
        self.admin.wait_until_unlocked()?;
        let run = self.admin.last_run(host)?;
        ensure!(run["failure"]["reason"] == "RebootBlocked", "{run:#}");
        ensure!(
            text(&run["failure"]["message"]).contains("nofail"),
            "{run:#}"
        );
        ensure!(
            (host.boot_id()?, cordons()?) == before,
            "the node was disrupted"
        );

        self.admin
            .spec(&json!({ "host": { "skipBootChecks": ["fstab"] } }))?;
        until("the check is overridden", WAIT_TIMEOUT, || {
            let update = self.admin.update_of(host)?;
            Ok(update["status"]["reboot"]["blockedBy"]
                .is_null()
                .then_some(()))
        })?;
        host.sh("sed -i /vdz/d /etc/fstab").map(drop)
    }

    fn a_missing_initrd_blocks_the_reboot(&self) -> Result<()> {
        let host = self.agent;
        let boot_id = host.boot_id()?;
        let reboot_need =
            || -> Result<Value> { Ok(self.admin.update_of(host)?["status"]["reboot"].clone()) };
        // The initrd of an older kernel shows that this host boots with an initrd.
        host.sh("echo initrd > /boot/initrd.img-1.0
             mkdir -p /usr/lib/modules/99.0/kernel
             touch /run/reboot-required")?;
        self.wait_for_reason(host, "RebootBlocked")?;
        let need = reboot_need()?;
        ensure!(
            need["needed"] == "yes" && text(&need["blockedBy"]).contains("99.0"),
            "{need:#}"
        );

        let reboot = ["reboot", host.name(), "-f", FILE, "--yes"];
        let outcome = smartup(self.admin.control.host, &reboot)?;
        ensure!(outcome.code == 1, "{outcome:?}");
        self.admin.wait_until_unlocked()?;
        let run = self.admin.last_run(host)?;
        ensure!(text(&run["failure"]["message"]).contains("99.0"), "{run:#}");

        // In an open window, the host would reboot as soon as the initrd exists.
        self.close_window()?;
        host.write("/boot/initrd.img-99.0", 0o644, "initrd")?;
        until("the reboot is no longer blocked", WAIT_TIMEOUT, || {
            let need = reboot_need()?;
            Ok((need["needed"] == "yes" && need["blockedBy"].is_null()).then_some(()))
        })?;
        ensure!(host.boot_id()? == boot_id, "the host has rebooted");
        Ok(())
    }
}
