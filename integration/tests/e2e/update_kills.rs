//! Kills the update agent, the controller, the API server or the whole host in the phases of an
//! update. The node must still be updated exactly once, and no update Lease or cordon may remain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, install_command, release, repository, text, version,
};
use crate::common::{Control, WAIT_TIMEOUT, vip_holders, wait_for_healthy_cluster, yaml};

/// A map from the name of an update phase to the components that the test kills in that phase. The
/// key `Idle` means that no update is in progress.
type Kills = BTreeMap<&'static str, &'static [Victim]>;
const PROCESSES: &[Victim] = &[Victim::Agent, Victim::Controller, Victim::ApiServer];
const HOST: &[Victim] = &[Victim::Host];
/// The components that the first round of the test kills, by update phase. Only the server that
/// holds the VIP enters `ReleasingVip`. Killing the API server of that server moves the VIP, so the
/// kills in earlier phases are in [`SECOND_ROUND`].
const FIRST_ROUND: [(&str, &[Victim]); 8] = [
    ("ReleasingVip", PROCESSES),
    ("PreparingDrain", PROCESSES),
    ("Draining", PROCESSES),
    ("Installing", PROCESSES),
    ("Rebooting", PROCESSES),
    ("Verifying", PROCESSES),
    ("Recovering", PROCESSES),
    ("Finalizing", PROCESSES),
];
/// The components that the second round of the test kills, by update phase. The round kills
/// processes in the earliest phases, and cuts the host's power before, during and after the drain.
/// A power loss during the installation is tested separately.
const SECOND_ROUND: [(&str, &[Victim]); 5] = [
    ("Idle", PROCESSES),
    ("Checking", PROCESSES),
    ("Downloading", HOST),
    ("Draining", HOST),
    ("Verifying", HOST),
];
/// The maximum number of node updates that the test runs to perform all kills of one round. A phase
/// may finish before the kill, so a round can need several updates.
const MAX_UPDATES: u32 = 8;
/// The timeout for one update during which components are killed repeatedly.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(900);
/// A command that prints the PID of the controller. The test finds controllers and update agents by
/// process, because the kubelet restarts a crashed container with an increasing backoff.
const FIND_CONTROLLER: &str = "pgrep -f '[o]perator controller'";
const FIND_AGENT: &str = "pgrep -f '[o]perator agent'";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Agent,
    Controller,
    /// The API server on the host that is being updated. The kill stops the whole k3s service.
    ApiServer,
    Host,
}

struct Scenario<'a> {
    admin: Admin<'a>,
    servers: [&'a Host; 3],
    /// The latest version of the test kernel package that the test has published on any host.
    version: u32,
}

/// The controller that holds the leader Lease: the pod name, the lab host and the `acquireTime` of
/// the Lease.
struct Leader<'a> {
    pod: String,
    host: &'a Host,
    since: Value,
}

impl Leader<'_> {
    /// Sends `signal` to the controller process. Errors are ignored, because the process may have
    /// exited.
    fn signal(&self, signal: &str) {
        let _ = self
            .host
            .sh(&format!("kill -{signal} $({FIND_CONTROLLER})"));
    }
}

fn phase(update: &Value) -> &str {
    let phase = text(&update["spec"]["transaction"]["phase"]);
    if phase.is_empty() { "Idle" } else { phase }
}

