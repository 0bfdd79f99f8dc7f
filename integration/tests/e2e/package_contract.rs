//! Runs the contract of the package model with the real package managers.

#[path = "../../simulation/tests/scenarios/contract/packages.rs"]
mod checks;

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use integration::{Lab, LabSpec, Variant};
use system::Machine;
use updates_api::PackageId;

use self::checks::{Fixture, Package};

/// The path of the test binary on the lab host.
const COPY: &str = "/root/smartup-contract";

/// The repository that `repository.sh` builds on this host.
struct LocalRepository {
    /// The first argument of `repository.sh`.
    kind: &'static str,
}

impl LocalRepository {
    fn run(&self, script: &str, input: &str) -> Result<()> {
        let mut child = Command::new("sh")
            .args(["-c", script, "sh", self.kind])
            .stdin(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .take()
            .context("no stdin")?
            .write_all(input.as_bytes())?;
        ensure!(child.wait()?.success(), "cannot change the repository");
        Ok(())
    }

    fn build(&self, table: &str) -> Result<()> {
        // The server reports the modification time of an index in whole seconds.
        self.run(
            concat!("sleep 1\n", include_str!("../common/repository.sh")),
            table,
        )
    }
}

#[expect(clippy::unwrap_used, reason = "a panic is how a check fails")]
impl Fixture for LocalRepository {
    fn id(&self, name: &str, version: u8) -> PackageId {
        let id = match self.kind {
            "apt" => format!("{name}={version}-1"),
            "pacman" => format!("{name}-{version}-1.any"),
            _ => format!("{name}-{version}-1.noarch"),
        };
        id.parse().unwrap()
    }

    fn publish(&self, packages: &[Package]) {
        let line = |package: &Package| {
            let Package { name, version, .. } = package;
            let needs = package.needs.map(|other| format!("{other}:{version}"));
            let fix = if package.is_security_fix {
                "fixes=CVE-2026-0001"
            } else {
                ""
            };
            let script = if package.fails_once {
                "[ -e /srv/failed ] || { touch /srv/failed; exit 3; }"
            } else {
                ""
            };
            format!(
                "{name}|{version}|{} {fix}|{script}\n",
                needs.unwrap_or_default()
            )
        };
        self.build(&packages.iter().map(line).collect::<String>())
            .unwrap();
    }

    fn drop_build(&self, name: &str, version: u8) {
        self.run(&format!("rm /srv/repo/{name}[-_]{version}-1*"), "")
            .unwrap();
    }

    fn marks_fixes(&self) -> bool {
        self.kind != "pacman"
    }
}

/// Runs the checks on the local host.
fn check_locally(kind: &'static str, name: &str) -> Result<()> {
    let managers = updates_packages::supported_managers();
    let manager = managers.iter().find(|manager| manager.name() == name);
    let manager = manager.context("unknown package manager")?;

    // The first security fix changes the label of the apt repository.
    let option = "Acquire::AllowReleaseInfoChange::Label true;\n";
    std::fs::write("/etc/apt/apt.conf.d/label", option)?;

    // Package scripts need a package that provides the shell.
    let repository = LocalRepository { kind };
    repository.build("lab-shell|1||\n")?;

    let host = Machine::local();
    let checks = checks::check_manager(&host, manager.as_ref(), &repository);
    Ok(tokio::runtime::Runtime::new()?.block_on(Box::pin(checks))?)
}

/// The checks act on the local host, so the test `name` runs a copy of itself on a lab host.
fn check(kind: &'static str, name: &str, variant: Variant) -> Result<()> {
    let binary = std::env::current_exe()?;
    if binary.as_os_str() == COPY {
        return check_locally(kind, name);
    }

    let spec = LabSpec::hosts(0).and(1, variant);
    let lab = Lab::up(&spec.without_k3s().without_smartup())?;
    let host = lab.host("h1")?;
    host.write(COPY, 0o755, std::fs::read(binary)?)?;

    let output = host.run([
        COPY,
        "--nocapture",
        "--exact",
        &format!("package_contract::{name}"),
    ])?;
    ensure!(output.contains(" 1 passed"), "{output}");
    lab.down()
}

#[test]
fn apt() -> Result<()> {
    check("apt", "apt", Variant::Debian12)
}

#[test]
fn newest_apt() -> Result<()> {
    check("apt", "apt", Variant::Testing)
}

#[test]
fn dnf4() -> Result<()> {
    check("dnf", "dnf4", Variant::Debian12)
}

#[test]
fn dnf5() -> Result<()> {
    check("dnf", "dnf5", Variant::Testing)
}

#[test]
fn zypper() -> Result<()> {
    check("zypper", "zypper", Variant::Debian12)
}

#[test]
fn pacman() -> Result<()> {
    check("pacman", "pacman", Variant::Debian12)
}
