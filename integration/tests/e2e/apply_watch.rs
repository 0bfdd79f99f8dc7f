//! Tests `smartup apply --watch` on a machine outside the cluster. The newest commit that is pushed
//! to a Git repository is applied.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use integration::page::follow;
use integration::{Host, Lab, LabSpec, Running, k3s_flags, until, yaml_host};
use serde_json::Value;
use tempfile::TempDir;

use crate::common;
use crate::common::{Control, HOST_LOCKED, VIP, WAIT_TIMEOUT, wait_for_healthy_cluster};

const FROM_WKP: &str = include_str!("../../../docs/guides/from-wkp.md");
/// The lock file that smartup holds on a host during a run.
const LOCK: &str = "/run/smartup.lock";

/// A test fixture for the machine that runs `apply --watch`. The temporary home directory contains
/// the upstream Git repository, the author's clone, and the clone that smartup watches.
struct Machine<'a> {
    lab: &'a Lab,
    home: TempDir,
}

impl<'a> Machine<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let machine = Self {
            lab,
            home: tempfile::tempdir()?,
        };
        let mut known = String::new();
        for host in lab.hosts() {
            let key = host.read("/etc/ssh/ssh_host_ed25519_key.pub")?;
            known.extend([&host.ipv4().to_string(), " ", &key]);
        }
        std::fs::create_dir(machine.path(".ssh"))?;
        let known_hosts = machine.path(".ssh/known_hosts");
        std::fs::write(&known_hosts, known)?;
        // ssh ignores $HOME, so a wrapper keeps ssh from using the files of the real user.
        let wrapper = format!(
            "#!/bin/sh\nexec /usr/bin/ssh -F /dev/null -o UserKnownHostsFile={} \"$@\"\n",
            known_hosts.display()
        );
        std::fs::create_dir(machine.path("bin"))?;
        std::fs::write(machine.path("bin/ssh"), wrapper)?;
        std::fs::set_permissions(machine.path("bin/ssh"), Permissions::from_mode(0o755))?;
        let config = "[user]\nname = a\nemail = a@example.org\n[init]\ndefaultBranch = main\n";
        std::fs::write(machine.path(".gitconfig"), config)?;
        machine.git(".", &["init", "-q", "--bare", "upstream"])?;
        machine.git(".", &["clone", "-q", "upstream", "author"])?;
        Ok(machine)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Returns the command line that runs `words` with the temporary home directory and the ssh
    /// wrapper.
    fn command(&self, words: &[&str]) -> Vec<String> {
        let home = format!("HOME={}", self.home.path().display());
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("PATH={}:{inherited}", self.path("bin").display());
        let own = ["env", "-u", "SSH_AUTH_SOCK", &home, &path];
        own.iter().chain(words).map(ToString::to_string).collect()
    }

    fn git(&self, directory: &str, words: &[&str]) -> Result<String> {
        let directory = self.path(directory).display().to_string();
        let git = [&["git", "-C", &directory], words].concat();
        let stdout = self.lab.probe().exec(self.command(&git))?.checked()?;
        Ok(stdout.trim().to_owned())
    }

    /// Commits a cluster.yaml with `agent` appended to the entry of the agent node. Returns the
    /// commit ID.
    fn commit(&self, subject: &str, agent: &str) -> Result<String> {
        let [server, other] = self.lab.hosts() else {
            anyhow::bail!("there are two hosts")
        };
        let text = format!(
            "vip: {VIP}\ntokenFile: token\nssh: {{user: root, identityFiles: [{}]}}\nhosts:\n{}{}",
            self.lab.ssh_key().display(),
            yaml_host(&format!("{}, role: server", server.ipv4())),
            yaml_host(&format!("{}, role: agent{agent}", other.ipv4())),
        );
        std::fs::write(self.path("author/cluster.yaml"), text)?;
        self.git("author", &["add", "-A"])?;
        self.git("author", &["commit", "-q", "-m", subject])?;
        self.git("author", &["rev-parse", "HEAD"])
    }

    fn push(&self) -> Result<()> {
        self.git("author", &["push", "-q", "origin", "HEAD"])
            .map(drop)
    }

    /// Returns the command line that runs smartup with the watched cluster config. The process
    /// writes its PID to the file `pid`.
    fn smartup(&self, words: &[&str]) -> Result<Vec<String>> {
        let smartup = integration::smartup()?.display().to_string();
        let file = self.path("followed/cluster.yaml").display().to_string();
        let pid = self.path("pid").display().to_string();
        let script = "echo $$ > \"$0\"; exec \"$@\"";
        let start = ["sh", "-c", script, &pid, &smartup];
        Ok(self.command(&[&start, words, &["-f", &file]].concat()))
    }

    fn watch(&self) -> Result<Running> {
        let watch = self.smartup(&["apply", "--watch", "--yes"])?;
        self.lab.probe().spawn(watch)
    }
}

/// Waits until the `smartup-apply` `ConfigMap` reports `state` for `commit`. Returns the recorded
/// error, or an empty string if there is no error.
fn wait_for_commit(server: &Host, commit: &str, state: &str) -> Result<String> {
    let get = "k3s kubectl -n kube-system get configmap smartup-apply -o json";
    until(&format!("{commit} is {state}"), WAIT_TIMEOUT, || {
        let object: Value = serde_json::from_str(&server.sh(get)?)?;
        let data = &object["data"];
        ensure!(
            data["revision"] == commit && data["state"] == state,
            "{data:#}"
        );
        Ok(Some(data["error"].as_str().unwrap_or_default().to_owned()))
    })
}

