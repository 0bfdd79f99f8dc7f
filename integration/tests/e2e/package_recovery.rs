//! Tests recovery with real package managers. Each package manager is killed in every phase of an
//! upgrade, and the repository gets newer builds before the package database is repaired.

use anyhow::{Context as _, Result, ensure};
use integration::Running;
use integration::Variant;
use serde_json::{Value, json};

use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::repository::packages;

/// A package script that hangs if the file `/srv/hang` exists.
const HANG: &str = "[ ! -e /srv/hang ] || sleep infinity";

/// The size in bytes of a file that takes long enough to unpack that a test can kill the package
/// manager during the unpacking.
const LARGE: u64 = 300_000_000;

/// A Python HTTP server for the package repository that hangs after the first 300 bytes of each
/// package.
const STALLING_SERVER: &str = "
import http.server, os
class Handler(http.server.SimpleHTTPRequestHandler):
    def copyfile(self, source, target):
        if '/lab-' in self.path:
            target.write(source.read(300))
            os.system('sleep infinity')
        super().copyfile(source, target)
os.chdir('/srv/repo')
server = http.server.ThreadingHTTPServer(('127.0.0.1', 8079), Handler)
print('listening', flush=True)
server.serve_forever()
";

/// The phases of a package upgrade in which the test kills the package manager. The phases that run
/// a package script have the names that `repository.sh` uses.
const PHASES: [&str; 7] = [
    "before", "unpack", "after", "removal", "removed", "last", "download",
];

fn killed_in_each_phase(kind: &str, manager: &str, variant: Variant) -> Result<()> {
    let lab = manager_lab(variant)?;
    let host = lab.host("h1")?;
    let tried = ManagerClient {
        host,
        kind,
        manager,
    };

    if kind == "apt" {
        // The lab images omit documentation, and `dpkg --verify` reports omitted files as missing.
        let include = "path-include=/usr/share/doc/lab-*\n";
        host.write("/etc/dpkg/dpkg.cfg.d/documentation", 0o644, include)?;
    }
    if tried.has_rpm() {
        packages(host, kind, "lab-shell|1||\n")?;
        killed_in_replacement(&tried).context("killed in a replacement")?;
    }

    for phase in PHASES {
        // pacman runs no script of the old build during an upgrade.
        if kind != "pacman" || !["removal", "removed"].contains(&phase) {
            killed_in(&tried, phase).with_context(|| format!("killed in phase '{phase}'"))?;
        }
    }
    check_error_names_package(&tried)
}

/// Checks that the error for a failing script names the script's package, although another package
/// is installed afterwards.
fn check_error_names_package(tried: &ManagerClient<'_>) -> Result<()> {
    publish(
        tried,
        "lab-broken|1||\nlab-broken|2||exit 3\nlab-good|1||\nlab-good|2||\n",
    )?;
    let transaction = tried.transaction(&["lab-broken", "lab-good"])?;
    let failed = tried.run_command("install", &transaction)?;
    ensure!(
        failed.code == 1
            && failed.stderr.contains("lab-broken")
            && !failed.stderr.contains("lab-good"),
        "{failed:?}"
    );
    Ok(())
}

/// Kills the upgrade of an application and its library in `phase`, and checks the recovery. The two
/// packages must always have the same version.
fn killed_in(tried: &ManagerClient<'_>, phase: &str) -> Result<()> {
    let (app, library) = (format!("lab-{phase}"), format!("lab-{phase}-lib"));
    let names = [app.as_str(), library.as_str()];
    let (old_script, new_script) = match phase {
        "download" | "unpack" => (String::new(), String::new()),
        "after" => (String::new(), HANG.to_owned()),
        "removal" | "removed" => (format!("{phase}:{HANG}"), String::new()),
        _ => (String::new(), format!("{phase}:{HANG}")),
    };
    let mut upgrade = builds(names, 2, &new_script);
    if phase == "unpack" {
        upgrade = upgrade.replace("with=", &format!("size={LARGE} with="));
    }
    publish(tried, &(builds(names, 1, &old_script) + &upgrade))?;
    if tried.kind == "apt" {
        tried.host.run(["apt-mark", "auto", &library])?;
    }
    let transaction = resolve_version(tried, names, 2)?;
    if phase == "download" {
        kill_download(tried, &transaction)?;
    } else if phase == "unpack" {
        kill_unpacking(tried, &transaction)?;
    } else {
        tried.run_json("download", &transaction)?;
        kill_when_hanging(tried, "install", &transaction)?;
    }

    tried.host.sh(&format!("rm /srv/repo/{app}*"))?;
    packages(tried.host, tried.kind, &builds(names, 3, ""))?;
    // Refresh the repository metadata. The result is ignored, because apt lists nothing while
    // dependencies are broken.
    tried.run_command("available", &Value::Null)?;
    tried.run_json("recover", &transaction)?;
    let version = verified_version(tried, names)?;
    ensure!(
        version < 3,
        "version {version} was not selected for installation"
    );

    let newer = resolve_version(tried, names, 3)?;
    tried.run_json("download", &newer)?;
    tried.run_json("install", &newer)?;
    ensure!(verified_version(tried, names)? == 3);
    Ok(())
}

