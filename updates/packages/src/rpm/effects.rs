//! Reads the files and the effects of rpm packages from their headers.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::PackageId;

use super::{cached_files, package_name, with_epoch};
use crate::output::{check_output, unexpected_output};
use crate::{EffectsByBuild, PackageEffects, PackageFiles, PackageTransaction};

/// The build, the paths, and the scripts that take part in an upgrade. `%preun` stops services only for
/// a removal. The ASCII record separator ends a package, and the unit separator ends a field.
const FORMAT: &str = "%{NAME} %{EPOCHNUM}:%{VERSION}-%{RELEASE} %{ARCH}\x1f[%{FILENAMES}\\n]\x1f\
                      %{PRETRANS}\\n%{PREIN}\\n%{POSTIN}\\n%{POSTUN}\\n%{POSTTRANS}\\n\x1e";

struct Header {
    build: PackageId,
    /// One path per line.
    paths: String,
    scripts: String,
}

impl Header {
    fn parse(record: &str) -> Option<Self> {
        let (build, rest) = record.split_once('\x1f')?;
        let (paths, scripts) = rest.split_once('\x1f')?;
        let [name, version, arch] = build.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            build: package_name(name, version, arch)?,
            paths: paths.to_owned(),
            scripts: scripts.to_owned(),
        })
    }

    fn into_effects(self) -> (PackageId, PackageEffects) {
        (self.build, PackageEffects::of(&self.paths, &self.scripts))
    }
}

pub(super) async fn installed_files(
    host: &Machine,
    names: &BTreeSet<&str>,
) -> Result<PackageFiles> {
    let names = names.iter().map(|name| (*name).to_owned()).collect();

    let mut files = PackageFiles::new();
    for header in headers(host, "-q", names).await? {
        let paths = files.entry(header.build.name().to_owned()).or_default();
        paths.extend(header.paths.lines().map(str::to_owned));
    }
    Ok(files)
}

pub(crate) async fn of_installed(
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<EffectsByBuild> {
    let found = headers(host, "-q", builds.iter().map(with_epoch).collect()).await?;
    Ok(found.into_iter().map(Header::into_effects).collect())
}

/// Omits the builds from a local repository, which are not cached. Only the installed build then
/// shows the effects.
pub(crate) async fn of_downloaded(
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<EffectsByBuild> {
    let files = cached_files(host, transaction.examined_builds()).await?;
    let found = headers(host, "-qp", files).await?;
    Ok(found.into_iter().map(Header::into_effects).collect())
}

/// Reads all `packages` with one process, because a host can have hundreds of pending updates.
async fn headers(host: &Machine, mode: &str, packages: Vec<String>) -> Result<Vec<Header>> {
    if packages.is_empty() {
        return Ok(Vec::new());
    }

    let mut argv = vec!["rpm", mode, "--nosignature", "--qf", FORMAT];
    argv.extend(packages.iter().map(String::as_str));
    let out = host.run_monitored(&argv).await?;
    check_output("read the files and scripts of the packages", &out)?;

    let parse = |record: &str| {
        Header::parse(record).ok_or_else(|| {
            let line = record.lines().next().unwrap_or_default();
            unexpected_output("the output of `rpm -q`", line)
        })
    };
    out.stdout.split_terminator('\x1e').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use updates_boot::check::BootFiles;

    use super::*;
    use crate::PackageChange;
    use crate::scripted::scripted;

    #[tokio::test]
    async fn one_process_reads_all_installed_or_cached_builds() {
        let root = tempfile::tempdir().unwrap();
        let rpm = r"case $1:$5:$6 in
            -q:mesh-0:1-1.noarch:nic-2:1-1.noarch)
                printf 'mesh 0:1-1 noarch\037\037(none)\nsystemctl try-restart mesh\n\036'
                printf 'nic 2:1-1 noarch\037/lib/modules/1/nic.ko\n\037(none)\n\036' ;;
            -qp:/cache/mesh-2-1.noarch.rpm:)
                printf 'mesh 0:2-1 noarch\037/usr/bin/mesh\n\037dracut -f\n\036' ;;
            *) echo unknown ;;
        esac";
        let find = "echo /cache/mesh-2-1.noarch.rpm";
        let host = scripted(root.path(), &[("rpm", rpm), ("find", find)]);
        let [old, new, driver] = ["mesh-1-1.noarch", "mesh-2-1.noarch", "nic-2:1-1.noarch"]
            .map(|build| build.parse::<PackageId>().unwrap());

        let builds = BTreeSet::from([old.clone(), driver.clone()]);
        let found = of_installed(&host, &builds).await.unwrap();
        let service = found[&old].restarted_services.first().unwrap();
        assert_eq!(service.as_str(), "mesh.service");
        assert!(found[&driver].is_disruptive && !found[&old].is_disruptive);

        of_installed(&host, &[driver].into()).await.unwrap_err();
        let found = of_installed(&host, &BTreeSet::new()).await.unwrap();
        assert!(found.is_empty());

        let change = PackageChange {
            from: Some(old),
            to: new.clone(),
        };
        let transaction = PackageTransaction {
            changes: [change].into(),
            ..PackageTransaction::default()
        };
        let found = of_downloaded(&host, &transaction).await.unwrap();
        assert!(found[&new].boot_files.contains(&BootFiles::Initramfs));
    }
}
