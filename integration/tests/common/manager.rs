//! Calls the `updates-packages` crate on a lab host through the `manager` binary.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, Variant, until};
use serde_json::{Value, json};

use super::WAIT_TIMEOUT;

/// A test client that calls the `updates-packages` crate on a lab host through the `manager` binary.
pub struct ManagerClient<'a> {
    pub host: &'a Host,
    /// The name that `repository.sh` uses for the package manager under test: `apt`, `dnf`,
    /// `zypper` or `pacman`.
    pub kind: &'a str,
    /// The name that smartup uses for the package manager under test. This name is the first
    /// argument of the `manager` binary.
    pub manager: &'a str,
}

impl ManagerClient<'_> {
    pub fn run_command(&self, command: &str, input: &Value) -> Result<Outcome> {
        self.host.exec_with(
            ["manager", self.manager, command],
            input.to_string().as_bytes(),
        )
    }

    pub fn run_json(&self, command: &str, input: &Value) -> Result<Value> {
        let output = self
            .run_command(command, input)?
            .checked()
            .with_context(|| format!("{}: {command}", self.manager))?;
        Ok(serde_json::from_str(&output)?)
    }

    pub fn has_rpm(&self) -> bool {
        ["dnf", "zypper"].contains(&self.kind)
    }

    /// Returns the package manager's identifier for `version` of the package `name`.
    pub fn package_id(&self, name: &str, version: u8) -> String {
        match self.kind {
            "apt" => format!("{name}={version}-1"),
            "pacman" => format!("{name}-{version}-1.any"),
            _ => format!("{name}-{version}-1.noarch"),
        }
    }

    /// Returns the available upgrades as pairs of the new package and the installed package.
    pub fn upgrades(&self) -> Result<BTreeSet<(String, String)>> {
        let all = self.run_json("available", &Value::Null)?;
        let all = all["upgrades"].as_array().context("no upgrades")?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let pair = |upgrade: &Value| (text(&upgrade["package"]), text(&upgrade["installed"]));
        Ok(all.iter().map(pair).collect())
    }

    pub fn resolve(&self, requested: &[&str], banned: &[&str]) -> Result<Value> {
        let names = |all: &[&str]| {
            all.iter()
                .map(|name| self.package_id(name, 2))
                .collect::<Vec<_>>()
        };
        self.run_json(
            "resolve",
            &json!({ "wanted": names(requested), "banned": names(banned) }),
        )
    }

    /// Resolves and downloads version 2 of the `requested` packages, and returns the transaction.
    /// Fails if a package is excluded.
    pub fn transaction(&self, requested: &[&str]) -> Result<Value> {
        let resolved = self.resolve(requested, &[])?;
        ensure!(resolved["excluded"] == json!([]), "{resolved:#}");
        self.run_json("download", &resolved["transaction"])?;
        Ok(resolved["transaction"].clone())
    }

    pub fn installed(&self) -> Result<BTreeSet<String>> {
        let all: Vec<String> = serde_json::from_value(self.run_json("installed", &Value::Null)?)?;
        Ok(all
            .into_iter()
            .filter(|name| name.starts_with("lab-"))
            .collect())
    }

    /// Waits until a package script hangs, which is indicated by a running `sleep` process.
    pub fn wait_for_hang(&self) -> Result<()> {
        until("a script hangs", WAIT_TIMEOUT, || {
            Ok(self.host.exec(["pgrep", "-x", "sleep"])?.ok().then_some(()))
        })
    }
}

/// Boots a lab with one host of `variant`, and installs the binary `manager` there.
pub fn manager_lab(variant: Variant) -> Result<Lab> {
    let spec = LabSpec::hosts(0).and(1, variant);
    let lab = Lab::up(&spec.without_k3s().without_smartup())?;
    let host = lab.host("h1")?;
    host.write(
        "/usr/local/bin/manager",
        0o755,
        std::fs::read(env!("CARGO_BIN_EXE_manager"))?,
    )?;
    Ok(lab)
}
