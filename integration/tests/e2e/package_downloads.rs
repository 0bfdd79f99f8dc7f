//! Runs the download and installation tasks of the update agent with real package managers, during
//! conflicts and with broken repositories.

use anyhow::{Context as _, Result, ensure};
use integration::{Lab, LabSpec, Variant, until};
use serde_json::{Value, json};

use crate::common::WAIT_TIMEOUT;
use crate::common::manager::ManagerClient;
use crate::common::repository::packages;

const STATE: &str = "/var/lib/smartup/updates";

struct Tasks<'a>(ManagerClient<'a>);

impl Tasks<'_> {
    fn run(&self, action: &Value) -> Result<Value> {
        let host = self.0.host;
        let task = json!({
            "at": jiff::Timestamp::now(), "boot": host.boot_id()?, "uptime": "PT1S", "action": action,
        });
        host.write(
            &format!("{STATE}/update-task.json"),
            0o600,
            task.to_string(),
        )?;
        host.sh(
            r#"systemd-run -q --wait --pipe "$(command -v smartup)" operator run-task update"#,
        )?;

        let log: Value = serde_json::from_str(&host.read(&format!("{STATE}/update-status.json"))?)?;
        Ok(log["result"].clone())
    }

    fn add_builds(&self, table: &str) -> Result<()> {
        // `If-Modified-Since` hides a second change of the index within one second.
        std::thread::sleep(std::time::Duration::from_secs(1));
        packages(self.0.host, self.0.kind, table)
    }

    fn publish(&self, table: &str) -> Result<()> {
        self.add_builds(table)?;
        let checked = self.run(&json!({ "kind": "check", "listing": true }))?;
        ensure!(checked["done"]["packages"]["Ok"].is_array(), "{checked:#}");
        Ok(())
    }

    fn builds(&self, names: &[&str], version: u8) -> Value {
        names
            .iter()
            .map(|n| self.0.package_id(n, version))
            .collect()
    }

    fn download(&self, names: &[&str], version: u8) -> Result<Value> {
        if self.0.kind == "zypper" {
            self.0
                .host
                .sh("echo keeppackages=1 >> /etc/zypp/repos.d/lab.repo")?;
        }
        self.run(&json!({ "kind": "download", "packages": self.builds(names, version) }))
    }

    fn try_install(&self, names: &[&str], version: u8) -> Result<Value> {
        let items = json!({ "packages": self.builds(names, version) });
        self.run(&json!({ "kind": "install", "items": items }))
    }

    fn install(&self, names: &[&str], version: u8) -> Result<()> {
        let result = self.try_install(names, version)?;
        for name in names {
            let found = self.0.host.read(&format!("/usr/share/{name}/version"))?;
            ensure!(found.trim() == version.to_string(), "{name}: {result:#}");
        }
        Ok(())
    }

    fn update(&self, names: &[&str], version: u8) -> Result<()> {
        let result = self.download(names, version)?;
        ensure!(result["done"]["left_out"] == json!([]), "{result:#}");
        self.install(names, version)
    }

    fn waits_for_another_installation(&self) -> Result<()> {
        let host = self.0.host;
        self.publish(
            "lab-app|1||\nlab-app|2||\nlab-slow|1||\n\
             lab-slow|2||touch /srv/busy; sleep 8; rm /srv/busy\n",
        )?;
        let install = match self.0.kind {
            "apt" => "dpkg -i",
            "pacman" => "pacman --noconfirm -U",
            _ => "rpm -U",
        };
        let is_busy = || Ok::<_, anyhow::Error>(host.exec(["test", "-e", "/srv/busy"])?.ok());
        let mut other = host.spawn(["sh", "-c", &format!("{install} /srv/repo/lab-slow*")])?;
        until("the script runs", WAIT_TIMEOUT, || {
            Ok(is_busy()?.then_some(()))
        })?;

        let result = self.download(&["lab-app"], 2)?;
        ensure!(result["done"].is_object() && !is_busy()?, "{result:#}");
        ensure!(other.wait()? == 0, "the other installation failed");
        self.install(&["lab-app"], 2)
    }

    /// A skipped build makes the update agent list the updates again.
    fn skips_a_replaced_build(&self) -> Result<()> {
        self.publish("lab-app|3||\n")?;
        self.0.host.sh("rm /srv/repo/lab-app*")?;
        self.add_builds("lab-app|4||\n")?;

        let result = self.download(&["lab-app"], 3)?;
        ensure!(
            result["done"]["left_out"] == self.builds(&["lab-app"], 3),
            "{result:#}"
        );
        self.update(&["lab-app"], 4)
    }

    fn bounds_the_cache(&self) -> Result<()> {
        let host = self.0.host;
        let cached = || {
            host.sh("find /var/cache -name 'lab-app[-_]*' -o -name 'lab-large*' | grep -v /rollback/ | sort")
        };
        let before = cached()?;
        let large = before.lines().next().context("the cache is empty")?;
        host.run([
            "truncate",
            "-s",
            "513M",
            &large.replace("lab-app", "lab-large"),
        ])?;

        self.publish("lab-app|5||\n")?;
        self.update(&["lab-app"], 5)?;
        let after = cached()?;
        let expected = before.replace("4-1", "5-1").replace("2-1", "4-1");
        let names = |paths: &str| -> Vec<String> {
            paths
                .lines()
                .filter_map(|path| Some(path.rsplit_once('/')?.1.into()))
                .collect()
        };
        ensure!(names(&after) == names(&expected), "{before}\n{after}");
        Ok(())
    }

    /// The good packages require each other's exact version, which is not the newest version.
    fn skips_only_the_broken_files(&self) -> Result<()> {
        let (good, bad) = (["lab-a", "lab-z"], ["lab-damaged", "lab-gone", "lab-needs"]);
        self.publish(
            "lab-a|1||\nlab-a|2|with=lab-z|\nlab-a|3|with=lab-z|\n\
             lab-z|1||\nlab-z|2|with=lab-a|\nlab-z|3|with=lab-a|\n\
             lab-damaged|1||\nlab-damaged|2||\nlab-gone|1||\nlab-gone|2||\n\
             lab-needs|1||\nlab-needs|2|lab-gone:2|\n",
        )?;
        self.0
            .host
            .sh("cd /srv/repo; rm lab-gone*; cp lab-needs* lab-damaged*")?;

        let result = self.download(&[&good[..], &bad].concat(), 2)?;
        ensure!(
            result["done"]["left_out"] == self.builds(&bad, 2),
            "{result:#}"
        );
        ensure!(
            result["done"]["message"]
                .to_string()
                .contains("lab-damaged"),
            "{result:#}"
        );
        self.install(&good, 2)?;

        let result = self.download(&["lab-gone"], 2)?;
        ensure!(
            result["failed"]["reason"].to_string().contains("lab-gone"),
            "{result:#}"
        );
        self.0.host.sh("rm /srv/repo/lab-damaged*").map(drop)
    }

    fn installs_an_older_build_of_a_new_dependency(&self) -> Result<()> {
        self.publish("lab-user|1||\nlab-user|2|with=lab-new|\nlab-new|2||\nlab-new|3||\n")?;
        self.update(&["lab-user", "lab-new"], 2)
    }

    fn verifies_signatures_before_the_installation(&self) -> Result<()> {
        let host = self.0.host;
        self.publish("lab-unsigned|1||\nlab-unsigned|2||\n")?;
        host.sh("sed -i s/gpgcheck=0/gpgcheck=1/ /etc/yum.repos.d/lab.repo")?;

        let result = self.download(&["lab-unsigned"], 2)?;
        let failure = result["failed"]["reason"].to_string();
        ensure!(failure.contains("not signed"), "{result:#}");
        Ok(())
    }

    fn reports_the_first_cause(&self) -> Result<()> {
        self.publish("lab-bad|1||\nlab-bad|2||echo cannot find the disk >&2; seq 8 >&2; exit 1\n")?;
        self.download(&["lab-bad"], 2)?;

        let result = self.try_install(&["lab-bad"], 2)?;
        ensure!(
            result["failed"]["reason"]
                .to_string()
                .contains("cannot find the disk"),
            "{result:#}"
        );
        Ok(())
    }
}

