//! Reads the effects of packages, including the hooks that pacman runs for them. See alpm-hooks(5).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use system::{Machine, Result};
use updates_api::{PackageId, matches_wildcard};

use super::LOCAL;
use crate::output::{check_output, read_lossy};
use crate::{CacheDirectory, EffectsByBuild, PackageEffects, PackageTransaction};

/// A hook in the second directory replaces the hook of the same name in the first directory.
const HOOK_DIRECTORIES: [&str; 2] = ["/usr/share/libalpm/hooks", "/etc/pacman.d/hooks"];

pub(super) fn of_installed(host: &Machine, builds: &BTreeSet<PackageId>) -> Result<EffectsByBuild> {
    let hooks = hooks(host)?;

    let mut all = EffectsByBuild::new();
    for build in builds {
        let text = build.to_string();
        let entry = Path::new(LOCAL).join(text.rsplit_once('.').map_or(&*text, |(entry, _)| entry));

        // The database has relative paths.
        let paths = format!(
            "/{}",
            read_lossy(host, &entry.join("files"))?.replace('\n', "\n/")
        );
        let script = read_lossy(host, &entry.join("install"))?;
        all.insert(build.clone(), effects(&hooks, build.name(), &paths, script));
    }
    Ok(all)
}

/// Reads only the paths, because pacman cannot print the script of a package file. Omits a build that
/// is in none of the `caches`.
pub(super) async fn of_downloaded(
    host: &Machine,
    transaction: &PackageTransaction,
    caches: &[CacheDirectory],
) -> Result<EffectsByBuild> {
    let hooks = hooks(host)?;
    let mut files = Vec::new();
    for cache in caches {
        files.extend(host.fs.entries(&cache.path)?);
    }
    files.retain(|file| file.extension().is_some_and(|e| e != "sig" && e != "part"));

    let mut all = EffectsByBuild::new();
    for build in transaction.examined_builds() {
        let text = build.to_string();
        let (entry, arch) = text.rsplit_once('.').unwrap_or_default();
        let name = format!("/{entry}-{arch}.pkg.tar");
        let mut paths = files.iter().filter_map(|file| file.to_str());
        let Some(file) = paths.find(|file| file.contains(&name)) else {
            continue;
        };

        let out = host.run_monitored(&["pacman", "-Qlpq", file]).await?;
        check_output(&format!("list the files of {build}"), &out)?;
        let effects = effects(&hooks, build.name(), &out.stdout, String::new());
        all.insert(build.clone(), effects);
    }
    Ok(all)
}

/// Returns the text of each hook.
fn hooks(host: &Machine) -> Result<Vec<String>> {
    let mut hooks = BTreeMap::new();
    for directory in HOOK_DIRECTORIES {
        for file in host.fs.entries(directory)? {
            if file.extension().is_some_and(|suffix| suffix == "hook") {
                hooks.insert(file.file_name().unwrap_or_default().to_owned(), file);
            }
        }
    }

    let mut texts = Vec::new();
    for file in hooks.values() {
        // A link to /dev/null disables a hook.
        if host.fs.is_file(file)? {
            texts.push(read_lossy(host, file)?);
        }
    }
    Ok(texts)
}

/// Adds the command of each hook whose target matches the package or one of its paths to `scripts`.
fn effects(hooks: &[String], package: &str, paths: &str, mut scripts: String) -> PackageEffects {
    let matches = |target: &str| {
        let relative = paths.lines().filter_map(|path| path.strip_prefix('/'));
        (relative.chain([package])).any(|subject| matches_wildcard(target, subject))
    };
    for hook in hooks {
        if values(hook, "Target").into_iter().any(matches) {
            scripts.push('\n');
            scripts += &values(hook, "Exec").join("\n");
        }
    }
    PackageEffects::of(paths, &scripts)
}

fn values<'a>(hook: &'a str, key: &str) -> Vec<&'a str> {
    hook.lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(name, _)| name.trim() == key)
        .map(|(_, value)| value.trim())
        .collect()
}

#[cfg(test)]
mod tests {
    use updates_boot::check::BootFiles;

    use super::*;

    #[test]
    fn a_package_has_the_effects_of_its_hooks_and_of_its_script() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let write = |directory: &str, file: &str, text: &str| {
            host.fs.create_dir_all(directory).unwrap();
            host.fs.write(format!("{directory}/{file}"), text).unwrap();
        };
        let hook = "[Trigger]\nTarget = usr/lib/initcpio/*\nTarget=named\n\
                    [Action]\nExec = /usr/bin/mkinitcpio -P\n";
        write(HOOK_DIRECTORIES[0], "90-initramfs.hook", hook);
        for (name, file, text) in [
            ("lvm2", "files", "%FILES%\nusr/lib/initcpio/install/lvm2\n"),
            ("named", "files", "%FILES%\n"),
            ("scripted", "install", "post_upgrade() {\n  dracut -f\n}\n"),
            ("vim", "files", "%FILES%\nusr/bin/vim\n"),
        ] {
            write(&format!("{LOCAL}/{name}-2-1"), file, text);
        }
        let rebuilders = || {
            let builds = ["lvm2", "named", "scripted", "vim"]
                .map(|name| format!("{name}-2-1.any").parse().unwrap());
            let mut found = of_installed(&host, &builds.into()).unwrap();
            found.retain(|_, effects| effects.boot_files.contains(&BootFiles::Initramfs));
            let names: Vec<_> = found.keys().map(PackageId::name).collect();
            names.join(" ")
        };

        assert_eq!(rebuilders(), "lvm2 named scripted");
        write(HOOK_DIRECTORIES[1], "90-initramfs.hook", "");
        assert_eq!(rebuilders(), "scripted");
    }
}
