//! Tests the controller and the `smartup updates` commands against a real API server. The nodes,
//! their pods and their update agents are simulated.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use integration::simulated_fleet::{
    self, NODE_LABEL, PROGRESS_ANNOTATION, Server, Simulator, add_nodes,
};
use integration::{Lab, LabSpec, Outcome, until};
use jiff::Timestamp;
use serde_json::{Value, json};
use updates_api::names;

use crate::common::updating::{Admin, KUBECONFIG, name, text};
use crate::common::{Control, WAIT_TIMEOUT, smartup};

/// The number of nodes. Each node starts with one pod of a Deployment in the namespace `team-0`.
const NODES: u16 = 10;

fn node(index: usize) -> String {
    simulated_fleet::name(index)
}

/// The administrator's view of the simulated fleet. Methods identify a node by its index.
struct Fleet<'a> {
    admin: Admin<'a>,
    server: &'a Server<'a>,
}

/// Runs `test` with suspended updates and `maxUnavailable: 1`. The first `outdated` nodes lack a
/// kernel and four other packages.
fn with_fleet(outdated: u16, test: impl FnOnce(&Fleet<'_>) -> Result<()>) -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let host = lab.host("h1")?;
    let server = Server::start(host)?;
    host.sh(&format!(
        "install -D -m 600 /etc/rancher/k3s/k3s.yaml {KUBECONFIG}"
    ))?;
    let fleet = Fleet {
        admin: Admin {
            control: Control { host },
        },
        server: &server,
    };

    let is_finished = AtomicBool::new(false);
    let (simulated, tested) = std::thread::scope(|scope| {
        let simulator = scope.spawn(|| simulate(&lab, &server, outdated, &is_finished));
        let tested = fleet.wait_for_reports().and_then(|()| test(&fleet));
        is_finished.store(true, Ordering::Relaxed);
        (simulator.join(), tested)
    });

    let simulated = simulated.map_err(|_| anyhow!("the simulator panicked"))?;
    simulated
        .with_context(|| format!("the simulator failed, and the test returned {tested:?}"))
        .and(tested)
        .with_context(|| fleet.admin.state() + &server.controller_log())?;
    lab.down()
}

/// Creates the nodes, installs the operator, and simulates the nodes until `is_finished` is set.
/// Moves the calling thread into the lab's network.
fn simulate(lab: &Lab, server: &Server<'_>, outdated: u16, is_finished: &AtomicBool) -> Result<()> {
    lab.probe().enter_network()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let client = server.client().await?;
        add_nodes(&client, 0..NODES, 1).await?;
        server.install_operator(1)?;

        let mut simulator = Simulator::new(&client, NODES, outdated).tolerating_failures();
        simulator
            .run_until(|_| is_finished.load(Ordering::Relaxed), || Ok(()))
            .await
    })
}

