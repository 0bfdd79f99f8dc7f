//! Reads the effects of deb packages, including the scripts of other packages that dpkg runs for their
//! triggers. See deb-triggers(5).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use system::{Error, Machine, Result};
use updates_api::{PackageId, UpdateImpact};

use crate::apt::{native_architecture, query};
use crate::output::read_lossy;
use crate::{EffectsByBuild, PackageEffects, PackageFiles};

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
/// The control files that take part in an upgrade. `prerm` stops services only for a removal.
const MEMBERS: [&str; 3] = ["triggers", "preinst", "postinst"];
/// A script that prints the control files `$2` and so on of the deb file `$1`.
const PRINT_MEMBERS: &str =
    r#"for member in "${@:2}"; do dpkg-deb --info "$1" "$member" 2> /dev/null; echo; done"#;
/// A script that prints the paths in the deb file `$1`.
const PRINT_PATHS: &str = r#"dpkg-deb --fsys-tarfile "$1" | tar -t | cut -c 2-"#;

/// The interest of a package in a trigger.
#[derive(Debug)]
struct Interest {
    trigger: String,
    handler: String,
    /// The `postinst` script of the handler.
    script: String,
    is_disruptive: bool,
}

/// Returns the interests of the installed packages, except for the [`HARMLESS`] triggers.
async fn interests(host: &Machine) -> Result<Vec<Interest>> {
    let mut interests = Vec::new();
    for file in host.fs.entries(TRIGGERS)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name == "Lock" || name == "Unincorp" {
            continue;
        }

        for line in read_lossy(host, &file)?.lines() {
            // A handler has the form `NAME[:ARCH][/noawait]`.
            let (trigger, handler) = line.rsplit_once(' ').unwrap_or((&name, line));
            if HARMLESS.iter().any(|path| is_below(trigger, path)) {
                continue;
            }

            let stem = handler.split('/').next().unwrap_or_default();
            let handler = stem.split(':').next().unwrap_or_default();
            interests.push(Interest {
                trigger: trigger.to_owned(),
                handler: handler.to_owned(),
                script: read_lossy(host, format!("{INFO}/{stem}.postinst").as_ref())?,
                is_disruptive: is_disruptive(host, trigger, handler).await,
            });
        }
    }
    Ok(interests)
}

/// Returns the effects of a package with the given paths and [`MEMBERS`]. The upgrade of a handler
/// does not run its own trigger.
fn effects(interests: &[Interest], package: &str, paths: &str, members: &str) -> PackageEffects {
    let mut scripts = members.to_owned();
    let mut has_disruptive_trigger = false;
    for interest in interests.iter().filter(|i| i.handler != package) {
        let mut lines = paths.lines().chain(members.lines());
        if lines.any(|line| activates(line.trim(), &interest.trigger)) {
            scripts.push('\n');
            scripts += &interest.script;
            has_disruptive_trigger |= interest.is_disruptive;
        }
    }

    let mut effects = PackageEffects::of(paths, &scripts);
    effects.is_disruptive |= has_disruptive_trigger;
    effects
}

