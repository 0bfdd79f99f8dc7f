//! Queries dnf or yum for the facts of a [`Catalog`].

use std::collections::{BTreeMap, BTreeSet};

use system::Result;
use updates_api::PackageName;
use updates_api::api::BlockCause;

use super::catalog::{Builds, Catalog, WITHOUT_SYMBOLS, parse_builds};
use crate::dnf::automatic::AutomaticPolicy;
use crate::dnf::config::read_repositories;
use crate::dnf::version_locks::VersionLocks;
use crate::dnf::{SKIP_UNREACHABLE, binary_name, full_upgrade, run_wrapped_query};
use crate::output::check_output;
use crate::{HostAccess, PackageManager, PackageTransaction};

/// Adds the updates, blocks and fixes to a catalog of installed builds. Returns the transaction of
/// a full upgrade, or `None` if dnf refuses a full upgrade.
pub(super) async fn fill_catalog(
    manager: PackageManager,
    host: &HostAccess,
    policy: &AutomaticPolicy,
    catalog: &mut Catalog,
) -> Result<Option<PackageTransaction>> {
    let newer: &[&str] = match manager {
        PackageManager::Yum => &["--all", "--pkgnarrow=updates"],
        _ => &["--upgrades"],
    };
    let unfiltered = match manager {
        PackageManager::Dnf5 => ["--setopt=disable_excludes=*".to_owned()],
        _ => ["--setopt=disable_excludes=all".to_owned()],
    };
    catalog.offered = query_builds(manager, host, &unfiltered, newer).await?;
    catalog.fixes = list_fixes(manager, host, &unfiltered).await?;
    catalog.priorities = read_repositories(host)?
        .into_iter()
        .filter_map(|(id, settings)| Some((id, settings.get("priority")?.parse().ok()?)))
        .collect();

    let options = policy.options();
    if !catalog.offered.is_empty() {
        let visible = query_builds(manager, host, &options, newer).await?;
        add_blocks(manager, host, policy, visible, catalog).await?;
    }

    let installed = catalog.installed.keys().cloned().collect();
    let table = full_upgrade(manager, host, &installed, &options).await?;
    Ok(table.map(|table| {
        catalog.successors = table.successors;
        table.transaction
    }))
}

/// Records why builds are locked or are missing from the `visible` builds.
async fn add_blocks(
    manager: PackageManager,
    host: &HostAccess,
    policy: &AutomaticPolicy,
    visible: Builds,
    catalog: &mut Catalog,
) -> Result<()> {
    let dnf4_locks = VersionLocks::of_host(host)?;
    let dnf5_locks = if manager == PackageManager::Dnf5 && visible.len() < catalog.offered.len() {
        query(manager, host, &[], &["versionlock", "list"]).await?
    } else {
        String::new()
    };

    let configuration = if policy.filters.is_empty() {
        "dnf"
    } else {
        "dnf-automatic or dnf"
    };

    for build in catalog.offered.keys() {
        let name = build.name();
        let is_hidden = !visible.contains_key(build);
        let mut locked = dnf5_locks
            .lines()
            .filter_map(|line| line.strip_prefix("Package name: "));
        let is_locked = (is_hidden && locked.any(|lock| updates_api::matches_wildcard(lock, name)))
            || (manager == PackageManager::Dnf4 && dnf4_locks.refuse(build));

        let block = if is_locked {
            (
                BlockCause::Held,
                format!("{name} has a version lock; run `dnf versionlock delete {name}`"),
            )
        } else if is_hidden {
            (
                BlockCause::Excluded,
                format!(
                    "{name} is excluded; change `exclude`, `excludepkgs` or `includepkgs` in the configuration of {configuration}"
                ),
            )
        } else {
            continue;
        };
        catalog.blocks.insert(build.clone(), block);
    }

    // A build can be excluded in only some of its repositories.
    catalog.offered.extend(visible);
    Ok(())
}

/// Returns the builds that provide any of the capability names, without excluded builds.
pub(super) async fn providers(
    manager: PackageManager,
    host: &HostAccess,
    policy: &AutomaticPolicy,
    names: &BTreeSet<String>,
) -> Result<Builds> {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let list = names.join(",");
    let arguments = match manager {
        PackageManager::Yum => [&["--whatprovides"], &names[..]].concat(),
        _ => vec!["--whatprovides", &list],
    };
    query_builds(manager, host, &policy.options(), &arguments).await
}