fn check_tasks(kind: &str, os: &str, variant: Variant) -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, variant).without_k3s())?;
    let host = lab.host("h1")?;
    let tasks = Tasks(ManagerClient {
        host,
        kind,
        manager: kind,
    });
    host.sh(&format!(
        "mkdir -p {STATE}; sed -i 's/^ID=.*/ID={os}/' /etc/os-release"
    ))?;
    if tasks.0.has_rpm() {
        packages(host, kind, "lab-shell|1||\n")?;
        host.sh("printf '[main]\\nkeepcache=True\\n' > /etc/dnf/dnf.conf")?;
    }

    tasks.waits_for_another_installation()?;
    tasks.skips_a_replaced_build()?;
    tasks.bounds_the_cache()?;
    // pacman installs all upgrades or none.
    if kind != "pacman" {
        tasks.installs_an_older_build_of_a_new_dependency()?;
        tasks.skips_only_the_broken_files()?;
    }
    if os == "fedora" {
        tasks.verifies_signatures_before_the_installation()?;
    }
    tasks.reports_the_first_cause()
}

#[test]
fn apt() -> Result<()> {
    check_tasks("apt", "debian", Variant::Debian13)
}

#[test]
fn newest_apt() -> Result<()> {
    check_tasks("apt", "debian", Variant::Testing)
}

#[test]
fn dnf4() -> Result<()> {
    check_tasks("dnf", "rhel", Variant::Debian12)
}

#[test]
fn dnf5() -> Result<()> {
    check_tasks("dnf", "fedora", Variant::Testing)
}

#[test]
fn pacman() -> Result<()> {
    check_tasks("pacman", "arch", Variant::Testing)
}

#[test]
fn zypper() -> Result<()> {
    check_tasks("zypper", "suse", Variant::Testing)
}