async fn is_disruptive(host: &Machine, trigger: &str, handler: &str) -> bool {
    let impact = UpdateImpact::of_package(handler)
        .filter(|i| !matches!(i, UpdateImpact::Kernel | UpdateImpact::Driver));
    if trigger == SYSCTL || handler != "systemd" {
        return trigger == SYSCTL || impact.is_some();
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
    if !line.contains(trigger.trim_end_matches('/')) {
        return false;
    }

    let is_call = line.starts_with("activate") || line.contains("dpkg-trigger ");
    let mut words = line.split([' ', '\t', ';', '"', '\'']);
    is_below(line, trigger) || is_call && !line.starts_with('#') && words.any(|w| w == trigger)
}

fn is_below(path: &str, directory: &str) -> bool {
    directory.starts_with('/') && Path::new(path).starts_with(directory)
}

pub(super) async fn installed_files(
    host: &Machine,
    names: &BTreeSet<&str>,
) -> Result<PackageFiles> {
    let mut files = PackageFiles::new();
    // Without a name, dpkg-query lists all packages.
    if names.is_empty() {
        return Ok(files);
    }

    let command = ["dpkg-query", "-W", "-f", "${Package}\\n${db-fsys:Files}"];
    let output = query(host, "list the files of the packages", &command, names).await?;
    let mut name = "";
    for line in output.lines() {
        match line.strip_prefix(' ') {
            Some(path) => files.entry(name.into()).or_default().push(path.into()),
            None => name = line,
        }
    }
    Ok(files)
}

pub(super) async fn installed_effects(
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<EffectsByBuild> {
    let interests = interests(host).await?;
    let native = native_architecture(host).await?;
    let names: BTreeSet<_> = builds.iter().map(PackageId::name).collect();
    let files = installed_files(host, &names).await?;

    let mut all = EffectsByBuild::new();
    for build in builds {
        let (name, arch) = build.package();
        let paths = files.get(name).map_or_default(|paths| paths.join("\n"));
        let mut members = String::new();
        // dpkg appends the architecture to the names of some packages.
        for stem in [name, &format!("{name}:{}", arch.unwrap_or(&native))] {
            for member in MEMBERS {
                members += &read_lossy(host, format!("{INFO}/{stem}.{member}").as_ref())?;
                members.push('\n');
            }
        }
        all.insert(build.clone(), effects(&interests, name, &paths, &members));
    }
    Ok(all)
}

/// Returns the effects of the `builds`. Fails unless each build has one of the `files`.
pub(super) async fn downloaded_effects(
    host: &Machine,
    builds: &BTreeSet<PackageId>,
    files: &BTreeMap<PackageId, PathBuf>,
) -> Result<EffectsByBuild> {
    let interests = interests(host).await?;

    let mut all = EffectsByBuild::new();
    for build in builds {
        let file = files
            .get(build)
            .ok_or_else(|| Error::failed(format!("cannot find the downloaded file of {build}")))?;
        let (file, action) = (file.to_string_lossy(), format!("read the file of {build}"));

        let command = ["bash", "-o", "pipefail", "-c", PRINT_PATHS, "bash"];
        let paths = query(host, &action, &command, [&*file]).await?;
        let command = ["bash", "-c", PRINT_MEMBERS, "bash", &*file];
        let members = query(host, &action, &command, MEMBERS).await?;

        let effects = effects(&interests, build.name(), &paths, &members);
        all.insert(build.clone(), effects);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use updates_boot::check::BootFiles;

    use super::*;
    use crate::scripted::scripted;

    #[test]
    fn paths_declarations_and_calls_activate_a_trigger() {
        let interests = [SYSCTL, "libc-upgrade"].map(|trigger| Interest {
            trigger: trigger.to_owned(),
            handler: "systemd".to_owned(),
            script: String::new(),
            is_disruptive: true,
        });
        let activates = |package: &str, paths: &str, members: &str| {
            effects(&interests, package, paths, members).is_disruptive
        };

        for (paths, members) in [
            ("/usr\n/usr/lib/sysctl.d/50-tool.conf", ""),
            ("", "activate-noawait libc-upgrade"),
            (
                "",
                "if true; then\n    dpkg-trigger --no-await libc-upgrade; fi",
            ),
        ] {
            assert!(activates("tool", paths, members), "{paths}{members}");
            assert!(!activates("systemd", paths, members), "{paths}{members}");
        }
        for (paths, members) in [
            ("/usr/lib/sysctl.data\n/usr/share/doc/libc-upgrade", ""),
            ("", "interest-noawait libc-upgrade"),
            (
                "",
                "# dpkg-trigger libc-upgrade\ndpkg-trigger libc-upgrade-notice",
            ),
        ] {
            assert!(!activates("tool", paths, members), "{paths}{members}");
        }
    }

    #[tokio::test]
    async fn a_package_has_the_effects_of_the_handlers_that_it_triggers() {
        let root = tempfile::tempdir().unwrap();
        let list = r"printf 'theme\n /usr/share/themes/dark\nvim\n /usr/lib/tmpfiles.d/vim.conf\n'";
        let host = scripted(root.path(), &[("dpkg", "echo amd64"), ("dpkg-query", list)]);
        host.fs.create_dir_all(TRIGGERS).unwrap();
        host.fs.create_dir_all(INFO).unwrap();
        let handlers = "/usr/share/themes splash:amd64/noawait\n/usr/lib/tmpfiles.d splash:amd64\n";
        host.fs.write(format!("{TRIGGERS}/File"), handlers).unwrap();
        for (file, text) in [
            ("splash:amd64.postinst", "update-initramfs -u"),
            ("udev:amd64.triggers", "activate-noawait update-initramfs"),
        ] {
            host.fs.write(format!("{INFO}/{file}"), text).unwrap();
        }

        let builds = ["theme=1", "udev=1", "vim=1"].map(|build| build.parse().unwrap());
        let mut found = installed_effects(&host, &builds.into()).await.unwrap();

        found.retain(|_, effects| effects.boot_files.contains(&BootFiles::Initramfs));
        let names: Vec<_> = found.keys().map(PackageId::name).collect();
        assert_eq!(names, ["theme", "udev"]);
    }

    #[tokio::test]
    async fn a_build_without_a_file_has_unknown_effects() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("bash", "")]);
        let build: PackageId = "tool=2".parse().unwrap();
        let files = BTreeMap::from([(build.clone(), PathBuf::from("tool_2_all.deb"))]);
        let builds = BTreeSet::from([build.clone()]);

        let found = downloaded_effects(&host, &builds, &files).await.unwrap();
        assert_eq!(found[&build], PackageEffects::default());
        downloaded_effects(&host, &builds, &BTreeMap::new())
            .await
            .unwrap_err();
    }
}