impl<'a> Scenario<'a> {
    fn server(&self, name: &str) -> Result<&'a Host> {
        self.servers
            .into_iter()
            .find(|h| h.name() == name)
            .with_context(|| format!("{name} is not a server"))
    }

    /// Waits until the cluster is healthy, and returns the server that holds the VIP.
    fn holder(&self) -> Result<&'a Host> {
        wait_for_healthy_cluster(&self.servers, &[])?;
        let holder = until(
            "a server holds the VIP",
            WAIT_TIMEOUT,
            || match &vip_holders(&self.servers)?[..] {
                [holder] => Ok(Some(holder.clone())),
                _ => Ok(None),
            },
        )?;
        self.server(&holder)
    }

    fn leader(&self) -> Result<Leader<'a>> {
        until("a controller is the leader", WAIT_TIMEOUT, || {
            let lease = self.admin.get("lease smartup-controller")?["spec"].clone();
            let pod = text(&lease["holderIdentity"]).to_owned();
            let node = self.admin.get(&format!("pod {pod}"))?["spec"]["nodeName"].clone();
            let host = self.server(text(&node))?;
            host.sh(FIND_CONTROLLER)?;
            Ok(Some(Leader {
                pod,
                host,
                since: lease["acquireTime"].clone(),
            }))
        })
    }

    /// Prevents the controller from leaving the phases in `kills`, with an admission policy. A
    /// phase such as `Checking` would otherwise end before the test observes the phase.
    fn hold_phases(&self, kills: &Kills) -> Result<()> {
        let phases = json!(kills.keys().collect::<Vec<_>>());
        let expression = format!(
            "!has(oldObject.spec.transaction) || !(oldObject.spec.transaction.phase in {phases}) \
             || has(object.spec.transaction) \
             && object.spec.transaction.phase == oldObject.spec.transaction.phase"
        );
        let object = |kind: &str, spec: Value| {
            json!({
                "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
                "metadata": { "name": "hold-phases" }, "spec": spec,
            })
        };
        let rule = json!({
            "apiGroups": ["maintenance.virtuozzo.io"], "apiVersions": ["*"],
            "operations": ["UPDATE"], "resources": ["nodeupdates"],
        });
        let policy = json!({
            "matchConstraints": { "resourceRules": [rule] },
            "validations": [{ "expression": expression, "message": "the test holds this phase" }],
        });
        let binding = json!({ "policyName": "hold-phases", "validationActions": ["Deny"] });
        let items = [
            object("ValidatingAdmissionPolicy", policy),
            object("ValidatingAdmissionPolicyBinding", binding),
        ];
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        let workstation = self.admin.control.host;
        workstation.write("/root/hold.json", 0o600, list.to_string())?;
        until("the admission policy is applied", WAIT_TIMEOUT, || {
            self.admin.kubectl("apply -f /root/hold.json")?;
            Ok(Some(()))
        })
    }

    /// Kills `victim`. If the victim is the controller, waits until another controller is the
    /// leader.
    fn kill(&self, victim: Victim, target: &Host, leader: &Leader<'_>) -> Result<()> {
        match victim {
            Victim::Agent => {
                target.sh(&format!("kill -9 $({FIND_AGENT})"))?;
                let pods = format!(
                    "pod --force --wait=false -l app.kubernetes.io/component=agent --field-selector spec.nodeName={}",
                    target.name()
                );
                self.admin.kubectl(&format!("delete {pods}")).map(drop)
            }
            Victim::Controller => {
                leader.host.sh(&format!("kill -9 $({FIND_CONTROLLER})"))?;
                self.admin
                    .kubectl(&format!("delete pod {} --force --wait=false", leader.pod))?;
                until("another controller is the leader", WAIT_TIMEOUT, || {
                    let acquired =
                        self.admin.get("lease smartup-controller")?["spec"]["acquireTime"].clone();
                    Ok((acquired.is_string() && acquired != leader.since).then_some(()))
                })
            }
            Victim::ApiServer => target
                .run(["systemctl", "kill", "-s", "KILL", "k3s-server"])
                .map(drop),
            Victim::Host => {
                target.power_cut()?;
                target.power_on()
            }
        }
    }

    /// Kills each of the `victims` in order. A victim is the update agent, the controller, the API
    /// server or the whole host.
    fn kill_all(&self, victims: &[Victim], target: &Host, leader: &Leader<'_>) -> Result<()> {
        victims
            .iter()
            .try_for_each(|victim| self.kill(*victim, target, leader))
    }

    /// Updates the server that holds the VIP, and performs the kills in `remaining` for each phase
    /// that the test observes. Removes the completed kills from `remaining`.
    fn update(&mut self, remaining: &mut Kills) -> Result<()> {
        let target = self.holder()?;
        let mut leader = self.leader()?;
        if let Some(victims) = remaining.remove("Idle") {
            self.kill_all(victims, target, &leader)?;
            wait_for_healthy_cluster(&self.servers, &[])?;
            leader = self.leader()?;
        }
        self.hold_phases(remaining)?;
        self.version += 1;
        let (number, name) = (self.version, target.name());
        let script = format!(
            "{REQUEST_REBOOT}; echo >> /root/began-{number}; while [ ! -e /root/may-end-{number} ]; do echo at work; sleep 1; done"
        );
        release(target, KERNEL, number, &script)?;
        until("a check for updates is requested", WAIT_TIMEOUT, || {
            self.admin.updates(&["check"]).map(Some)
        })?;
        let mut runs = BTreeSet::new();
        until(
            &format!("{name} has version {number} and is idle"),
            UPDATE_TIMEOUT,
            || {
                let update = self.admin.update_of(target)?;
                let (current, run) = (phase(&update), &update["status"]["history"][0]);
                if current == "Idle" {
                    let installed = version(target, KERNEL)? == format!("{number} installed");
                    if installed && update["status"]["packages"]["available"] == json!([]) {
                        return Ok(Some(()));
                    }
                    // The update was aborted. Request a retry instead of waiting for the retry
                    // delay of 15 minutes.
                    if !update["spec"]["retry"].is_null()
                        && runs.insert(text(&run["transaction"]).to_owned())
                    {
                        eprintln!(
                            "the update of {name} was aborted: {}",
                            update["spec"]["retry"]["failure"]
                        );
                        until("the update is requested", WAIT_TIMEOUT, || {
                            self.admin.updates(&["run", name]).map(Some)
                        })?;
                    }
                    return Ok(None);
                }
                let current = current.to_owned();
                if current == "Installing"
                    && target
                        .exec(["test", "-e", &format!("/root/began-{number}")])?
                        .code
                        != 0
                {
                    return Ok(None);
                }
                if let Some(victims) = remaining.get(current.as_str()).copied() {
                    leader.signal("STOP");
                    let in_same_phase = self
                        .admin
                        .update_of(target)
                        .is_ok_and(|update| phase(&update) == current);
                    let killed = if in_same_phase {
                        self.kill_all(victims, target, &leader)
                    } else {
                        Err(anyhow!("the phase had already finished"))
                    };
                    leader.signal("CONT");
                    match killed {
                        Ok(()) => {
                            eprintln!("{victims:?} of {name} were killed in {current}");
                            remaining.remove(current.as_str());
                            self.hold_phases(remaining)?;
                        }
                        Err(e) => {
                            eprintln!("{victims:?} of {name} were not killed in {current}: {e:#}");
                        }
                    }
                    leader = self.leader()?;
                }
                if current == "Installing" {
                    target.write(&format!("/root/may-end-{number}"), 0o600, "")?;
                }
                Ok(None)
            },
        )?;
        ensure!(
            target
                .read(&format!("/root/began-{number}"))?
                .lines()
                .count()
                == 1,
            "the package must be installed exactly once"
        );
        self.admin.wait_until_idle()
    }

    /// Runs updates until all kills in `remaining` have been performed.
    fn run_round(&mut self, mut remaining: Kills) -> Result<()> {
        for _ in 0..MAX_UPDATES {
            self.update(&mut remaining)?;
            if remaining.is_empty() {
                return Ok(());
            }
        }
        Err(anyhow!("these kills were not performed: {remaining:?}"))
    }
}

