//! Upgrades a cluster with a ban, a suspect and a running update from the real binary of each stored format.
//! `integration/scripts/build-earlier-releases` builds those binaries.

use std::fs;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::bad_update::{ALLOW_PACKETS, VXLAN, drop_packets};
use crate::common::pod_clients::wait_for_dns;
use crate::common::release::root;
use crate::common::updating::{
    Admin, KERNEL, KUBECONFIG, REQUEST_REBOOT, install_release, repository, version,
};
use crate::common::{
    Control, ONLY_COREDNS, SMALL_CLUSTER, WAIT_TIMEOUT, wait_for_healthy_members, yaml,
};

/// This directory precedes the binary under test in the search path.
const EARLIER: &str = "/usr/local/sbin/smartup";
const BANNED: &str = "risky=3";
const SUSPECT: &str = "other=2";
/// The file to which each installation of a bad version adds a line.
const INSTALLATIONS: &str = "/root/bad-installations";
/// The running update ends when this file exists.
const MAY_FINISH: &str = "/root/may-finish";
const CHART: &str = "/root/chart";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Installer {
    Cli,
    Helm,
}

#[test]
fn format_1_with_the_cli() -> Result<()> {
    upgrade_from(1, Installer::Cli)
}

#[test]
fn format_1_with_helm() -> Result<()> {
    upgrade_from(1, Installer::Helm)
}

#[test]
fn format_2_with_the_cli() -> Result<()> {
    upgrade_from(2, Installer::Cli)
}

fn upgrade_from(format: u32, installer: Installer) -> Result<()> {
    let binary = root().join(format!("target/earlier-releases/smartup-{format}"));
    let binary = fs::read(binary).context("run integration/scripts/build-earlier-releases")?;
    let lab = Lab::up(&LabSpec::hosts(3).with_fastest_kubernetes())?;
    let [server, agent, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    workstation.write(EARLIER, 0o755, binary)?;
    for host in [server, agent] {
        repository(host)?;
        install_release(host, "risky", 2, &format!("{ALLOW_PACKETS}; true"))?;
        host.write(INSTALLATIONS, 0o644, "")?;
    }

    let config = yaml(ONLY_COREDNS, &SMALL_CLUSTER);
    let control = Control::on(&lab, workstation.name(), &config)?;
    control.apply_ok(&[])?;
    wait_for_healthy_members(&[server], &[agent])?;
    let admin = Admin::connect(control)?;
    wait_for_dns(&admin, &[server, agent])?;

    let upgrade = Upgrade {
        admin: &admin,
        server,
        agent,
        installer,
    };
    upgrade.run().with_context(|| admin.state())?;
    lab.down()
}

struct Upgrade<'a> {
    admin: &'a Admin<'a>,
    server: &'a Host,
    agent: &'a Host,
    installer: Installer,
}

