//! Crate `packages` on a lab host, reached through the program `manager`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, Variant, until};
use serde_json::{Value, json};

use super::LONG;

/// A host, and the package manager that is tried on it.
pub struct Tried<'a> {
    pub host: &'a Host,
    /// As `repository.sh` calls it.
    pub kind: &'a str,
    /// As smartup calls it.
    pub manager: &'a str,
}

impl Tried<'_> {
    pub fn ask(&self, command: &str, input: &Value) -> Result<Outcome> {
        self.host.exec_with(
            ["manager", self.manager, command],
            input.to_string().as_bytes(),
        )
    }

    pub fn told(&self, command: &str, input: &Value) -> Result<Value> {
        let said = self
            .ask(command, input)?
            .checked()
            .with_context(|| format!("{}: {command}", self.manager))?;
        Ok(serde_json::from_str(&said)?)
    }

    pub fn has_rpm(&self) -> bool {
        ["dnf", "zypper"].contains(&self.kind)
    }

    /// How the manager names version `version` of a package.
    pub fn named(&self, name: &str, version: u8) -> String {
        match self.kind {
            "apt" => format!("{name}={version}-1"),
            "pacman" => format!("{name}-{version}-1.any"),
            _ => format!("{name}-{version}-1.noarch"),
        }
    }

    /// What could be installed, each with what it takes the place of.
    pub fn upgrades(&self) -> Result<BTreeSet<(String, String)>> {
        let all = self.told("available", &Value::Null)?;
        let all = all["upgrades"].as_array().context("no upgrades")?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let pair = |upgrade: &Value| (text(&upgrade["package"]), text(&upgrade["installed"]));
        Ok(all.iter().map(pair).collect())
    }

    pub fn resolved(&self, wanted: &[&str], banned: &[&str]) -> Result<Value> {
        let names = |all: &[&str]| {
            all.iter()
                .map(|name| self.named(name, 2))
                .collect::<Vec<_>>()
        };
        self.told(
            "resolve",
            &json!({ "wanted": names(wanted), "banned": names(banned) }),
        )
    }

    /// The transaction for all that is wanted.
    pub fn transaction(&self, wanted: &[&str]) -> Result<Value> {
        let resolved = self.resolved(wanted, &[])?;
        ensure!(resolved["excluded"] == json!([]), "{resolved:#}");
        self.told("download", &resolved["transaction"])?;
        Ok(resolved["transaction"].clone())
    }

    pub fn installed(&self) -> Result<BTreeSet<String>> {
        let all: Vec<String> = serde_json::from_value(self.told("installed", &Value::Null)?)?;
        Ok(all
            .into_iter()
            .filter(|name| name.starts_with("lab-"))
            .collect())
    }

    /// Waits until the script of a package hangs.
    pub fn hangs(&self) -> Result<()> {
        until("a script hangs", LONG, || {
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