impl Fleet<'_> {
    fn smartup(&self, args: &[&str]) -> Result<Outcome> {
        smartup(
            self.admin.control.host,
            &[args, &["--kubeconfig", KUBECONFIG]].concat(),
        )
    }

    /// Runs `smartup updates`, and returns stdout. Fails on a non-zero exit code.
    fn updates(&self, args: &[&str]) -> Result<String> {
        self.smartup(&[&["updates"], args].concat())?.checked()
    }

    fn updates_json(&self, command: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.updates(&[command, "-o", "json"])?,
        )?)
    }

    fn update_of(&self, index: usize) -> Result<Value> {
        self.admin.get(&format!("nodeupdate {}", node(index)))
    }

    /// Sets [`PROGRESS_ANNOTATION`] for the update agents of `nodes`.
    fn override_progress(&self, nodes: &[usize], overrides: &Value) -> Result<()> {
        for index in nodes {
            self.admin.kubectl(&format!(
                "annotate --overwrite nodeupdate {} '{PROGRESS_ANNOTATION}={overrides}'",
                node(*index)
            ))?;
        }
        Ok(())
    }

    /// Merges `status` into the status of `object`, for example `node NAME`.
    fn patch_status(&self, object: &str, status: &Value) -> Result<()> {
        let patch = json!({ "status": status });
        let command = format!("patch {object} --subresource=status --type=merge -p '{patch}'");
        self.admin.kubectl(&command).map(drop)
    }

    fn wait_for_reports(&self) -> Result<()> {
        until("all update agents have reported", WAIT_TIMEOUT, || {
            let updates = self.admin.items("nodeupdates")?;
            let reports = updates.iter().filter(|update| update["status"].is_object());
            Ok((reports.count() == usize::from(NODES)).then_some(()))
        })
    }

    /// Waits until the `UpdateManager` reports `reason` for the packages of a node.
    fn wait_for_reason(&self, index: usize, reason: &str) -> Result<()> {
        until(
            &format!("node {index} reports {reason}"),
            WAIT_TIMEOUT,
            || {
                let manager = self.admin.get("updatemanager default")?;
                let entry = manager["status"]["nodes"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .find(|entry| entry["id"] == node(index))
                    .context("the node has no status")?;
                ensure!(entry["rpmPackages"]["reason"] == reason, "{entry:#}");
                Ok(Some(()))
            },
        )
    }

    /// Waits until a node is idle, and its latest history entry has the failure `reason`, or no
    /// failure for `None`. Returns that entry.
    fn wait_for_result(&self, index: usize, reason: Option<&str>) -> Result<Value> {
        until(
            &format!("node {index} ends with {reason:?}"),
            WAIT_TIMEOUT,
            || {
                let update = self.update_of(index)?;
                let run = &update["status"]["history"][0];
                let is_finished = run.is_object() && update["spec"]["transaction"].is_null();
                ensure!(
                    is_finished && run["failure"]["reason"].as_str() == reason,
                    "{update:#}"
                );
                Ok(Some(run.clone()))
            },
        )
    }

    /// Waits until the history has `count` failed installations and no update is in progress. Then
    /// ends the backoff of the nodes `failed`.
    fn wait_for_failures(&self, count: usize, failed: &[usize]) -> Result<()> {
        until("the trials have failed", WAIT_TIMEOUT, || {
            let history = self.updates_json("history")?;
            let runs = history.as_array().context("the history is no list")?;
            let has_failed = |run: &Value| run["failure"]["reason"] == "InstallFailed";
            ensure!(
                runs.len() == count && runs.iter().all(has_failed),
                "{history:#}"
            );
            Ok(Some(()))
        })?;
        self.admin.wait_until_unlocked()?;

        for index in failed {
            let patch = json!({ "spec": { "retry": null } });
            self.admin.kubectl(&format!(
                "patch nodeupdate {} --type=merge -p '{patch}'",
                node(*index)
            ))?;
        }
        Ok(())
    }

    /// Waits for an Event with `reason`, and returns its message.
    fn wait_for_event(&self, reason: &str) -> Result<String> {
        until(&format!("an Event reports {reason}"), WAIT_TIMEOUT, || {
            let events = self
                .admin
                .items(&format!("events -A --field-selector reason={reason}"))?;
            Ok(events
                .first()
                .map(|event| text(&event["message"]).to_owned()))
        })
    }

    /// Returns the names of the nodes for which `matches` returns true.
    fn nodes_where(&self, matches: impl Fn(&Value) -> bool) -> Result<Vec<String>> {
        let nodes = self.admin.items("nodes")?;
        let found = nodes.iter().filter(|node| matches(node));
        Ok(found.map(|node| name(node).to_owned()).collect())
    }
}

fn is_cordoned(node: &Value) -> bool {
    node["spec"]["unschedulable"] == true
}

fn is_tainted(node: &Value) -> bool {
    node["spec"]["taints"].as_array().is_some_and(|taints| {
        taints
            .iter()
            .any(|taint| taint["key"] == names::PENDING_TAINT)
    })
}