#[test]
fn update_survives_kills_in_every_phase() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let servers = ["h1", "h2", "h3"].map(|h| lab.host(h).expect("there are four hosts"));
    let control = Control::on(
        &lab,
        "h4",
        &yaml(
            "",
            &["h1, role: server", "h2, role: server", "h3, role: server"],
        ),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&servers, &[])?;
    for host in servers {
        repository(host)?;
        install_command(host, "hook", "true")?;
    }
    let mut scenario = Scenario {
        admin: Admin::enable(control)?,
        servers,
        version: 1,
    };
    let run_all = |scenario: &mut Scenario<'_>| {
        // Without a hook, an update skips `PreparingDrain`.
        let hook = json!({ "host": { "preDrainCommand": "hook" } });
        scenario.admin.spec(&hook)?;
        scenario.run_round(FIRST_ROUND.into())?;
        scenario.run_round(SECOND_ROUND.into())?;
        check_broken_node(scenario)?;
        check_power_cut_during_install(scenario)
    };
    run_all(&mut scenario).with_context(|| scenario.admin.state())?;
    lab.down()
}

/// Checks that a node whose health check fails stays `Broken`, regardless of which component is
/// killed, until the health check passes.
fn check_broken_node(scenario: &mut Scenario<'_>) -> Result<()> {
    for host in &scenario.servers {
        install_command(host, "gate", "test -e /root/gate-is-open")?;
    }
    scenario.admin.spec(&json!({ "host": { "healthCheckCommand": "gate", "rollback": "manual" }, "timeouts": { "verify": "0h01m" }, "reboot": "never" }))?;
    let target = scenario.holder()?;
    scenario.version += 1;
    let before = scenario.admin.last_run(target)?;
    release(target, KERNEL, scenario.version, "true")?;
    scenario.admin.updates(&["check"])?;
    let is_broken = || {
        until("the node is Broken", WAIT_TIMEOUT, || {
            Ok((phase(&scenario.admin.update_of(target)?) == "Broken").then_some(()))
        })
    };
    is_broken()?;
    for victims in [PROCESSES, HOST] {
        let boot = target.boot_id()?;
        scenario.kill_all(victims, target, &scenario.leader()?)?;
        wait_for_healthy_cluster(&scenario.servers, &[])?;
        let (boot, leader) = (boot != target.boot_id()?, scenario.leader()?);
        ensure!(boot == (victims == HOST));
        until(
            &format!("{} reports its status again", target.name()),
            WAIT_TIMEOUT,
            || {
                let update = scenario.admin.update_of(target)?;
                let progress = &update["status"]["progress"];
                let closed = text(&progress["message"]).contains("healthCheckCommand");
                Ok((update["status"]["bootId"] == target.boot_id()?.as_str()
                    && progress["phase"] == "Broken"
                    && closed)
                    .then_some(()))
            },
        )?;
        is_broken()
            .with_context(|| format!("after {victims:?}, with {} as the leader", leader.pod))?;
    }
    target.write("/root/gate-is-open", 0o600, "")?;
    let run = scenario.admin.wait_for_update(target, &before)?;
    ensure!(
        run["failure"]["reason"] == "HealthCheckFailed",
        "the failure must remain after the health check passes: {run:#}"
    );
    scenario
        .admin
        .spec(&json!({ "host": null, "timeouts": null, "reboot": null }))?;
    scenario.admin.wait_until_unlocked()
}