impl Upgrade<'_> {
    fn run(&self) -> Result<()> {
        let (admin, nodes) = (self.admin, [self.server, self.agent]);
        self.install_earlier_operator().context("installation")?;
        self.cause_ban().context("ban")?;
        self.cause_suspect().context("suspect")?;
        let transaction = self.start_update().context("running update")?;
        let installations = self.bad_installations()?;
        let boot = self.agent.boot_id()?;

        admin.control.host.run(["rm", EARLIER])?;
        self.ensure_withheld().context("before the upgrade")?;
        self.upgrade_operator().context("upgrade")?;
        until("the stored state is converted", WAIT_TIMEOUT, || {
            let status = self.status()?;
            ensure!(status["canary"].is_null(), "{status:#}");
            Ok(Some(()))
        })?;
        self.ensure_withheld().context("after the upgrade")?;

        self.agent.write(MAY_FINISH, 0o644, "")?;
        let run = until("the running update ends", WAIT_TIMEOUT * 2, || {
            let run = admin.last_run(self.agent)?;
            Ok((run["transaction"] == transaction).then_some(run))
        })?;
        ensure!(run["failure"].is_null(), "{run:#}");
        ensure!(version(self.agent, KERNEL)? == "2 installed" && self.agent.boot_id()? != boot);
        admin.wait_until_unlocked()?;

        // Each node would install the bad versions together with the next update.
        admin.control.apply_ok(&[])?;
        admin.publish(&nodes, KERNEL, 3, "true")?;
        for host in nodes {
            until("the next update is installed", WAIT_TIMEOUT * 2, || {
                Ok((version(host, KERNEL)? == "3 installed").then_some(()))
            })?;
        }
        admin.wait_until_unlocked()?;

        for host in nodes {
            ensure!(version(host, "risky")? == "2 installed");
            ensure!(version(host, "other")? == "1 installed");
        }
        ensure!(self.bad_installations()? == installations);
        self.ensure_withheld().context("after the next update")
    }

    fn install_earlier_operator(&self) -> Result<()> {
        match self.installer {
            Installer::Cli => self.enable_updates()?,
            Installer::Helm => {
                let helm = fs::read(root().join("target/tools/bin/helm"))?;
                let workstation = self.admin.control.host;
                workstation.write("/usr/local/bin/helm", 0o755, helm)?;
                self.deploy_chart("image save", "install")?;
            }
        }

        self.admin.spec(&json!({
            "stageDelays": { "fast": 0, "slow": 0, "stable": 0 },
            "healthChecks": { "watchTime": "0m" },
            "timeouts": { "verify": "1m", "workloads": "1m" },
        }))
    }

    fn upgrade_operator(&self) -> Result<()> {
        if self.installer == Installer::Cli {
            return self.enable_updates();
        }

        // Helm keeps the earlier CRDs, which cannot store the converted bans.
        self.deploy_chart("operator image", "upgrade")?;
        until("the verdict asks for the CRDs", WAIT_TIMEOUT, || {
            let overview = &self.status()?["overview"];
            let finding = &overview["findings"][0];
            ensure!(
                finding["reason"] == "OutdatedCrds" && finding["needsAction"] == true,
                "{overview:#}"
            );
            Ok(Some(()))
        })?;
        self.ensure_withheld().context("with the earlier CRDs")?;

        self.admin.control.host.sh(&format!(
            "helm show crds {CHART} | KUBECONFIG={KUBECONFIG} k3s kubectl apply --server-side --force-conflicts -f -"
        ))?;
        Ok(())
    }

    fn enable_updates(&self) -> Result<()> {
        let flags = ["--yes", "--any-time", "--timeout=5m"];
        let outcome = self.admin.control.run("enable-updates", &flags)?;
        outcome.checked().map(drop)
    }

    /// Imports the image of the workstation's binary, and installs or upgrades its chart. Format 1 has
    /// another command for `save_image`.
    fn deploy_chart(&self, save_image: &str, verb: &str) -> Result<()> {
        self.admin.control.host.sh(&format!(
            "set -e; rm -rf {CHART} /root/operator.tar
             smartup {save_image} /root/operator.tar
             for node in {} {}; do ssh $node k3s ctr images import - < /root/operator.tar; done
             smartup operator chart {CHART}
             helm {verb} smartup-operator {CHART} --set updateManager.create=true \
             --set-json 'updateManager.spec.maintenanceWindows=[]'",
            self.server.name(),
            self.agent.name(),
        ))?;
        for workload in ["deployment/smartup-controller", "daemonset/smartup-agent"] {
            let command = format!("rollout status {workload} --timeout=180s --request-timeout=0");
            self.admin.kubectl(&command)?;
        }
        Ok(())
    }

    fn cause_ban(&self) -> Result<()> {
        let script = format!("echo {BANNED} >> {INSTALLATIONS}; {}", drop_packets(VXLAN));
        let nodes = [self.server, self.agent];
        self.admin.publish(&nodes, "risky", 3, &script)?;
        self.wait_for_stored("bans", BANNED)?;

        for host in nodes {
            self.admin.end_backoff(host)?;
        }
        Ok(())
    }

    /// Without automatic rollbacks, no trial decides about a failed version.
    fn cause_suspect(&self) -> Result<()> {
        let (admin, server) = (self.admin, self.server);
        admin.spec(&json!({ "host": { "rollback": "manual" } }))?;
        let script = format!("echo {SUSPECT} >> {INSTALLATIONS}; exit 1");
        admin.publish(&[server], "other", 2, &script)?;

        // An earlier repair would let the node pass its checks, and a trial would follow.
        self.wait_for_stored("suspects", SUSPECT)?;
        until("the failed package is repaired", WAIT_TIMEOUT, || {
            server.sh("dpkg -i /root/other_1.deb").map(Some)
        })?;
        admin.end_backoff(server)
    }

    /// Starts an update with a reboot on the agent node, and returns the ID of its transaction.
    fn start_update(&self) -> Result<Value> {
        let script = format!(
            "touch /root/installing; until [ -e {MAY_FINISH} ]; do sleep 1; done; {REQUEST_REBOOT}"
        );
        self.admin.publish(&[self.agent], KERNEL, 2, &script)?;
        until("the installation runs", WAIT_TIMEOUT * 2, || {
            self.agent.run(["test", "-e", "/root/installing"])?;
            let update = self.admin.update_of(self.agent)?;
            Ok(Some(update["spec"]["transaction"]["id"].clone()))
        })
    }

    /// Waits until the earlier operator has stored `build` in a `list` of its status, and all nodes are idle.
    fn wait_for_stored(&self, list: &str, build: &str) -> Result<()> {
        until(&format!("{list} has {build}"), WAIT_TIMEOUT * 4, || {
            let status = self.status()?;
            let is_stored = ["canary", "diagnosis"]
                .iter()
                .any(|field| status[field][list][0]["versions"] == json!([build]));
            ensure!(is_stored, "{status:#}");

            for update in self.admin.items("nodeupdates")? {
                ensure!(update["spec"]["transaction"].is_null(), "{update:#}");
            }
            Ok(Some(()))
        })
    }

    fn status(&self) -> Result<Value> {
        Ok(self.admin.get("updatemanager default")?["status"].take())
    }

    /// Checks what the binary under test lists.
    fn ensure_withheld(&self) -> Result<()> {
        let bans = self.admin.withheld("banned")?;
        let suspects = self.admin.withheld("suspect")?;
        ensure!(
            bans == [BANNED] && suspects == [SUSPECT],
            "banned: {bans:?}, suspect: {suspects:?}"
        );
        Ok(())
    }

    fn bad_installations(&self) -> Result<[String; 2]> {
        Ok([
            self.server.read(INSTALLATIONS)?,
            self.agent.read(INSTALLATIONS)?,
        ])
    }
}