#[test]
fn respects_approvals_budgets_and_cordons() -> Result<()> {
    with_fleet(3, |fleet| {
        let admin = &fleet.admin;
        admin.spec(&json!({
            "approval": "manual",
            // Every package needs a drain, so a blocked drain postpones the whole update.
            "reboot": "always",
            "hooks": { "nodeMetadata": {
                "during": { "labels": { "away": "yes" } },
                "after": { "labels": { "patched": "yes" } },
            } },
        }))?;

        // The stages determine the order. A user has cordoned node 1, and node 2 has a PDB.
        admin.set_stage(&node(1), "slow")?;
        admin.set_stage(&node(2), "stable")?;
        admin.kubectl(&format!("cordon {}", node(1)))?;
        admin.kubectl(&format!(
            "create pdb -n team-0 kept --selector={NODE_LABEL}=2 --min-available=1"
        ))?;
        let budget = json!({
            "observedGeneration": 1, "expectedPods": 1, "currentHealthy": 1, "desiredHealthy": 1,
            "disruptionsAllowed": 0,
        });
        fleet.patch_status("pdb -n team-0 kept", &budget)?;
        // Without a manager for `nodeName`, the pod counts as placed by the scheduler.
        for pod in admin.items(&format!("pods -n team-0 -l {NODE_LABEL}=2"))? {
            let patch = json!({ "metadata": { "managedFields": [{}] } });
            admin.kubectl(&format!(
                "patch pod -n team-0 {} --type=merge -p '{patch}'",
                name(&pod)
            ))?;
        }

        let drains = json!({ "drainFirst": true });
        let held = json!({ "Downloading": drains, "Installing": { "outcome": "Running" } });
        fleet.override_progress(&[0], &held)?;
        fleet.override_progress(&[1, 2], &json!({ "Downloading": drains }))?;

        approve(fleet).context("approval")?;
        kill_controller_during_installation(fleet).context("killed controller")?;
        fleet.wait_for_result(1, None)?;
        force_blocked_drain(fleet).context("blocked drain")?;

        ensure!(
            fleet.nodes_where(is_cordoned)? == [node(1)],
            "only the user's cordon must remain"
        );
        admin.kubectl(&format!("uncordon {}", node(1)))?;
        admin.wait_until_idle()?;
        until("no node is tainted", WAIT_TIMEOUT, || {
            Ok(fleet.nodes_where(is_tainted)?.is_empty().then_some(()))
        })?;

        let with_label =
            |label: &str| fleet.nodes_where(|node| node["metadata"]["labels"][label] == "yes");
        ensure!(with_label("away")?.is_empty() && with_label("patched")? == [0, 1, 2].map(node));

        // The history has one success for each node, and the deferral.
        let history = fleet.updates_json("history")?;
        ensure!(history.as_array().map(Vec::len) == Some(4), "{history:#}");
        Ok(())
    })
}

/// Checks that no update starts without approval, and that an approval applies only to one plan.
fn approve(fleet: &Fleet<'_>) -> Result<()> {
    fleet.updates(&["resume"])?;
    for index in 0..3 {
        fleet.wait_for_reason(index, "NotApproved")?;
    }

    let plan = fleet.updates_json("plan")?;
    ensure!(plan["needsApproval"] == true, "{plan:#}");
    let id = text(&plan["plan"]);
    let refused = fleet.smartup(&["updates", "approve", "000000000000"])?;
    ensure!(
        refused.code == 4 && refused.stderr.contains(id),
        "{refused:?}"
    );
    fleet.updates(&["approve", id]).map(drop)
}

