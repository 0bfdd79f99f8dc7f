//! Tests update agents on hosts that use dnf, zypper and pacman. Covers the cases that
//! `node_updates` covers for apt, and the differences between the package managers. The test drives
//! all agents independently and concurrently.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Variant};
use serde_json::{Value, json};

use crate::common::agent_driver::{Node, stop_controller};
use crate::common::repository::packages;
use crate::common::{Control, in_parallel, wait_for_healthy_cluster, yaml};

/// The `repository.sh` table of the initially installed test packages and two upgrades. The new
/// version of `lab-good` introduces an epoch, depends on a new package, and starts a daemon.
const PACKAGES: &str = "\
lab-shell|1||
lab-good|1||
lab-good|1:2|lab-extra|echo >> /root/good-installed; sleep 86399 &
lab-extra|2||
lab-base|1||
lab-needy|1||
lab-failing|1||
lab-hanging|1||
lab-rebooting|1||
lab-refusing|1||
";

/// A node whose update agent the test drives, together with the name of the package manager of the
/// node's host.
struct Managed<'a> {
    node: Node<'a>,
    manager: &'static str,
}

impl Managed<'_> {
    /// Returns the name that the package manager uses for a version of a package.
    fn build_name(&self, name: &str, version: &str) -> String {
        let arch = if self.manager == "pacman" {
            "any"
        } else {
            "noarch"
        };
        format!("{name}-{version}-1.{arch}")
    }

    /// Returns the build names of version 2 of the packages.
    fn second_versions(&self, names: &[&str]) -> Vec<String> {
        names
            .iter()
            .map(|name| self.build_name(name, "2"))
            .collect()
    }

    /// Checks that `version` is the only installed version of the package.
    fn check_installed(&self, name: &str, version: &str) -> Result<()> {
        let mut builds = (self.node.installed)(self.node.host)?;
        builds.retain(|build| build.starts_with(&format!("{name}-")));
        ensure!(
            builds == [self.build_name(name, version)],
            "expected only version {version}, but found: {builds:?}"
        );
        Ok(())
    }

    /// Adds the packages in `table` to the repository and requests a check for updates. Waits until
    /// the node lists version 2 of `names`.
    fn publish(&self, table: &str, names: &[&str]) -> Result<()> {
        packages(self.node.host, self.manager, table)?;
        self.node
            .patch(&json!({ "check": format!("before {}", self.node.transaction) }))?;
        self.wait_for_available(&self.second_versions(names))
    }

    fn wait_for_available(&self, names: &[String]) -> Result<()> {
        self.node.wait_for_available(&as_strs(names))
    }

    /// Runs the `Downloading` phase for the packages, and checks that exactly `skipped` are
    /// skipped. Returns the progress that the agent reports.
    fn download(&self, names: &[String], skipped: &Value) -> Result<Value> {
        let found = self
            .node
            .phase("Downloading", &as_strs(names), 300, "Done")?;
        ensure!(found["skippedPackages"] == *skipped, "{found:#}");
        Ok(found)
    }

    /// Runs the `Installing` phase for the packages. Checks that the phase ends with `outcome` and
    /// a message that contains `term`.
    fn install(
        &self,
        names: &[String],
        timeout_seconds: u32,
        outcome: &str,
        term: &str,
    ) -> Result<()> {
        let installed = self
            .node
            .phase("Installing", &as_strs(names), timeout_seconds, outcome)?;
        let message = installed["message"].as_str().unwrap_or_default();
        ensure!(
            installed["part"] == "packages" && message.contains(term),
            "{installed:#}"
        );
        Ok(())
    }

    fn finish_update(&mut self, names: &[String]) -> Result<Value> {
        self.node.finish_update(&as_strs(names))
    }
}

fn installed_with_rpm(host: &Host) -> Result<Vec<String>> {
    Ok(host
        .sh("rpm -qa --qf '%{NAME}-%{EVR}.%{ARCH}\\n'")?
        .lines()
        .map(str::to_owned)
        .collect())
}

/// Returns the installed builds that pacman lists. All lab packages have the architecture `any`.
fn installed_with_pacman(host: &Host) -> Result<Vec<String>> {
    Ok(host
        .sh("pacman -Q")?
        .lines()
        .map(|line| line.replace(' ', "-") + ".any")
        .collect())
}

fn as_strs(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}

