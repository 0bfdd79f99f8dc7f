//! A cluster in which the VM is an agent node, and therefore the canary. h1 is the server.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::{Firmware, Host, Lab, LabSpec, Vm, until};
use serde_json::{Value, json};

use crate::common::updating::{Admin, KUBECONFIG, is_ready, repository, text};
use crate::common::{Control, smartup_ok};

/// The package that depends on the newest kernel.
pub const METAPACKAGE: &str = "linux-image-cloud-amd64";
/// The timeout for an update with two emulated boots on a busy machine.
pub const TIMEOUT: Duration = Duration::from_mins(20);
/// The delay between two requests to the API, which leaves the CPU to the emulation.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a server with smart updates, and a VM that is ready to join.
pub fn prepare(spec: &LabSpec) -> Result<Lab> {
    let lab = start_server(spec)?;
    let server = lab.host("h1")?;
    smartup_ok(server, &["enable-updates", "--yes", "--any-time"])?;
    server.write(KUBECONFIG, 0o600, server.read("/etc/rancher/k3s/k3s.yaml")?)?;

    let vm = create_vm(&lab)?;
    vm.start(Firmware::Bios)?;
    vm.wait_ready()?;
    Ok(lab)
}

/// Starts a lab in which h1 is a server without available updates.
pub fn start_server(spec: &LabSpec) -> Result<Lab> {
    let lab = Lab::up(spec)?;
    let server = lab.host("h1")?;
    repository(server)?;
    server.sh(&format!(
        "/root/release {METAPACKAGE} 1 true; dpkg -i /srv/repo/*.deb"
    ))?;

    smartup_ok(server, &["init", "--endpoint", &server.ipv4().to_string()])?;
    Ok(lab)
}

/// Adds a stopped VM with the Kubernetes binaries and the images of h1.
pub fn create_vm(lab: &Lab) -> Result<Vm> {
    let vm = Vm::create(lab)?;
    vm.copy_from(
        lab.host("h1")?,
        &[
            "/usr/libexec/lab-kubernetes",
            "/var/lib/rancher/k3s/agent/images",
        ],
    )?;
    vm.in_disk(include_str!("import-images.sh"))?;
    Ok(vm)
}

/// The VM as a node of the cluster.
pub struct Node<'a> {
    pub vm: Vm,
    pub server: &'a Host,
    pub admin: Admin<'a>,
    /// The release of the kernel that the VM starts with.
    pub old: String,
    /// The release of all kernels that [`Node::publish`] offers.
    pub new: String,
}

impl<'a> Node<'a> {
    pub fn open(lab: &'a Lab) -> Result<Self> {
        let server = lab.host("h1")?;
        let [old, new] = Vm::kernels()?;
        let admin = Admin {
            control: Control { host: server },
        };
        Ok(Self {
            vm: Vm::open(lab)?,
            server,
            admin,
            old,
            new,
        })
    }

    /// Runs `smartup updates` on the server, and returns stdout.
    pub fn updates(&self, args: &[&str]) -> Result<String> {
        smartup_ok(self.server, &[&["updates"], args].concat())
    }

    /// Returns the `NodeUpdate` of the VM.
    pub fn update(&self) -> Result<Value> {
        self.admin.get(&format!("nodeupdate {}", Vm::NAME))
    }

    /// Suspends updates, and offers a kernel of `recipes/vm-kernels.sh`. Returns its package version.
    pub fn publish(&self, kernel: &str) -> Result<String> {
        self.updates(&["suspend"])?;
        let delays = json!({ "fast": 0, "slow": 0, "stable": 0 });
        self.admin
            .spec(&json!({ "stageDelays": delays, "timeouts": null, "healthChecks": { "watchTime": "0m" } }))?;

        Ok(self
            .vm
            .sh(&format!("publish-kernel {kernel}"))?
            .trim()
            .to_owned())
    }

    /// Starts the update to a published version, even if an earlier update has failed. Returns the
    /// ID of the transaction.
    pub fn start_update(&self, version: &str) -> Result<Value> {
        self.updates(&["check"])?;
        self.wait_until("the VM lists the kernel", |update| {
            update["status"]["packages"]["available"]
                .to_string()
                .contains(version)
        })?;

        self.admin.release_suspects()?;
        self.updates(&["resume"])?;
        self.updates(&["run", "--yes", Vm::NAME])?;
        self.wait_for_transaction()
    }

    /// Waits until the VM has a transaction, and returns its ID.
    pub fn wait_for_transaction(&self) -> Result<Value> {
        let id = |update: &Value| update["spec"]["transaction"]["id"].clone();
        Ok(id(&self.wait_until("an update starts", |update| {
            !id(update).is_null()
        })?))
    }