/// Checks the state of node 0 during its installation, and that a new controller finishes the update.
fn kill_controller_during_installation(fleet: &Fleet<'_>) -> Result<()> {
    let admin = &fleet.admin;
    let transaction = until("node 0 installs", WAIT_TIMEOUT, || {
        let transaction = fleet.update_of(0)?["spec"]["transaction"].clone();
        Ok((transaction["phase"] == "Installing").then_some(transaction))
    })?;

    let object = admin.get(&format!("node {}", node(0)))?;
    ensure!(
        is_cordoned(&object) && object["metadata"]["labels"]["away"] == "yes",
        "{object:#}"
    );
    let pods = admin.items(&format!("pods -n team-0 -l {NODE_LABEL}=0"))?;
    ensure!(pods.is_empty(), "the node is not drained: {pods:#?}");

    let locks = admin.locks()?;
    let [lock] = &locks[..] else {
        bail!("expected one update Lease: {locks:#?}")
    };
    ensure!(
        lock["spec"]["holderIdentity"] == node(0)
            && lock["metadata"]["ownerReferences"][0]["kind"] == "Node",
        "{lock:#}"
    );
    until("a waiting node is tainted", WAIT_TIMEOUT, || {
        Ok(fleet.nodes_where(is_tainted)?.pop())
    })?;

    fleet.server.kill_controller()?;
    fleet.override_progress(&[0], &json!({}))?;
    until("another controller starts", WAIT_TIMEOUT, || {
        fleet.server.start_controller("second").map(Some)
    })?;
    let run = fleet.wait_for_result(0, None)?;
    ensure!(
        run["transaction"] == transaction["id"] && run["rebooted"] == true,
        "{run:#}"
    );
    Ok(())
}

/// Checks that the PDB defers the update of node 2, unless `drain.forceReboot` is set.
fn force_blocked_drain(fleet: &Fleet<'_>) -> Result<()> {
    let admin = &fleet.admin;
    // An earlier deadline avoids the wait for the drain timeout.
    let end_blocked_drain = || -> Result<()> {
        until("the PDB blocks the drain", WAIT_TIMEOUT, || {
            let update = fleet.update_of(2)?;
            let transaction = &update["spec"]["transaction"];
            let is_blocked = text(&transaction["waitingFor"]).contains("team-0/kept");
            Ok((transaction["phase"] == "Draining" && is_blocked).then_some(()))
        })?;

        let deadline = Timestamp::now().strftime("%FT%TZ").to_string();
        let patch = json!({ "spec": { "transaction": { "deadline": deadline } } });
        let command = format!("patch nodeupdate {} --type=merge -p '{patch}'", node(2));
        admin.kubectl(&command).map(drop)
    };

    end_blocked_drain()?;
    fleet.wait_for_result(2, Some("PodDisruptionBudget"))?;
    ensure!(!fleet.nodes_where(is_cordoned)?.contains(&node(2)));
    for message in [
        fleet.wait_for_event("UpdateDeferred")?,
        fleet.updates(&["plan"])?,
    ] {
        ensure!(message.contains("team-0/kept"), "{message}");
    }

    admin.spec(&json!({ "drain": { "forceReboot": true } }))?;
    fleet.updates(&["run", "--yes", &node(2)])?;
    end_blocked_drain()?;
    fleet.wait_for_result(2, None)?;
    let message = fleet.wait_for_event("DrainIncomplete")?;
    ensure!(message.contains("team-0/kept"), "{message}");
    Ok(())
}

/// The group and the rack of each outdated node.
const PLACES: [(&str, &str); 5] = [
    ("dev", "a"),
    ("dev", "b"),
    ("prod", "a"),
    ("prod", "a"),
    ("prod", "b"),
];

