//! Lets a test drive the update agents directly. The controller is stopped, and the test writes the
//! transactions and reads the progress reports instead.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, until};
use serde_json::{Value, json};

use super::WAIT_TIMEOUT;
use super::updating::NAMESPACE;

pub fn kubectl(host: &Host, args: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl -n {NAMESPACE} {args}"))
}

/// Scales the controller to zero replicas, so that only the test writes transactions for the update
/// agents.
pub fn stop_controller(server: &Host) -> Result<()> {
    kubectl(server, "scale deployment smartup-controller --replicas=0")?;
    kubectl(
        server,
        "wait --for=delete pod -l app.kubernetes.io/component=controller --timeout=120s",
    )
    .map(drop)
}

/// A node whose update agent is driven by the test.
pub struct Node<'a> {
    pub host: &'a Host,
    /// The lab host on which the test runs kubectl to access the node's `NodeUpdate`.
    pub from: &'a Host,
    /// A function that lists the installed packages of a host, in the notation of the host's
    /// package manager.
    pub installed: fn(&Host) -> Result<Vec<String>>,
    /// The sequence number that serves as the ID of the node's current or next test transaction.
    pub transaction: u32,
}

impl<'a> Node<'a> {
    pub fn of(host: &'a Host, from: &'a Host, installed: fn(&Host) -> Result<Vec<String>>) -> Self {
        Self {
            host,
            from,
            installed,
            transaction: 1,
        }
    }

    pub fn status(&self) -> Result<Value> {
        let object: Value = serde_json::from_str(&kubectl(
            self.from,
            &format!("get nodeupdate {} -o json", self.host.name()),
        )?)?;
        Ok(object["status"].clone())
    }

    pub fn patch(&self, spec: &Value) -> Result<()> {
        let patch = json!({ "spec": spec }).to_string();
        self.from
            .run([
                "k3s",
                "kubectl",
                "-n",
                NAMESPACE,
                "patch",
                "nodeupdate",
                self.host.name(),
                "--type=merge",
                "-p",
                &patch,
            ])
            .map(drop)
    }

    fn id(&self) -> String {
        format!("{:016x}", self.transaction)
    }

    /// Writes the test transaction with `phase` and `packages` to the node's `NodeUpdate`. The
    /// deadline of the phase is `timeout_seconds` from now.
    pub fn enter_phase(&self, phase: &str, packages: &[&str], timeout_seconds: u32) -> Result<()> {
        let date = |seconds: u32| -> Result<String> {
            Ok(self
                .host
                .run([
                    "date",
                    "-u",
                    "-d",
                    &format!("+{seconds} seconds"),
                    "+%Y-%m-%dT%H:%M:%SZ",
                ])?
                .trim()
                .to_owned())
        };
        let now = date(0)?;
        let work = if packages.is_empty() {
            "Reboot"
        } else {
            "Install"
        };
        let period = json!({
            "node": self.host.name(), "transaction": self.id(), "since": now, "change": work, "bootId": self.host.boot_id()?,
        });
        let has_started = ["Installing", "Rebooting", "Verifying", "Finalizing"].contains(&phase);

        self.patch(&json!({ "transaction": {
            "work": work,
            "id": self.id(), "packages": packages, "reboot": "when-needed", "startedAt": now, "phase": phase, "since": now,
            "deadline": date(timeout_seconds)?, "periods": Vec::from_iter(has_started.then_some(period)),
        }}))
    }

    /// Waits until the update agent reports an outcome other than `Running` for `phase`, and
    /// returns the progress report.
    pub fn wait_for_progress(&self, phase: &str) -> Result<Value> {
        let mut last = Value::Null;
        let result = until(
            &format!("{} has finished the phase {phase}", self.host.name()),
            WAIT_TIMEOUT,
            || {
                let Ok(status) = self.status() else {
                    return Ok(None);
                };
                let progress = status["progress"].clone();
                last = status;
                let is_finished = progress["transaction"] == self.id()
                    && progress["phase"] == phase
                    && progress["outcome"] != "Running";
                Ok(is_finished.then_some(progress))
            },
        );
        result.with_context(|| {
            let log = self
                .host
                .sh("journalctl -o cat --no-pager -n 40 -u smartup-update -u smartup-check")
                .unwrap_or_default();
            let agent = kubectl(
                self.from,
                "logs -l app.kubernetes.io/component=agent --tail 20 --prefix",
            )
            .unwrap_or_default();
            format!("{last:#}\n{log}\n{agent}")
        })
    }

    /// Runs `phase` to completion, and returns the progress report. Fails unless the phase has the
    /// expected `outcome`.
    pub fn phase(
        &self,
        phase: &str,
        packages: &[&str],
        timeout_seconds: u32,
        outcome: &str,
    ) -> Result<Value> {
        self.enter_phase(phase, packages, timeout_seconds)?;
        let progress = self.wait_for_progress(phase)?;
        ensure!(progress["outcome"] == outcome, "{phase}: {progress:#}");
        Ok(progress)
    }

    /// Runs the Verifying and Finalizing phases, and removes the transaction so that the node can
    /// start another update. Returns the progress report of the Verifying phase.
    pub fn finish_update(&mut self, packages: &[&str]) -> Result<Value> {
        let verified = self.phase("Verifying", packages, 600, "Done")?;
        self.phase("Finalizing", packages, 600, "Done")?;
        let status = self.status()?;
        ensure!(
            status["history"][0]["transaction"] == self.id(),
            "{status:#}"
        );
        let (installed_packages, available) = (
            (self.installed)(self.host)?,
            status["packages"]["available"]
                .as_array()
                .cloned()
                .unwrap_or_default(),
        );
        for package in packages {
            let installed = installed_packages.iter().any(|name| name == package);
            ensure!(
                !installed || available.iter().all(|a| a["name"] != *package),
                "{package} is installed, but still listed as available: {status:#}"
            );
        }
        self.patch(&json!({ "transaction": null }))?;
        until("no operation is in progress", WAIT_TIMEOUT, || {
            Ok(self.status()?["progress"].is_null().then_some(()))
        })?;
        self.transaction += 1;
        Ok(verified)
    }

    /// Waits until the node lists exactly the `expected` packages as available updates.
    pub fn wait_for_available(&self, expected: &[&str]) -> Result<()> {
        let expected: BTreeSet<_> = expected.iter().map(ToString::to_string).collect();
        let mut last = Value::Null;
        until(&format!("{expected:?} are available"), WAIT_TIMEOUT, || {
            last = self.status()?["packages"].clone();
            let names = last["available"].as_array().map(|all| {
                all.iter()
                    .map(|a| a["name"].as_str().unwrap_or_default().to_owned())
                    .collect()
            });
            Ok((names == Some(expected.clone())).then_some(()))
        })
        .with_context(|| format!("{last:#}"))
    }
}