    /// Waits until a transaction has ended, and returns its history entry.
    pub fn wait_for_result(&self, id: &Value) -> Result<Value> {
        let update = self.wait_until("the update ends", |update| {
            update["spec"]["transaction"]["id"] != *id
        })?;
        let run = &update["status"]["history"][0];
        ensure!(run["transaction"] == *id, "the history lacks {id}");

        eprintln!("  {run}");
        Ok(run.clone())
    }

    /// Waits until the update `id` and its second trial have failed, and returns the second result.
    pub fn wait_for_both_failures(&self, id: &Value) -> Result<Value> {
        let first = self.wait_for_result(id)?;
        let second = self.wait_for_result(&self.wait_for_transaction()?)?;
        ensure!(
            !first["failure"].is_null()
                && first["failure"]["reason"] == second["failure"]["reason"],
            "{first:#}\n{second:#}"
        );
        Ok(second)
    }

    /// Waits for a state of the VM's `NodeUpdate`, and prints the phases meanwhile.
    pub fn wait_until(&self, description: &str, is_done: impl Fn(&Value) -> bool) -> Result<Value> {
        let (start, mut printed) = (now(), String::new());
        until(description, TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            let update = self.update()?;

            let phase = text(&update["spec"]["transaction"]["phase"]);
            if !phase.is_empty() && phase != printed {
                eprintln!("  {:4} s  {phase}", now().saturating_sub(start).as_secs());
                phase.clone_into(&mut printed);
            }
            Ok(is_done(&update).then_some(update))
        })
    }

    /// Cuts the power, and waits until the VM has booted again.
    pub fn power_cycle(&self) -> Result<()> {
        self.vm.power_cut()?;
        self.vm.start(Firmware::Bios)?;
        self.vm.wait_ready()
    }

    /// Waits until the update agent has reported from the current boot.
    pub fn wait_for_agent(&self) -> Result<()> {
        let boot = self.vm.sh("cat /proc/sys/kernel/random/boot_id")?;
        self.wait_until("the update agent reports", |update| {
            update["status"]["bootId"] == boot.trim()
        })?;
        self.admin
            .kubectl("rollout status daemonset smartup-agent --request-timeout=0 --timeout=5m")
            .map(drop)
    }

    /// Returns the release of the kernel that the VM runs.
    pub fn running_kernel(&self) -> Result<String> {
        Ok(self.vm.sh("uname -r")?.trim().to_owned())
    }

    /// Returns whether a version of the new kernel is banned.
    pub fn is_banned(&self, version: &str) -> Result<bool> {
        let build = format!("linux-image-{}={version}", self.new);
        Ok(self.admin.withheld("banned")?.contains(&build))
    }

    /// Suspends updates, and makes a version of the new kernel available to the next scenario.
    pub fn unban(&self, version: &str) -> Result<()> {
        self.updates(&["suspend"])?;

        // One version lifts a whole automatic ban, so a second command would find no ban.
        let metapackage = format!("{METAPACKAGE}={version}");
        let image = format!("linux-image-{}={version}", self.new);
        self.updates(&["unban", &metapackage, &image])?;
        Ok(())
    }

    /// Checks that the node is Ready and schedulable on `kernel`, that no timer can reboot the
    /// node, and that its kernel packages are intact.
    pub fn ensure_healthy_on(&self, kernel: &str) -> Result<()> {
        self.admin.wait_until_unlocked()?;
        let node = self.admin.get(&format!("node {}", Vm::NAME))?;
        ensure!(
            is_ready(&node) && node["status"]["nodeInfo"]["kernelVersion"] == kernel,
            "{node:#}"
        );

        let problems = self.vm.sh(&format!(
            "dpkg --audit
             dpkg --verify {METAPACKAGE} linux-image-{kernel}
             systemctl list-units --no-legend --state=active 'smartup-trial*.timer'"
        ))?;
        ensure!(problems.is_empty(), "{problems}");
        Ok(())
    }

    /// Checks that the node is healthy on the old kernel, and that the new kernel is removed.
    pub fn ensure_rolled_back(&self, run: &Value) -> Result<()> {
        ensure!(run["rollback"]["outcome"] == "Succeeded", "{run:#}");
        self.ensure_healthy_on(&self.old)?;

        let boot = self.vm.sh("ls /boot; cat /boot/grub/*.cfg")?;
        ensure!(!boot.contains(&self.new), "{boot}");
        Ok(())
    }

    /// Prints the diagnostics of a failed scenario.
    pub fn print_state(&self) {
        let journal = self.vm.sh("journalctl --no-pager -n 60 -u 'smartup*'");
        for part in [self.vm.console(), journal, Ok(self.admin.state())] {
            eprintln!("{}", part.unwrap_or_else(|error| format!("{error:#}")));
        }
    }
}
