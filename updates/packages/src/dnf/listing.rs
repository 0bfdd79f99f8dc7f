//! Queries dnf or yum for the facts of a [`Catalog`].

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::api::{BlockCause, Severity};
use updates_api::{CveId, PackageId};

use crate::PackageTransaction;
use crate::dnf::config::read_repositories;
use crate::dnf::version_locks::VersionLocks;
use crate::dnf::{Dnf, SKIP_UNREACHABLE, binary_name, full_upgrade, run_query, run_wrapped_query};
use crate::output::{check_output, unexpected_output};
use crate::rpm::catalog::{Builds, Catalog, Fixes, WITHOUT_SYMBOLS, parse_builds};
use crate::rpm::frontend::Policy;

/// Adds the updates, blocks and fixes to a catalog of installed builds. Returns the transaction of
/// a full upgrade, or `None` if dnf refuses a full upgrade.
pub(super) async fn fill_catalog(
    manager: Dnf,
    host: &Machine,
    policy: &Policy,
    catalog: &mut Catalog,
) -> Result<Option<PackageTransaction>> {
    let newer: &[&str] = match manager {
        Dnf::Yum => &["--all", "--pkgnarrow=updates"],
        _ => &["--upgrades"],
    };
    let unfiltered = match manager {
        Dnf::V5 => ["--setopt=disable_excludes=*".to_owned()],
        _ => ["--setopt=disable_excludes=all".to_owned()],
    };
    catalog.offered = query_builds(manager, host, &unfiltered, newer).await?;
    catalog.fixes = list_fixes(manager, host, &unfiltered).await?;
    catalog.priorities = read_repositories(host)?
        .into_iter()
        .filter_map(|(id, settings)| Some((id, settings.get("priority")?.parse().ok()?)))
        .collect();

    let options = &policy.options;
    if !catalog.offered.is_empty() {
        let visible = query_builds(manager, host, options, newer).await?;
        add_blocks(manager, host, policy, visible, catalog).await?;
    }

    let installed = catalog.installed.keys().cloned().collect();
    let table = full_upgrade(manager, host, &installed, options).await?;
    Ok(table.map(|table| {
        catalog.successors = table.successors;
        table.transaction
    }))
}

