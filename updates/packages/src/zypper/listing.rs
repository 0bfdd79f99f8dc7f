//! Queries zypper for the facts of a [`Catalog`].

use std::collections::{BTreeMap, BTreeSet};

use system::{Machine, Result};
use updates_api::api::BlockCause;
use updates_api::{CveId, PackageId};

use crate::PackageTransaction;
use crate::output::{check_output, command_error, unexpected_output};
use crate::rpm::catalog::{Builds, Catalog, WITHOUT_SYMBOLS, parse_builds};
use crate::rpm::{arch_of, package_name};
use crate::zypper::{
    find_successors, full_upgrade, is_success, list_security_fixes, parse_xml, solvable_build,
    zypper_command, zypper_error,
};

const METADATA_SCRIPT: &str = include_str!("primary.sh");
/// The exit code of a search without results. See zypper(8), EXIT CODES.
const NOT_FOUND: i32 = 104;

/// Adds the updates, blocks and fixes to a catalog of installed builds. Returns the transaction of
/// a full upgrade, or `None` if zypper refuses a full upgrade.
pub(super) async fn fill_catalog(
    host: &Machine,
    catalog: &mut Catalog,
) -> Result<Option<PackageTransaction>> {
    catalog.priorities = enabled_repositories(host).await?;
    catalog.fixes = list_security_fixes(host).await?;
    let transaction = full_upgrade(host).await?;
    if let Some(transaction) = &transaction {
        catalog.successors = find_successors(host, transaction).await?;
    }

    let newest = query_builds(host, &["list-updates", "--all"]).await?;
    let candidates = transaction.iter().flat_map(PackageTransaction::packages);
    let names = newest.keys().chain(candidates).map(|p| p.name().to_owned());
    catalog.offered = providers(host, &names.collect()).await?;
    for (name, build) in newest {
        catalog.offered.entry(name).or_insert(build);
    }

    let locked = query_builds(host, &["locks", "--solvables"]).await?;
    let frozen: BTreeSet<_> = locked
        .keys()
        .filter(|p| catalog.installed.contains_key(p))
        .map(PackageId::name)
        .collect();
    for build in catalog.offered.keys() {
        if locked.contains_key(build) || frozen.contains(build.name()) {
            let message = format!(
                "{} is locked; find the lock with `zypper locks`, and run `zypper removelock`",
                build.name()
            );
            catalog
                .blocks
                .insert(build.clone(), (BlockCause::Held, message));
        }
    }

    // zypper installs a build that its vendor has retracted if the exact version is requested.
    let search = [
        "search",
        "--details",
        "--match-exact",
        "--provides",
        "retracted-patch-package()",
    ];
    for build in query_builds(host, &search).await?.into_keys() {
        let message = format!("the vendor has retracted {build}; wait for a newer version");
        catalog.blocks.insert(build, (BlockCause::Pinned, message));
    }
    Ok(transaction)
}

pub(super) async fn providers(host: &Machine, names: &BTreeSet<String>) -> Result<Builds> {
    if names.is_empty() {
        return Ok(Builds::new());
    }
    let names = names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(" ");
    let aliases = enabled_repositories(host).await?.into_keys();

    let argv: Vec<_> = WITHOUT_SYMBOLS
        .into_iter()
        .chain(["bash", "-c", METADATA_SCRIPT, "bash", &names])
        .map(str::to_owned)
        .chain(aliases.map(|alias| format!("/var/cache/zypp/raw/{}", alias.replace('/', "_"))))
        .collect();
    let out = host.run_monitored(&argv).await?;
    check_output("read package metadata", &out)?;
    parse_builds(&out.stdout)
}

/// Returns true if any repository has a patch, including one that is already installed.
pub(super) async fn has_advisories(host: &Machine) -> Result<bool> {
    let xml = query(host, &["list-patches", "--all"]).await?;
    Ok(parse_xml(&xml)?
        .descendants()
        .any(|node| node.has_tag_name("update")))
}

/// Returns the alias and the priority of each enabled repository.
async fn enabled_repositories(host: &Machine) -> Result<BTreeMap<String, i32>> {
    let xml = query(host, &["repos"]).await?;
    parse_repositories(&xml)
}