#[test]
fn agents_install_with_dnf_zypper_and_pacman() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).and(3, Variant::Debian12))?;
    let (h1, hosts) = (
        lab.host("h1")?,
        ["h3", "h4", "h5"].map(|h| lab.host(h).expect("there are five hosts")),
    );
    let managers = [
        (
            "dnf",
            "NAME=Rocky\nID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\nVERSION_ID=\"9\"\n",
        ),
        (
            "zypper",
            "NAME=openSUSE\nID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\nVERSION_ID=\"15.6\"\n",
        ),
        ("pacman", "NAME=Arch\nID=arch\n"),
    ];
    let setups = hosts
        .iter()
        .zip(managers)
        .map(|(host, (manager, os_release))| {
            move || {
                host.write("/etc/os-release", 0o644, os_release)?;
                // pacman reads the output of a script until EOF, which would come only when the
                // daemon exits.
                let table = if manager == "pacman" {
                    PACKAGES.replace("86399", "86399 > /dev/null 2>&1")
                } else {
                    PACKAGES.to_owned()
                };
                packages(host, manager, &table)
            }
        });
    in_parallel(setups)?;
    let control = Control::on(
        &lab,
        "h2",
        &yaml(
            "",
            &[
                "h1, role: server",
                "h3, role: agent",
                "h4, role: agent",
                "h5, role: agent",
            ],
        ),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &hosts)?;
    control
        .run(
            "enable-updates",
            &["--yes", "--any-time", "--timeout", "5m"],
        )?
        .checked()?;
    stop_controller(h1)?;
    in_parallel(hosts.iter().zip(managers).map(|(host, (manager, _))| {
        let installed = if manager == "pacman" {
            installed_with_pacman
        } else {
            installed_with_rpm
        };
        move || {
            run_cases(&mut Managed {
                node: Node::of(host, h1, installed),
                manager,
            })
            .with_context(|| format!("{manager} on {}", host.name()))
        }
    }))?;
    let others = Node::of(h1, h1, installed_with_rpm).status()?;
    ensure!(
        others["packages"]["error"].is_null(),
        "the untouched node must also be checked: {others:#}"
    );
    lab.down()
}

fn run_cases(host: &mut Managed<'_>) -> Result<()> {
    clean_upgrade(host)?;
    partial_upgrade(host)?;
    failing_script(host)?;
    hanging_script(host)?;
    rebooting_script(host)?;
    failing_preinstall_script(host)
}

/// Checks that a package is skipped if the transaction lacks one of its dependencies. With the
/// dependency, the package is installed and is no longer listed.
fn clean_upgrade(host: &mut Managed<'_>) -> Result<()> {
    let good = [host.build_name("lab-good", "1:2")];
    let both = [
        host.build_name("lab-extra", "2"),
        host.build_name("lab-good", "1:2"),
    ];
    host.wait_for_available(&both)?;
    host.download(&good, &json!(good))?;
    host.install(&good, 300, "Done", "")?;
    host.check_installed("lab-good", "1")?;
    host.finish_update(&good)?;

    let found = host.download(&both, &Value::Null)?;
    ensure!(found["drainFirst"] == false, "{found:#}");
    host.install(&both, 300, "Done", "")?;
    host.check_installed("lab-good", "1:2")?;
    host.check_installed("lab-extra", "2")?;
    host.finish_update(&both)?;
    let status = host.node.status()?;
    ensure!(
        status["history"].as_array().map(Vec::len) == Some(2) && !status["lastUpdate"].is_null(),
        "{status:#}"
    );
    let changes = &status["history"][0]["changes"];
    ensure!(
        changes[1]["from"] == host.build_name("lab-good", "1")
            && changes[1]["outcome"] == "Installed",
        "{changes:#}"
    );
    ensure!(host.node.host.read("/root/good-installed")?.lines().count() == 1);
    ensure!(
        host.node.host.exec(["pgrep", "-f", "^sleep 86399"])?.ok(),
        "a process started by a package must keep running"
    );
    host.wait_for_available(&[])
}

/// Checks that a subset of the available upgrades is installed if the dependencies allow that.
/// pacman installs either all upgrades or none.
fn partial_upgrade(host: &mut Managed<'_>) -> Result<()> {
    let (base, needy) = (
        host.second_versions(&["lab-base"]),
        host.second_versions(&["lab-needy"]),
    );
    host.publish(
        "lab-base|2||\nlab-needy|2|lab-base:2|\n",
        &["lab-base", "lab-needy"],
    )?;
    host.download(&needy, &json!(needy))?;
    host.finish_update(&needy)?;

    let all_or_nothing = host.manager == "pacman";
    host.download(
        &base,
        &if all_or_nothing {
            json!(base)
        } else {
            Value::Null
        },
    )?;
    host.install(&base, 300, "Done", "")?;
    host.check_installed("lab-base", if all_or_nothing { "1" } else { "2" })?;
    host.check_installed("lab-needy", "1")?;
    host.finish_update(&base)?;

    let rest = if all_or_nothing {
        host.second_versions(&["lab-base", "lab-needy"])
    } else {
        needy
    };
    host.wait_for_available(&rest)?;
    host.download(&rest, &Value::Null)?;
    host.install(&rest, 300, "Done", "")?;
    host.check_installed("lab-base", "2")?;
    host.check_installed("lab-needy", "2")?;
    host.finish_update(&rest)?;
    host.wait_for_available(&[])
}