/// Records why builds are locked or are missing from the `visible` builds.
async fn add_blocks(
    manager: Dnf,
    host: &Machine,
    policy: &Policy,
    visible: Builds,
    catalog: &mut Catalog,
) -> Result<()> {
    let dnf4_locks = VersionLocks::of_host(host)?;
    let dnf5_locks = if manager == Dnf::V5 && visible.len() < catalog.offered.len() {
        query(manager, host, &[], &["versionlock", "list"]).await?
    } else {
        String::new()
    };

    let configuration = if policy.options.is_empty() {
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
            || (manager == Dnf::V4 && dnf4_locks.refuse(build));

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
    manager: Dnf,
    host: &Machine,
    policy: &Policy,
    names: &BTreeSet<String>,
) -> Result<Builds> {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let list = names.join(",");
    let arguments = match manager {
        Dnf::Yum => [&["--whatprovides"], &names[..]].concat(),
        _ => vec!["--whatprovides", &list],
    };
    query_builds(manager, host, &policy.options, &arguments).await
}

async fn query_builds(
    manager: Dnf,
    host: &Machine,
    options: &[String],
    selection: &[&str],
) -> Result<Builds> {
    let size = match manager {
        Dnf::Yum => "%{packagesize}",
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
    parse_repoquery(&query(manager, host, options, &arguments).await?)
}

/// Fails if the output has packages, but none in the requested format. Ignores other text, because
/// plugins print their messages to stdout.
fn parse_repoquery(output: &str) -> Result<Builds> {
    let builds = parse_builds(output)?;
    if !builds.is_empty() {
        return Ok(builds);
    }

    let has_records = output.contains("@\t");
    let is_misformatted = |line: &&str| {
        if has_records {
            return line.contains("%{name}")
                || line.contains("%{version}")
                || line.contains("%{arch}");
        }
        let is_rpm = !line.contains('=') && line.parse::<PackageId>().is_ok();
        is_rpm || line.starts_with('@')
    };
    match output.lines().find(is_misformatted) {
        Some(line) => Err(unexpected_output("the output of `repoquery`", line)),
        None => Ok(builds),
    }
}

/// Runs a subcommand on the cached metadata, and returns stdout.
async fn query(
    manager: Dnf,
    host: &Machine,
    options: &[String],
    arguments: &[&str],
) -> Result<String> {
    let binary = binary_name(manager, host);
    let (mut argv, arguments) = match (manager, arguments) {
        (Dnf::Yum, ["repoquery", rest @ ..]) => (vec!["repoquery", "-q"], rest),
        (Dnf::Yum, _) => (vec![binary, "-q"], arguments),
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
async fn list_fixes(manager: Dnf, host: &Machine, options: &[String]) -> Result<Fixes> {
    let (command, filters) = match manager {
        Dnf::Yum => ("updateinfo", ["security", "cves"]),
        Dnf::V5 => ("advisory", ["--security", "--with-cve"]),
        Dnf::V4 => ("updateinfo", ["--security", "--with-cve"]),
    };

    let mut fixes = Fixes::new();
    for filter in filters {
        let output = query(manager, host, options, &[command, "list", filter]).await?;
        let mut named = Fixes::new();
        for (id, severity, build) in parse_advisories(&output) {
            let advisories = named.entry(build).or_default();
            advisories.add([id.to_owned()], severity);
        }
        fixes.extend(named);
    }
    Ok(fixes)
}

/// Returns true if one of the packages `names` has an advisory, even an installed one.
pub(super) async fn has_advisories(
    manager: Dnf,
    host: &Machine,
    names: &BTreeSet<&str>,
) -> Result<bool> {
    let all = if manager == Dnf::Yum { "all" } else { "--all" };
    let output = query(manager, host, &[], &["updateinfo", "list", all]).await?;
    Ok(parse_advisories(&output)
        .iter()
        .any(|(_, _, build)| names.contains(build.name())))
}

/// Parses the advisory list of dnf or yum. A line has the format
/// `NAME Important/Sec. bash-5.2-2.x86_64`. dnf 5 prints a header and then lines in the format
/// `NAME security Important bash-5.2-2.x86_64 2026-12-01 10:00:00`.
fn parse_advisories(output: &str) -> Vec<(&str, Option<Severity>, PackageId)> {
    output.lines().filter_map(parse_advisory_line).collect()
}

/// Parses the advisory or vulnerability ID, the rating and the package build from a line of the dnf
/// or yum advisory list.
fn parse_advisory_line(line: &str) -> Option<(&str, Option<Severity>, PackageId)> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let rating = |word: &str| Severity::of_advisory(word.trim_end_matches("/Sec."));
    let severity = words.clone().find_map(rating);
    let package = words.find_map(|word| word.parse::<PackageId>().ok())?;
    Some((name, severity, package))
}

/// Lists the builds that fix `cve`. A line of the output starts with the advisory ID, and contains
/// one build.
pub(super) async fn fixed_builds(
    manager: Dnf,
    host: &Machine,
    cve: &CveId,
) -> Result<Vec<PackageId>> {
    let filter = format!("--cves={cve}");
    let mut argv = vec![binary_name(manager, host), "-q"];
    if manager == Dnf::Yum {
        argv.extend(["updateinfo", "list", "all", "--cve", cve.as_str()]);
    } else {
        argv.extend(["-C", SKIP_UNREACHABLE]);
        argv.extend(["updateinfo", "list", "--all", &filter]);
    }

    let argv: Vec<_> = argv.into_iter().map(str::to_owned).collect();
    let out = run_query(manager, host, &argv).await?;
    check_output("list security advisories", &out)?;
    Ok(out
        .stdout
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect())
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
                .map(|(name, severity, package)| format!("{name} {severity:?} {package}"))
                .collect();
            lines.join("\n")
        };
        assert_eq!(
            parse_and_format(dnf4),
            "LAB-2026-0001 Some(Important) lab-good-2-1.noarch\nLAB-2026-0003 None lab-b-1:2-1.x86_64"
        );
        assert_eq!(
            parse_and_format(dnf5),
            "LAB-2026-0001 Some(Important) lab-good-2-1.noarch"
        );
    }

    #[test]
    fn packages_in_another_format_are_an_error_but_plugin_messages_are_not() {
        let plugin = "Updating Subscription Management repositories.\n\nNot registered.\n";
        for (records, count) in [
            ("", 0),
            ("@\ta\t0:2-1\tsrc\t1\t7\tsources\t\n@provides\n", 0),
            ("@\ta\t0:2-1\tnoarch\t1\t7\tbase\t\n@provides\n", 1),
        ] {
            let builds = parse_repoquery(&format!("{plugin}{records}")).unwrap();
            assert_eq!(builds.len(), count, "{records}");
        }

        for line in [
            "a-0:2-1.noarch",
            "@ a 0:2-1 noarch 1 7 base",
            "@\ta\t0:2-1\t%{arch}\t1\t7\tbase\t",
        ] {
            let error = parse_repoquery(&format!("{plugin}{line}\n")).unwrap_err();
            assert!(error.chain().contains(line), "{line}");
        }
    }

    /// Without advisories, the listing reports that security fixes cannot be identified.
    #[tokio::test]
    async fn unrecognized_advisories_do_not_count_as_a_source_of_fixes() {
        for (build, expected) in [("bash-5.2-2.x86_64", true), ("bash 5.2-2 x86_64", false)] {
            let root = tempfile::tempdir().unwrap();
            let script = format!("echo 'Not registered.'; echo 'LAB-1 Important/Sec. {build}'");
            let host = crate::scripted::scripted(root.path(), &[("bash", &script)]);

            let found = has_advisories(Dnf::V4, &host, &BTreeSet::from(["bash"])).await;
            assert_eq!(found.unwrap(), expected, "{build}");
        }
    }
}
