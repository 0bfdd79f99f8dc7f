//! Reads the effects of rpm packages from their headers.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::PackageId;

use super::{cached_files, with_epoch};
use crate::output::{check_output, unexpected_output};
use crate::prepare::store::rpm_file_name;
use crate::{EffectsByBuild, PackageEffects, PackageTransaction};

/// The paths, and the scripts that take part in an upgrade. `%preun` stops services only for a removal.
const FORMAT: &str =
    r"[%{FILENAMES}\n]\nSCRIPTS\n%{PRETRANS}\n%{PREIN}\n%{POSTIN}\n%{POSTUN}\n%{POSTTRANS}\n";

pub(crate) async fn of_installed(
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<EffectsByBuild> {
    let mut all = EffectsByBuild::new();
    for build in builds {
        all.insert(build.clone(), query(host, "-q", &with_epoch(build)).await?);
    }
    Ok(all)
}

/// Omits the builds from a local repository, which are not cached. Only the installed build then
/// shows the effects.
pub(crate) async fn of_downloaded(
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<EffectsByBuild> {
    let files = cached_files(host, transaction.examined_builds()).await?;

    let mut all = EffectsByBuild::new();
    for build in transaction.examined_builds() {
        let name = format!("/{}", rpm_file_name(build));
        if let Some(file) = files.iter().find(|file| file.ends_with(&name)) {
            all.insert(build.clone(), query(host, "-qp", file).await?);
        }
    }
    Ok(all)
}

async fn query(host: &Machine, mode: &str, package: &str) -> Result<PackageEffects> {
    let argv = ["rpm", mode, "--nosignature", "--qf", FORMAT, package];
    let out = host.run_monitored(&argv).await?;
    check_output(&format!("read the scripts of {package}"), &out)?;

    let (paths, scripts) = (out.stdout.split_once("\nSCRIPTS\n"))
        .ok_or_else(|| unexpected_output("the output of `rpm -q`", &out.last_lines(1)))?;
    Ok(PackageEffects::of(paths, scripts))
}

#[cfg(test)]
mod tests {
    use updates_boot::check::BootFiles;

    use super::*;
    use crate::PackageChange;
    use crate::scripted::scripted;

    #[tokio::test]
    async fn reads_the_installed_and_the_cached_build() {
        let root = tempfile::tempdir().unwrap();
        let rpm = r"case $1:$5 in
            -q:mesh-0:1-1.noarch) printf '\nSCRIPTS\n(none)\nsystemctl try-restart mesh\n' ;;
            -qp:/cache/mesh-2-1.noarch.rpm) printf '/usr/bin/mesh\n\nSCRIPTS\ndracut -f\n' ;;
        esac";
        let find = "echo /cache/mesh-2-1.noarch.rpm";
        let host = scripted(root.path(), &[("rpm", rpm), ("find", find)]);
        let [old, new, other] = ["mesh-1-1.noarch", "mesh-2-1.noarch", "other-1-1.noarch"]
            .map(|build| build.parse::<PackageId>().unwrap());

        let found = of_installed(&host, &[old.clone()].into()).await.unwrap();
        let service = found[&old].restarted_services.first().unwrap();
        assert_eq!(service.as_str(), "mesh.service");
        of_installed(&host, &[other].into()).await.unwrap_err();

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
