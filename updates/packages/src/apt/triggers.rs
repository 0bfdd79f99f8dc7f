//! Finds the packages whose installation makes dpkg run a disruptive script of another package. See
//! deb-triggers(5).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use system::{Context as _, Machine, Result, if_found};
use updates_api::{PackageId, UpdateImpact};

use crate::apt::{native_architecture, query};
use crate::{PackageTransaction, PackageUpgrade};

/// The directory in which dpkg has one file for each named trigger, and `File` for all paths.
const TRIGGERS: &str = "/var/lib/dpkg/triggers";
const INFO: &str = "/var/lib/dpkg/info";
/// The handlers of this trigger apply all sysctl files again, which reverts the settings of k3s if a
/// file has other values.
const SYSCTL: &str = "/usr/lib/sysctl.d";
/// The paths for which systemd only reloads or creates files.
const HARMLESS: [&str; 4] = [
    "/usr/lib/binfmt.d",
    "/usr/lib/systemd",
    "/usr/lib/sysusers.d",
    "/usr/lib/tmpfiles.d",
];
/// The services of systemd whose restart affects pods.
const SYSTEMD_SERVICES: [&str; 2] = ["systemd-networkd.service", "systemd-resolved.service"];
/// A script that prints the triggers file, the `postinst` script and the paths of the deb file `$1`.
const DESCRIBE_DEB: &str = r#"
for member in triggers postinst; do dpkg-deb --info "$1" $member 2> /dev/null; echo; done
dpkg-deb --fsys-tarfile "$1" | tar -t | cut -c 2-"#;

/// The disruptive triggers of a host.
#[derive(Debug, Default)]
struct Triggers {
    /// The names of the packages that handle each trigger.
    handlers: BTreeMap<String, BTreeSet<String>>,
    /// The architecture of the host.
    native: String,
}

impl Triggers {
    async fn of_host(host: &Machine) -> Result<Self> {
        let mut triggers = Self::default();
        for file in host.fs.entries(TRIGGERS)? {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            if name == "Lock" || name == "Unincorp" {
                continue;
            }

            for line in read(host, &file)?.lines() {
                let (trigger, handler) = line.rsplit_once(' ').unwrap_or((&name, line));
                let handler = handler.split([':', '/']).next().unwrap_or_default();
                if is_disruptive(host, trigger, handler).await {
                    let handlers = triggers.handlers.entry(trigger.to_owned()).or_default();
                    handlers.insert(handler.to_owned());
                }
            }
        }

        if !triggers.handlers.is_empty() {
            triggers.native = native_architecture(host).await?;
        }
        Ok(triggers)
    }

    /// Returns true if a package activates a trigger. `text` has the paths, the triggers file and the
    /// `postinst` script of the package. The upgrade of a handler does not run the trigger.
    fn is_activated_by(&self, package: &str, text: &str) -> bool {
        let foreign = self
            .handlers
            .iter()
            .filter(|(_, own)| !own.contains(package));
        let mut triggers = foreign.map(|(trigger, _)| trigger);
        triggers.any(|trigger| text.lines().any(|line| activates(line.trim(), trigger)))
    }

    fn is_activated_by_installed(&self, host: &Machine, build: &PackageId) -> Result<bool> {
        let (name, arch) = build.package();
        let mut text = String::new();
        // dpkg appends the architecture to the names of some packages.
        for stem in [name, &format!("{name}:{}", arch.unwrap_or(&self.native))] {
            for member in ["list", "triggers", "postinst"] {
                text += &read(host, format!("{INFO}/{stem}.{member}").as_ref())?;
                text.push('\n');
            }
        }
        Ok(self.is_activated_by(build.name(), &text))
    }
}

async fn is_disruptive(host: &Machine, trigger: &str, handler: &str) -> bool {
    let impact = UpdateImpact::of_package(handler)
        .filter(|i| !matches!(i, UpdateImpact::Kernel | UpdateImpact::Driver));
    let is_harmless = impact.is_none() || HARMLESS.iter().any(|path| is_below(trigger, path));
    if trigger == SYSCTL || is_harmless || handler != "systemd" {
        return trigger == SYSCTL || !is_harmless;
    }

    // Only a service that is known to be stopped is safe. A report must also work without systemd.
    for unit in SYSTEMD_SERVICES {
        if !matches!(host.systemd.reconnected().is_running(unit).await, Ok(false)) {
            return true;
        }
    }
    false
}