/// Cuts the power during a package installation. The operator must treat the power loss as a crash
/// and ban the package.
fn check_power_cut_during_install(scenario: &mut Scenario<'_>) -> Result<()> {
    let target = scenario.holder()?;
    scenario.version += 1;
    let before = scenario.admin.last_run(target)?;
    release(
        target,
        KERNEL,
        scenario.version,
        "echo >> /root/began; [ $(wc -l < /root/began) -gt 1 ] || sleep infinity",
    )?;
    scenario.admin.updates(&["check"])?;
    // The node can be in its retry delay after the failed health check.
    scenario.admin.updates(&["run", target.name()])?;
    until("the installation has started", WAIT_TIMEOUT, || {
        Ok(target
            .exec(["test", "-e", "/root/began"])?
            .ok()
            .then_some(()))
    })?;
    scenario.kill(Victim::Host, target, &scenario.leader()?)?;
    let run = scenario.admin.wait_for_update(target, &before)?;
    ensure!(run["failure"]["reason"] == "Crashed", "{run:#}");
    let banned = format!("{KERNEL}={}", scenario.version);
    ensure!(
        scenario.admin.get("updatemanager default")?["spec"]["bannedPackages"] == json!([banned])
    );
    // The package script ran once during the installation and once during the recovery.
    ensure!(
        target.read("/root/began")?.lines().count() == 2,
        "{}",
        target.read("/root/began")?
    );
    ensure!(version(target, KERNEL)? == format!("{} installed", scenario.version));
    scenario.admin.wait_until_unlocked()
}