#[test]
fn groups_wait_for_dead_nodes_and_failures() -> Result<()> {
    with_fleet(5, |fleet| {
        let admin = &fleet.admin;
        for (index, (group, rack)) in PLACES.iter().enumerate() {
            admin.kubectl(&format!(
                "label node {} tier={group} rack={rack}",
                node(index)
            ))?;
        }
        let groups =
            ["dev", "prod"].map(|name| json!({ "name": name, "nodeSelector": { "tier": name } }));
        admin.spec(&json!({ "groups": groups, "rollout": { "topologyKeys": ["rack"] } }))?;
        fleet.override_progress(&[0, 1], &json!({ "Installing": { "outcome": "Failed" } }))?;

        // A dead node counts toward `maxUnavailable`.
        let dead = json!({ "conditions": [{ "type": "Ready", "status": "False" }] });
        fleet.patch_status(&format!("node {}", node(5)), &dead)?;
        fleet.updates(&["resume"])?;
        fleet.wait_for_reason(0, "ClusterUnhealthy")?;

        // One node of the first group fails twice, the other node once, and no further node starts.
        admin.spec(&json!({ "maxUnavailable": "40%" }))?;
        fleet.wait_for_failures(3, &[0, 1])?;
        fleet.wait_for_reason(2, "Suspect")?;

        fleet.override_progress(&[0, 1], &json!({}))?;
        admin.release_suspects()?;
        check_order(fleet)?;
        admin.wait_until_idle()
    })
}

/// Waits for the rollout. Checks that `dev` goes first, and that a rack has one update at a time.
fn check_order(fleet: &Fleet<'_>) -> Result<()> {
    let mut periods = Vec::new();
    for index in 0..PLACES.len() {
        let run = fleet.wait_for_result(index, None)?;
        let time = |key: &str| text(&run[key]).parse::<Timestamp>();
        periods.push(time("startedAt")?..time("finishedAt")?);
    }

    let precedes = |first: usize, second: usize| periods[first].end <= periods[second].start;
    ensure!(
        (2..5).all(|prod| precedes(0, prod) && precedes(1, prod)),
        "prod started too early: {periods:?}"
    );
    ensure!(
        precedes(2, 3) || precedes(3, 2),
        "two nodes of a rack at once: {periods:?}"
    );
    Ok(())
}

#[test]
fn runs_node_requests_one_at_a_time() -> Result<()> {
    with_fleet(0, |fleet| {
        let (first, second) = (node(0), node(1));
        let only = format!("--only={first},{second}");
        let tidy = ["run", "--rolling", "tidy", "--drain", &only, "-o", "json"];
        fleet.updates(&["resume"])?;

        fleet.smartup(&tidy)?.checked()?;
        let mut runs = [
            fleet.wait_for_result(0, None)?,
            fleet.wait_for_result(1, None)?,
        ];
        runs.sort_by_key(|run| text(&run["startedAt"]).to_owned());
        ensure!(
            runs.iter().all(|run| run["operation"] == "command tidy")
                && text(&runs[0]["finishedAt"]) <= text(&runs[1]["startedAt"]),
            "{runs:#?}"
        );

        // After a failure, no other node is changed.
        fleet.override_progress(&[0, 1], &json!({ "Installing": { "outcome": "Failed" } }))?;
        let outcome = fleet.smartup(&tidy)?;
        let results: Value = serde_json::from_str(&outcome.stdout)?;
        let mut failures = [0, 1].map(|index| text(&results[index]["failure"]));
        failures.sort_unstable();
        ensure!(
            outcome.code == 1
                && failures[0].starts_with("CommandFailed")
                && failures[1] == "not started",
            "{outcome:?}"
        );

        // An inhibitor lock stops a reboot and its dry run.
        let update = format!("nodeupdate {first}");
        fleet.patch_status(&update, &json!({ "rebootInhibitor": "backup" }))?;
        for (flag, code) in [("--dry-run", 4), ("--yes", 1)] {
            let outcome = fleet.smartup(&["reboot", &first, flag])?;
            let names_holder =
                outcome.stdout.contains("backup") || outcome.stderr.contains("backup");
            ensure!(outcome.code == code && names_holder, "{outcome:?}");
        }

        fleet.patch_status(&update, &json!({ "rebootInhibitor": null }))?;
        fleet.smartup(&["reboot", &first, "--yes"])?.checked()?;
        let run = fleet.wait_for_result(0, None)?;
        ensure!(
            run["operation"] == "requested reboot" && run["rebooted"] == true,
            "{run:#}"
        );
        fleet.admin.wait_until_idle()
    })
}