fn activates(line: &str, trigger: &str) -> bool {
    let is_call = line.starts_with("activate") || line.contains("dpkg-trigger ");
    let mut words = line.split([' ', '\t', ';', '"', '\'']);
    is_below(line, trigger) || is_call && !line.starts_with('#') && words.any(|w| w == trigger)
}

fn is_below(path: &str, directory: &str) -> bool {
    directory.starts_with('/') && Path::new(path).starts_with(directory)
}

/// Returns the text of a file, which is empty if the file does not exist.
fn read(host: &Machine, path: &Path) -> Result<String> {
    let bytes = if_found(host.fs.read(path)).context(format!("cannot read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
}

/// Gives an impact to each upgrade whose installed version activates a disruptive trigger. The new
/// version is not downloaded yet.
pub(super) async fn mark_upgrades(host: &Machine, upgrades: &mut [PackageUpgrade]) -> Result<()> {
    if upgrades.is_empty() {
        return Ok(());
    }

    let triggers = Triggers::of_host(host).await?;
    for upgrade in upgrades.iter_mut().filter(|u| u.impact.is_none()) {
        if let Some(installed) = &upgrade.installed
            && triggers.is_activated_by_installed(host, installed)?
        {
            upgrade.impact = Some(UpdateImpact::Network);
        }
    }
    Ok(())
}

/// Returns true if an old or a new version in `transaction` activates a disruptive trigger. `files`
/// has the downloaded packages. A new version without a file counts as disruptive.
pub(super) async fn is_activated(
    host: &Machine,
    transaction: &PackageTransaction,
    files: &BTreeMap<PackageId, PathBuf>,
) -> Result<bool> {
    let triggers = Triggers::of_host(host).await?;
    if triggers.handlers.is_empty() {
        return Ok(false);
    }

    for old in transaction.changes.iter().filter_map(|c| c.from.as_ref()) {
        if triggers.is_activated_by_installed(host, old)? {
            return Ok(true);
        }
    }

    // A kernel takes long to decompress, and has its own rules for drains.
    let is_other = |build: &&PackageId| UpdateImpact::of_package(build.name()).is_none();
    for build in transaction.packages().filter(is_other) {
        let Some(file) = files.get(build) else {
            tracing::warn!("treating {build} as disruptive, because its file was not found");
            return Ok(true);
        };

        let command = ["bash", "-o", "pipefail", "-c", DESCRIBE_DEB, "bash"];
        let action = format!("read the triggers of {build}");
        let text = query(host, &action, &command, [file.to_string_lossy()]).await?;
        if triggers.is_activated_by(build.name(), &text) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_declarations_and_calls_activate_a_trigger() {
        let entry = |trigger: &str| (trigger.to_owned(), ["systemd".to_owned()].into());
        let triggers = Triggers {
            handlers: [entry(SYSCTL), entry("libc-upgrade")].into(),
            ..Triggers::default()
        };

        for text in [
            "/usr\n/usr/lib/sysctl.d/50-tool.conf",
            "activate-noawait libc-upgrade",
            "if true; then\n    dpkg-trigger --no-await libc-upgrade; fi",
        ] {
            assert!(triggers.is_activated_by("tool", text), "{text}");
            assert!(!triggers.is_activated_by("systemd", text), "{text}");
        }
        for text in [
            "/usr/lib/sysctl.data\n/usr/share/doc/libc-upgrade",
            "interest-noawait libc-upgrade",
            "# dpkg-trigger libc-upgrade\ndpkg-trigger libc-upgrade-notice",
        ] {
            assert!(!triggers.is_activated_by("tool", text), "{text}");
        }
    }

    #[tokio::test]
    async fn a_build_without_a_file_is_disruptive() {
        let root = tempfile::tempdir().unwrap();
        let host = crate::scripted::scripted(root.path(), &[("dpkg", "echo amd64"), ("bash", "")]);
        host.fs.create_dir_all(TRIGGERS).unwrap();
        let handlers = format!("{SYSCTL} procps\n");
        host.fs.write(format!("{TRIGGERS}/File"), handlers).unwrap();

        let to: PackageId = "tool=2".parse().unwrap();
        let files = [(to.clone(), "tool_2_all.deb".into())].into();
        let transaction = PackageTransaction {
            changes: [crate::PackageChange { from: None, to }].into(),
            ..PackageTransaction::default()
        };

        assert!(!is_activated(&host, &transaction, &files).await.unwrap());
        assert!(
            is_activated(&host, &transaction, &BTreeMap::new())
                .await
                .unwrap()
        );
    }
}