fn parse_repositories(xml: &str) -> Result<BTreeMap<String, i32>> {
    let document = parse_xml(xml)?;
    let mut enabled = BTreeMap::new();
    for node in document.descendants().filter(|n| n.has_tag_name("repo")) {
        let priority = node.attribute("priority").and_then(|p| p.parse().ok());
        match (node.attribute("enabled"), node.attribute("alias"), priority) {
            (Some("0"), ..) => {}
            (Some("1"), Some(alias), Some(priority)) => {
                enabled.insert(alias.to_owned(), priority);
            }
            (_, alias, _) => {
                let subject = "a repository in the output of `zypper repos`";
                return Err(unexpected_output(subject, alias.unwrap_or_default()));
            }
        }
    }
    Ok(enabled)
}

/// Returns the builds in the output of a subcommand. The only metadata is the repository, if any.
async fn query_builds(host: &Machine, arguments: &[&str]) -> Result<Builds> {
    let xml = query(host, arguments).await?;
    let mut builds = Builds::new();
    for node in parse_xml(&xml)?.descendants() {
        if node.attribute("kind") == Some("package")
            && let Some(name) = solvable_build(node, "edition", "arch")
        {
            let aliases = node
                .children()
                .filter_map(|source| source.attribute("alias"));
            builds
                .entry(name)
                .or_default()
                .repositories
                .extend(aliases.map(str::to_owned));
        }
    }
    Ok(builds)
}

async fn query(host: &Machine, arguments: &[&str]) -> Result<String> {
    let argv = zypper_command(&[&["--no-refresh"], arguments].concat());
    let out = host.run_monitored(&argv).await?;
    if is_success(&out) || out.code == Some(NOT_FOUND) {
        Ok(out.stdout)
    } else {
        Err(zypper_error("list available updates", &out))
    }
}

/// Lists the builds that fix `cve` in the `installed` packages.
pub(super) async fn fixed_builds(
    host: &Machine,
    cve: &CveId,
    installed: &BTreeSet<PackageId>,
) -> Result<Vec<PackageId>> {
    let query = async |arguments: Vec<String>| {
        let zypper = ["zypper", "--non-interactive", "--no-refresh"].map(str::to_owned);
        let out = host.run_monitored(&[&zypper, &*arguments].concat()).await?;
        if is_success(&out) {
            Ok(out.stdout)
        } else {
            Err(command_error("read the security patches", &out))
        }
    };

    // `--cve` also matches longer IDs.
    let list = ["--xmlout", "list-patches", "--all", &format!("--cve={cve}")].map(str::to_owned);
    let xml = query(list.into()).await?;
    let patches: Vec<_> = parse_xml(&xml)?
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_cached_metadata_with_and_without_line_breaks() {
        let fixture = include_str!("../../fixtures/zypper-primary.xml");
        for xml in [fixture.to_owned(), fixture.replace('\n', "")] {
            let root = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(root.path().join("lab/repodata")).unwrap();
            std::fs::write(root.path().join("lab/repodata/primary.xml"), xml).unwrap();
            let out = std::process::Command::new("bash")
                .args(["-c", METADATA_SCRIPT, "bash", "lab-base lab-needy"])
                .arg(root.path().join("lab"))
                .output()
                .unwrap();

            let builds = parse_builds(&String::from_utf8(out.stdout).unwrap()).unwrap();
            let [base, needy] = builds.values().collect::<Vec<_>>()[..] else {
                panic!("{builds:?}");
            };
            assert_eq!(base.download, Some(6333));
            assert_eq!(base.published, "2026-11-21T15:24:48Z".parse().ok());
            assert!(base.repositories.iter().eq(["lab"]));
            assert!(base.provides.iter().eq(["lab-base = 2-1"]));
            assert!(needy.requires.iter().eq(["lab-base >= 2"]));
        }
    }

    #[test]
    fn an_unrecognized_repository_is_an_error() {
        let parse = |enabled| {
            parse_repositories(&format!(
                r#"<repo alias="a" priority="99" enabled="{enabled}"/>"#
            ))
        };
        assert_eq!(parse("1").unwrap().len(), 1);
        assert_eq!(parse("0").unwrap().len(), 0);
        assert!(parse("true").is_err());
    }
}