#[test]
fn applies_pushed_commits() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let attributes = || -> Result<String> {
        let node: Value = serde_json::from_str(&h1.sh("k3s kubectl get node h2 -o json")?)?;
        let (labels, taints) = (&node["metadata"]["labels"], &node["spec"]["taints"]);
        Ok(format!("{} {taints}", labels["disk"]))
    };
    let machine = Machine::new(&lab)?;
    let first = machine.commit("two hosts", "")?;
    machine.push()?;
    machine.git(".", &["clone", "-q", "upstream", "followed"])?;

    // The token is an uncommitted file next to the cluster config, and must not appear in any
    // output.
    let secret = "s3cret-t0ken-of-the-lab";
    std::fs::write(machine.path("followed/token"), secret)?;
    let plan = machine.smartup(&["plan", "--exit-code", "-o", "markdown"])?;
    let plan = lab.probe().exec(plan)?;
    ensure!(
        plan.code == 3
            && plan.stdout.starts_with("2 hosts: 2 would change\n\n|")
            && plan.stdout.contains("\n|---|---|---|\n")
            && plan.stdout.contains("+++ /etc/keepalived/keepalived.conf")
            && !plan.stdout.contains(secret),
        "{plan:?}"
    );

    // The first run creates the cluster, and can record the commit in the cluster only afterwards.
    let mut watch = machine.watch()?;
    wait_for_commit(h1, &first, "applied")?;
    wait_for_healthy_cluster(&[h1], &[h2])?;

    // Push two commits together. Only the second commit is applied, which is invalid.
    machine.commit("a label", ", labels: {disk: ssd}")?;
    let invalid = machine.commit("no file", ", lables: {disk: hdd}")?;
    machine.push()?;
    let error = wait_for_commit(h1, &invalid, "failed")?;
    ensure!(error.contains("'lables'"), "{error}");
    ensure!(attributes()? == "null null", "{}", attributes()?);

    let taint = ", labels: {disk: ssd}, taints: ['gpu:NoSchedule']";
    let fixed = machine.commit("a taint", taint)?;
    machine.push()?;
    wait_for_commit(h1, &fixed, "applied")?;
    let tainted = "\"ssd\" [{\"effect\":\"NoSchedule\",\"key\":\"gpu\"}]";
    ensure!(attributes()? == tainted, "{}", attributes()?);
    let status = common::smartup_ok(h1, &["status"])?;
    let expected = [&fixed[..12], "(a taint)", "applied"];
    let shows_commit = |line: &str| expected.iter().all(|part| line.contains(part));
    ensure!(status.lines().any(shows_commit), "{status}");

    // After the process and its children are killed, a new process applies the commits that it
    // missed.
    watch.kill()?;
    let last = machine.commit("no taint", ", labels: {disk: hdd}")?;
    machine.push()?;
    let mut watch = machine.watch()?;
    wait_for_commit(h1, &last, "applied")?;
    ensure!(attributes()? == "\"hdd\" null", "{}", attributes()?);
    let reflog = machine.git("followed", &["log", "-g", "--format=%s"])?;
    let all = "no taint\na taint\nno file\na label\ntwo hosts";
    ensure!(reflog == all, "Git must verify each commit:\n{reflog}");

    // A commit is retried if another process holds the lock of a host.
    let mut other = h2.spawn(["flock", LOCK, "sleep", "infinity"])?;
    until("another process holds the lock", WAIT_TIMEOUT, || {
        let free = h2.exec(["flock", "-n", LOCK, "true"])?.ok();
        Ok((!free).then_some(()))
    })?;
    let late = machine.commit("another disk", ", labels: {disk: nvme}")?;
    machine.push()?;
    let error = wait_for_commit(h1, &late, "failed")?;
    ensure!(error.contains(HOST_LOCKED), "{error}");
    other.kill()?;
    wait_for_commit(h1, &late, "applied")?;
    ensure!(attributes()? == "\"nvme\" null", "{}", attributes()?);

    let pid = std::fs::read_to_string(machine.path("pid"))?;
    lab.probe().exec(["kill", pid.trim()])?.checked()?;
    ensure!(watch.wait()? == 0, "SIGTERM must cause exit code 0");
    Ok(())
}

/// Follows the guide for migrating from Weave's WKP. The lab hosts have no Git, so smartup watches
/// the file on disk.
#[test]
fn from_wkp() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let laptop = lab.host("h4")?;
    let control = Control::on(&lab, laptop.name(), "")?;
    control.install_kubectl()?;
    let arguments = format!("k3sArgs: [{}]\nhosts:\n", k3s_flags().join(", "));
    let names = [
        ("git clone -q git@git.example.org:ops/cluster.git", "mkdir"),
        ("git -C cluster", "true"),
        ("10.0.0.10", VIP),
        ("hosts:\n", &arguments),
        ("node1", "h1"),
        ("node2", "h2"),
        ("node3", "h3"),
    ];
    let followed = follow(&lab, laptop, FROM_WKP, &names);
    followed.with_context(|| {
        let log = laptop.sh("journalctl -u follow-cluster -n 60 --no-pager");
        log.unwrap_or_else(|e| format!("{e:#}"))
    })?;
    lab.down()
}