/// Checks that a failing post-install script is reported, and that the package is still installed.
fn failing_script(host: &mut Managed<'_>) -> Result<()> {
    let names = host.second_versions(&["lab-failing"]);
    host.publish("lab-failing|2||exit 3\n", &["lab-failing"])?;
    host.download(&names, &Value::Null)?;
    host.install(&names, 300, "Failed", "package script")?;
    host.check_installed("lab-failing", "2")?;
    let verified = host.finish_update(&names)?;
    ensure!(
        verified["message"].is_null(),
        "no repair should be needed: {verified:#}"
    );
    host.wait_for_available(&[])
}

/// Checks that an installation without progress is killed with all its child processes, is reported
/// as a crash, and is repaired.
fn hanging_script(host: &mut Managed<'_>) -> Result<()> {
    let names = host.second_versions(&["lab-hanging"]);
    let script =
        "[ -e /srv/hung ] || { touch /srv/hung; sleep 86398; exit 1; }; touch /srv/hung-no-more";
    host.publish(&format!("lab-hanging|2||{script}\n"), &["lab-hanging"])?;
    host.download(&names, &Value::Null)?;
    host.install(&names, 20, "Crashed", "progress")?;
    ensure!(
        !host.node.host.exec(["pgrep", "-f", "^sleep 86398"])?.ok(),
        "the hanging script must be killed"
    );
    check_repaired(host, &names, "lab-hanging", "/srv/hung-no-more")
}

/// Checks that a reboot during the installation is reported as a crash, and that the package is
/// repaired.
fn rebooting_script(host: &mut Managed<'_>) -> Result<()> {
    let names = host.second_versions(&["lab-rebooting"]);
    let script = "[ -e /srv/rebooted ] || { touch /srv/rebooted; systemctl --no-block reboot; sleep 86397; exit 1; }; touch /srv/rebooted-once";
    host.publish(&format!("lab-rebooting|2||{script}\n"), &["lab-rebooting"])?;
    let before = host.node.host.boot_id()?;
    host.download(&names, &Value::Null)?;
    host.install(&names, 300, "Crashed", "rebooted")?;
    let after = host.node.host.boot_id()?;
    ensure!(after != before);
    check_repaired(host, &names, "lab-rebooting", "/srv/rebooted-once")?;
    ensure!(
        host.node.host.boot_id()? == after,
        "the host must reboot only once"
    );
    Ok(())
}

/// Checks that a package whose script was killed is installed completely and in one version only,
/// and that the node is ready for another update.
///
/// If systemd kills the script before rpm, rpm continues, and the result cannot be distinguished
/// from a successful installation. A killed pacman is detected, so the script runs again and
/// creates the file `marker`.
fn check_repaired(
    host: &mut Managed<'_>,
    names: &[String],
    name: &str,
    marker: &str,
) -> Result<()> {
    let verified = host.finish_update(names)?;
    ensure!(
        verified["message"].is_null(),
        "the repair must succeed: {verified:#}"
    );
    host.check_installed(name, "2")?;
    ensure!(
        host.node
            .host
            .read(&format!("/usr/share/{name}/version"))?
            .trim()
            == "2"
    );
    ensure!(
        host.manager != "pacman" || host.node.host.exec(["test", "-e", marker])?.ok(),
        "the package script must run again"
    );
    host.wait_for_available(&[])
}

/// Checks the handling of a failing pre-install script. rpm keeps the old package, so the upgrade
/// is listed again. pacman installs the package anyway.
fn failing_preinstall_script(host: &mut Managed<'_>) -> Result<()> {
    let names = host.second_versions(&["lab-refusing"]);
    host.publish("lab-refusing|2||before:exit 3\n", &["lab-refusing"])?;
    host.download(&names, &Value::Null)?;
    host.install(&names, 300, "Failed", "")?;
    let kept = host.manager != "pacman";
    host.check_installed("lab-refusing", if kept { "1" } else { "2" })?;
    host.finish_update(&names)?;
    host.wait_for_available(if kept { &names } else { &[] })
}