/// Kills rpm after a new package is installed and before the replaced package is removed, and
/// checks the recovery.
fn killed_in_replacement(tried: &ManagerClient<'_>) -> Result<()> {
    publish(
        tried,
        &format!("lab-old|1||\nlab-new|2|replaces=lab-old|{HANG}\n"),
    )?;
    let transaction = tried.transaction(&["lab-new"])?;
    kill_when_hanging(tried, "install", &transaction)?;
    tried.host.sh("rm /srv/repo/lab-new*")?;
    publish(tried, "lab-new|3|replaces=lab-old|\n")?;
    tried.run_json("recover", &transaction)?;
    let installed = tried.installed()?;
    ensure!(
        installed.contains(&tried.package_id("lab-new", 2))
            && !installed.contains(&tried.package_id("lab-old", 1)),
        "{installed:?}"
    );
    Ok(())
}

/// Returns the input lines for `repository.sh` that describe `version` of an application and its
/// library.
fn builds([app, library]: [&str; 2], version: u8, script: &str) -> String {
    format!("{library}|{version}||\n{app}|{version}|with={library}|{script}\n")
}

/// Builds the packages in `table` and refreshes the metadata of the package manager.
fn publish(tried: &ManagerClient<'_>, table: &str) -> Result<()> {
    packages(tried.host, tried.kind, table)?;
    tried.upgrades().map(drop)
}

/// Returns the transaction that upgrades the application and its library to `version`.
fn resolve_version(tried: &ManagerClient<'_>, [app, _]: [&str; 2], version: u8) -> Result<Value> {
    let request = json!({ "wanted": [tried.package_id(app, version)], "banned": [] });
    let resolved = tried.run_json("resolve", &request)?;
    ensure!(resolved["excluded"] == json!([]), "{resolved:#}");
    Ok(resolved["transaction"].clone())
}

fn kill_download(tried: &ManagerClient<'_>, transaction: &Value) -> Result<()> {
    tried.host.run(["systemctl", "stop", "repository"])?;
    let mut server = tried.host.spawn(["python3", "-c", STALLING_SERVER])?;
    server.line()?.context("the server does not listen")?;
    kill_when_hanging(tried, "download", transaction)
}

/// Starts an installation, and kills the package manager while the package manager unpacks the test
/// file of size [`LARGE`].
fn kill_unpacking(tried: &ManagerClient<'_>, transaction: &Value) -> Result<()> {
    let file = "/usr/share/lab-unpack/large*";
    let wait_for_start = format!("until [ -s {file} ]; do sleep 0.01; done");
    tried.run_json("download", transaction)?;
    let host = tried.host;
    let mut running = spawn_manager(tried, "install", transaction)?;
    host.run(["timeout", "120", "sh", "-c", &wait_for_start])?;
    running.kill()?;
    let written: u64 = host.sh(&format!("stat -c %s {file}"))?.trim().parse()?;
    ensure!(written < LARGE, "the kill came too late");
    Ok(())
}

/// Starts a subcommand of the `manager` test binary with `transaction` on stdin.
fn spawn_manager(tried: &ManagerClient<'_>, command: &str, transaction: &Value) -> Result<Running> {
    let host = tried.host;
    host.write("/srv/transaction", 0o644, transaction.to_string())?;
    let line = format!("manager {} {command} < /srv/transaction", tried.manager);
    host.spawn(["sh", "-c", &line])
}

/// Runs a subcommand of the `manager` test binary until the subcommand hangs, and then kills the
/// whole process tree.
fn kill_when_hanging(tried: &ManagerClient<'_>, command: &str, transaction: &Value) -> Result<()> {
    let host = tried.host;
    host.run(["touch", "/srv/hang"])?;
    let mut running = spawn_manager(tried, command, transaction)?;
    tried.wait_for_hang()?;
    running.kill()?;
    host.run(["rm", "/srv/hang"]).map(drop)
}

/// Returns the installed version of the application and its library. Fails unless the package
/// database is consistent and each package is installed once, in the same version.
fn verified_version(tried: &ManagerClient<'_>, names: [&str; 2]) -> Result<u8> {
    let [app, library] = names;
    let audit = match tried.kind {
        "apt" => format!(
            "dpkg --audit && apt-get -qq check && dpkg -V {app} {library} && \
             apt-mark showmanual {library}"
        ),
        "pacman" => "pacman -Dkq && pacman -Qkq".to_owned(),
        _ => "rpm -Va".to_owned(),
    };
    let audit = tried.host.exec(["sh", "-c", &audit])?;
    ensure!(audit.ok() && audit.stdout.trim().is_empty(), "{audit:?}");
    let version = tried
        .host
        .read(&format!("/usr/share/{app}/version"))?
        .trim()
        .parse()?;
    let mut installed = tried.installed()?;
    installed.retain(|build| build.starts_with(app));
    ensure!(
        installed == names.map(|name| tried.package_id(name, version)).into(),
        "{installed:?}"
    );
    Ok(version)
}

#[test]
fn pacman() -> Result<()> {
    killed_in_each_phase("pacman", "pacman", Variant::Debian12)
}

#[test]
fn newest_apt() -> Result<()> {
    killed_in_each_phase("apt", "apt", Variant::Testing)
}

#[test]
fn newest_dnf5() -> Result<()> {
    killed_in_each_phase("dnf", "dnf5", Variant::Testing)
}

#[test]
fn newest_zypper() -> Result<()> {
    killed_in_each_phase("zypper", "zypper", Variant::Testing)
}