async fn query_builds(
    manager: PackageManager,
    host: &HostAccess,
    options: &[String],
    selection: &[&str],
) -> Result<Builds> {
    let size = match manager {
        PackageManager::Yum => "%{packagesize}",
        _ => "%{downloadsize}",
    };
    // dnf 5 requires literal tab characters, but the escape sequence `\n` for a newline.
    let format = [
        "@\t%{name}\t%{epoch}:%{version}-%{release}\t%{arch}\t%{buildtime}\t",
        size,
        "\t%{repoid}\t%{vendor}\\n",
        "@provides\\n%{provides}\\n@requires\\n%{requires}\\n@conflicts\\n%{conflicts}\\n",
    ]
    .concat();
    let arguments = [&["repoquery", "--qf", &format], selection].concat();
    parse_builds(&query(manager, host, options, &arguments).await?)
}

/// Runs a subcommand on the cached metadata, and returns stdout.
async fn query(
    manager: PackageManager,
    host: &HostAccess,
    options: &[String],
    arguments: &[&str],
) -> Result<String> {
    let binary = binary_name(manager, host);
    let (mut argv, arguments) = match (manager, arguments) {
        (PackageManager::Yum, ["repoquery", rest @ ..]) => (vec!["repoquery", "-q"], rest),
        (PackageManager::Yum, _) => (vec![binary, "-q"], arguments),
        _ => (vec![binary, "-q", "-C", SKIP_UNREACHABLE], arguments),
    };
    argv.extend(options.iter().map(String::as_str));
    argv.extend(arguments);

    let out = run_wrapped_query(manager, host, &WITHOUT_SYMBOLS, &argv).await?;
    check_output("list available updates", &out)?;
    Ok(out.stdout)
}

/// Lists the security versions that are newer than the installed builds, even if no repository
/// offers them. A version has CVE IDs, or else advisory IDs.
async fn list_fixes(
    manager: PackageManager,
    host: &HostAccess,
    options: &[String],
) -> Result<BTreeMap<PackageName, BTreeSet<String>>> {
    let (command, filters) = match manager {
        PackageManager::Yum => ("updateinfo", ["security", "cves"]),
        PackageManager::Dnf5 => ("advisory", ["--security", "--with-cve"]),
        _ => ("updateinfo", ["--security", "--with-cve"]),
    };

    let mut fixes = BTreeMap::new();
    for filter in filters {
        let output = query(manager, host, options, &[command, "list", filter]).await?;
        let mut named: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (id, build) in parse_advisories(&output) {
            named.entry(build).or_default().insert(id.to_owned());
        }
        fixes.extend(named);
    }
    Ok(fixes)
}

/// Returns true if any repository has an advisory, including one that is already installed.
pub(super) async fn has_advisories(manager: PackageManager, host: &HostAccess) -> Result<bool> {
    let all = if manager == PackageManager::Yum {
        "all"
    } else {
        "--all"
    };
    let output = query(manager, host, &[], &["updateinfo", "list", all]).await?;
    Ok(!parse_advisories(&output).is_empty())
}

/// Parses the advisory list of dnf or yum. A line has the format
/// `NAME Important/Sec. bash-5.2-2.x86_64`. dnf 5 prints a header and then lines in the format
/// `NAME security Important bash-5.2-2.x86_64 2026-12-01 10:00:00`.
fn parse_advisories(output: &str) -> Vec<(&str, PackageName)> {
    output.lines().filter_map(parse_advisory_line).collect()
}

/// Parses the advisory or vulnerability ID and the package build from a line of the dnf or yum
/// advisory list.
fn parse_advisory_line(line: &str) -> Option<(&str, PackageName)> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let package = words.find_map(|word| word.parse::<PackageName>().ok())?;
    Some((name, package))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dnf_4_and_dnf_5_advisories() {
        let dnf4 = "LAB-2026-0001 Important/Sec. lab-good-2-1.noarch\nLAB-2026-0003 Unknown/Sec.   lab-b-1:2-1.x86_64\n";
        let dnf5 = "Name          Type     Severity              Package              Issued\nLAB-2026-0001 security Important lab-good-2-1.noarch 2026-12-01 10:00:00\n";
        let parse_and_format = |text| {
            let all = parse_advisories(text);
            let lines: Vec<_> = all
                .iter()
                .map(|(name, package)| format!("{name} {package}"))
                .collect();
            lines.join("\n")
        };
        assert_eq!(
            parse_and_format(dnf4),
            "LAB-2026-0001 lab-good-2-1.noarch\nLAB-2026-0003 lab-b-1:2-1.x86_64"
        );
        assert_eq!(parse_and_format(dnf5), "LAB-2026-0001 lab-good-2-1.noarch");
    }
}
