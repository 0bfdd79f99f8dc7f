//! Finds CVE IDs in the advisories of RPM repositories.

use std::collections::BTreeSet;

use system::Result;
use updates_api::api::FixBuilds;
use updates_api::{CveId, PackageName};

use crate::output::{check_output, command_error};
use crate::rpm::{arch_of, package_name};
use crate::{HostAccess, PackageManager, dnf, zypper};

/// Compares the builds in the advisories for `cve` with the `installed` builds.
pub(super) async fn look_up(
    manager: PackageManager,
    host: &HostAccess,
    cve: &CveId,
    installed: &BTreeSet<PackageName>,
) -> Result<FixBuilds> {
    let mut fixed = match manager {
        PackageManager::Zypper => zypper_builds(host, cve, installed).await?,
        _ => dnf_builds(manager, host, cve).await?,
    };
    // The newest advisory counts, because an earlier fix may have been incomplete.
    fixed.sort_by(|a, b| b.cmp_build(a));
    fixed.dedup_by(|a, b| a.is_same_package(b));

    let mut result = FixBuilds::new(cve.as_str());
    for build in fixed.into_iter().rev() {
        let newest = installed
            .iter()
            .filter(|other| other.name() == build.name())
            .max_by(|a, b| {
                let by_arch = a.is_same_package(&build).cmp(&b.is_same_package(&build));
                by_arch.then_with(|| a.cmp_version(b))
            });
        match newest {
            Some(old) if old.cmp_version(&build).is_lt() => result.missing.push(build),
            Some(current) => result.installed.push(current.clone()),
            None => {}
        }
    }

    result.installed.dedup();
    Ok(result)
}

/// Lists the builds that fix `cve`. A line of the output starts with the advisory ID, and contains
/// one build.
async fn dnf_builds(
    manager: PackageManager,
    host: &HostAccess,
    cve: &CveId,
) -> Result<Vec<PackageName>> {
    let filter = format!("--cves={cve}");
    let mut argv = vec![dnf::binary_name(manager, host), "-q"];
    if manager == PackageManager::Yum {
        argv.extend(["updateinfo", "list", "all", "--cve", cve.as_str()]);
    } else {
        argv.extend(["-C", dnf::SKIP_UNREACHABLE]);
        argv.extend(["updateinfo", "list", "--all", &filter]);
    }

    let argv: Vec<_> = argv.into_iter().map(str::to_owned).collect();
    let out = dnf::run_query(manager, host, &argv).await?;
    check_output("list security advisories", &out)?;
    let words = out.stdout.split_whitespace();
    Ok(words.filter_map(|word| word.parse().ok()).collect())
}

/// Lists the builds that fix `cve` in the `installed` packages.
async fn zypper_builds(
    host: &HostAccess,
    cve: &CveId,
    installed: &BTreeSet<PackageName>,
) -> Result<Vec<PackageName>> {
    let query = async |arguments: Vec<String>| {
        let zypper = ["zypper", "--non-interactive", "--no-refresh"].map(str::to_owned);
        let out = host.run_command(&[&zypper, &*arguments].concat()).await?;
        if zypper::is_success(&out) {
            Ok(out.stdout)
        } else {
            Err(command_error("read the security patches", &out))
        }
    };

    // `--cve` also matches longer IDs.
    let list = ["--xmlout", "list-patches", "--all", &format!("--cve={cve}")].map(str::to_owned);
    let xml = query(list.into()).await?;
    let patches: Vec<_> = zypper::parse_xml(&xml)?
        .descendants()
        .filter(|node| node.has_tag_name("issue") && node.attribute("id") == Some(cve.as_str()))
        .filter_map(|issue| issue.ancestors().find(|node| node.has_tag_name("update")))
        .filter(|patch| patch.attribute("status") != Some("retracted"))
        .filter_map(|patch| patch.attribute("name").map(str::to_owned))
        .collect();
    if patches.is_empty() {
        return Ok(Vec::new());
    }

    // A patch conflicts with older builds, as `bash < 5.2-1` or `bash.x86_64 < 5.2-1`.
    let info = ["info", "-t", "patch"].map(str::to_owned);
    let info = query([&info, &*patches].concat()).await?;
    let mut fixed = Vec::new();
    for (start, version) in info.lines().filter_map(|line| line.split_once(" < ")) {
        let package = start.rsplit(' ').next().unwrap_or(start);
        for build in installed.iter().filter(|b| package.starts_with(b.name())) {
            let name = build.name();
            let arch = arch_of(build);
            if package == name || package == format!("{name}.{arch}") {
                fixed.extend(package_name(name, version.trim(), &arch));
            }
        }
    }
    Ok(fixed)
}
