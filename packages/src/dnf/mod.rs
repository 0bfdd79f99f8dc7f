//! Package operations with dnf(8) versions 4 and 5, and with yum(8).

pub(crate) mod table;
pub(crate) mod version_locks;

use std::collections::{BTreeMap, BTreeSet};

use engine::{CommandOutput, Result};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use updates::{PackageName, UpdateImpact};

use crate::dnf::table::TransactionTable;
use crate::dnf::version_locks::VersionLocks;
use crate::manager::has_binary;
use crate::output::{check_output, check_scriptlets, command_error, unexpected_output};
use crate::resolve::DryRun;
use crate::rpm::{
    changes_architecture, installed_packages, package_name, replaced_build, with_epoch,
};
use crate::security::{SecurityFixes, parse_advisories};
use crate::{
    HostAccess, PackageManager, PackageTransaction, PackageUpgrade, UnreachableRepository,
};

/// The option that makes dnf skip an unreachable repository and use any cached metadata. Fedora
/// configures its repositories as mandatory, so even a cache-only command can fail without this
/// option.
pub(crate) const SKIP_UNREACHABLE: &str = "--setopt=*.skip_if_unavailable=True";
/// The option that makes dnf 5 skip the system repository lock. Without the option, dnf 5.4 and
/// later wait for any other dnf 5 process before reading, even if that process is idle at a prompt.
/// Earlier versions do not support the option.
const SKIP_LOCK: &str = "--setopt=skip_system_repo_lock=True";

/// Returns the dnf 5 option for commands that may fetch metadata, or `None` for other package
/// managers. The option adds the file lists to the default metadata. `needs-restarting` skips a
/// repository without cached file lists, and would miss the advisories that suggest a reboot.
fn metadata_option(manager: PackageManager) -> Option<String> {
    (manager == PackageManager::Dnf5)
        .then(|| "--setopt=optional_metadata_types=comps,updateinfo,filelists".to_owned())
}

/// Returns the name of the dnf or yum binary on the host.
pub(crate) fn binary_name(manager: PackageManager, host: &HostAccess) -> &'static str {
    match manager {
        PackageManager::Dnf5 => "dnf5",
        PackageManager::Yum => "yum",
        _ if !has_binary(host, "dnf") && has_binary(host, "dnf-3") => "dnf-3",
        _ => "dnf",
    }
}

/// Builds the dnf or yum command line that upgrades to the builds in `packages`, or upgrades
/// everything if `packages` is empty. `installed` lists the installed builds. `options` are passed
/// to the subcommand.
fn upgrade_command(
    manager: PackageManager,
    host: &HostAccess,
    options: &[&str],
    installed: &BTreeSet<PackageName>,
    packages: &BTreeSet<PackageName>,
) -> Vec<String> {
    let mut argv = vec![binary_name(manager, host)];
    if manager == PackageManager::Yum {
        argv.push("update");
    } else {
        argv.extend([SKIP_UNREACHABLE, "--setopt=install_weak_deps=False"]);
        argv.push(if installs_by_name(manager, installed, packages) {
            "install"
        } else {
            // `upgrade` preserves the install reason of the named packages.
            "upgrade"
        });
    }
    argv.extend(options);
    argv.into_iter()
        .map(str::to_owned)
        .chain(
            packages
                .iter()
                .map(|package| package_argument(manager, package)),
        )
        .collect()
}

/// Formats a build as a command line argument for dnf or yum.
fn package_argument(manager: PackageManager, package: &PackageName) -> String {
    match manager {
        PackageManager::Yum => package.to_string(),
        _ => with_epoch(package),
    }
}

/// Returns true if the upgrade must use the `install` subcommand. The `upgrade` subcommand of dnf 5
/// does not change the architecture of a package.
fn installs_by_name(
    manager: PackageManager,
    installed: &BTreeSet<PackageName>,
    packages: &BTreeSet<PackageName>,
) -> bool {
    manager == PackageManager::Dnf5 && packages.iter().any(|p| changes_architecture(installed, p))
}

/// Runs a read-only dnf or yum command. With dnf 5, skips the lock if possible, so that another dnf
/// process does not block the command.
pub(crate) async fn run_query(
    manager: PackageManager,
    host: &HostAccess,
    argv: &[String],
) -> Result<CommandOutput> {
    if manager == PackageManager::Dnf5 {
        let mut unlocked = argv.to_vec();
        unlocked.insert(1, SKIP_LOCK.into());
        let out = host.run_command(&unlocked).await?;
        let unknown = out.code == Some(2) && out.stderr.contains("skip_system_repo_lock");
        if !unknown {
            return Ok(out);
        }
    }
    host.run_command(argv).await
}

fn words(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|&word| word.to_owned()).collect()
}

/// Refreshes the metadata of all repositories, and returns the unreachable repositories. Neither
/// dnf 4 nor dnf 5 reports skipped repositories, so the refresh is retried with each failing
/// repository disabled in turn.
pub(crate) async fn refresh_repositories(
    manager: PackageManager,
    host: &HostAccess,
) -> Result<Vec<UnreachableRepository>> {
    let binary = binary_name(manager, host);
    if manager == PackageManager::Yum {
        let out = host
            .run_command(&[binary, "-q", "clean", "expire-cache"])
            .await?;
        check_output("refresh the package repositories", &out)?;
        return Ok(Vec::new());
    }
    let mut unreachable: Vec<UnreachableRepository> = Vec::new();
    loop {
        let disable_options = unreachable
            .iter()
            .map(|repository| format!("--disablerepo={}", repository.name));
        let argv = [binary, "-q", "-y", "--setopt=*.skip_if_unavailable=False"]
            .map(str::to_owned)
            .into_iter()
            .chain(metadata_option(manager))
            .chain(disable_options.clone())
            .chain(words(&["makecache", "--refresh"]))
            .collect::<Vec<_>>();
        let out = run_query(manager, host, &argv).await?;
        if out.success() {
            if !unreachable.is_empty() {
                let list: Vec<_> = [binary.to_owned(), "-q".into()]
                    .into_iter()
                    .chain(disable_options)
                    .chain(["repolist".into()])
                    .collect();
                let remaining = run_query(manager, host, &list).await?;
                // The first line of `repolist` is the table header.
                if remaining.stdout.lines().nth(1).is_none() {
                    return Err(UnreachableRepository::all(&unreachable));
                }
            }
            return Ok(unreachable);
        }
        match parse_unreachable(&out.stderr) {
            Some(repository) if unreachable.iter().all(|u| u.name != repository.name) => {
                unreachable.push(repository);
            }
            _ => return Err(command_error("refresh the package repositories", &out)),
        }
    }
}

/// Parses the first unreachable repository from the stderr of dnf. dnf 4 prints
/// `… metadata for repo 'ID': REASON`, and dnf 5 prints `… for repository "ID": REASON`.
fn parse_unreachable(stderr: &str) -> Option<UnreachableRepository> {
    stderr
        .lines()
        .filter(|line| line.contains("Failed to download metadata"))
        .find_map(parse_metadata_failure)
}

/// Parses the repository ID and the reason from a dnf error line about a failed metadata download.
fn parse_metadata_failure(line: &str) -> Option<UnreachableRepository> {
    let (_, rest) = line
        .split_once(" for repo '")
        .or_else(|| line.split_once(" for repository \""))?;
    let (name, reason) = rest.split_once("': ").or_else(|| rest.split_once("\": "))?;
    Some(UnreachableRepository {
        name: name.to_owned(),
        reason: reason.trim().to_owned(),
    })
}

/// Lists the available upgrades, including packages that obsolete an installed package with a
/// different name.
pub(crate) async fn list_upgrades(
    manager: PackageManager,
    host: &HostAccess,
) -> Result<Vec<PackageUpgrade>> {
    let installed = installed_packages(host).await?;
    let newer: &[&str] = match manager {
        PackageManager::Yum => &["--all", "--pkgnarrow=updates"],
        _ => &["--upgrades", "--latest-limit=1"],
    };
    let mut upgrades = query_packages(manager, host, &words(newer), &installed).await?;
    let successors = list_successors(manager, host, &installed).await?;
    if !successors.is_empty() {
        let names: Vec<_> = successors.keys().map(with_epoch).collect();
        let replacing = query_packages(manager, host, &names, &installed).await?;
        upgrades.extend(replacing.into_iter().map(|new| PackageUpgrade {
            installed: successors.get(&new.package).cloned(),
            ..new
        }));
    }
    if manager == PackageManager::Dnf4 {
        let locks = VersionLocks::of_host(host);
        upgrades.retain(|upgrade| !locks.refuse(&upgrade.package));
    }
    list_security_fixes(manager, host)
        .await?
        .mark(&mut upgrades);
    Ok(upgrades)
}

/// Lists the security fixes that the installed packages lack. The result is empty if no repository
/// publishes advisories.
async fn list_security_fixes(manager: PackageManager, host: &HostAccess) -> Result<SecurityFixes> {
    let binary = binary_name(manager, host);
    let base_command = match manager {
        PackageManager::Yum => words(&[binary, "-q", "updateinfo", "list"]),
        PackageManager::Dnf5 => words(&[
            binary,
            "-q",
            "-C",
            SKIP_UNREACHABLE,
            "advisory",
            "list",
            "--updates",
        ]),
        _ => words(&[
            binary,
            "-q",
            "-C",
            SKIP_UNREACHABLE,
            "updateinfo",
            "list",
            "--updates",
        ]),
    };
    let (security, vulnerabilities) = match manager {
        PackageManager::Yum => ("security", "cves"),
        _ => ("--security", "--with-cve"),
    };
    let list = async |filter: &str| {
        let argv = [&base_command[..], &[filter.to_owned()]].concat();
        let out = run_query(manager, host, &argv).await?;
        check_output("list security advisories", &out).map(|()| out.stdout)
    };
    let (advisories, vulnerabilities) = (list(security).await?, list(vulnerabilities).await?);
    Ok(combine_advisories(&advisories, &vulnerabilities))
}

/// Combines the advisory list and the CVE list of dnf or yum. A fix is identified by CVE IDs, or by
/// the advisory ID if the build has no CVE.
fn combine_advisories(advisories: &str, vulnerabilities: &str) -> SecurityFixes {
    let named = parse_advisories(vulnerabilities);
    let packages: BTreeSet<_> = named.iter().map(|(_, package)| package.clone()).collect();
    let mut fixes = SecurityFixes::default();
    for (name, package) in parse_advisories(advisories) {
        fixes.add(
            package.name(),
            (!packages.contains(&package)).then_some(name),
        );
    }
    for (name, package) in named {
        fixes.add(package.name(), Some(name));
    }
    fixes
}

async fn query_packages(
    manager: PackageManager,
    host: &HostAccess,
    selection: &[String],
    installed: &BTreeSet<PackageName>,
) -> Result<Vec<PackageUpgrade>> {
    // In a query format, dnf 5 requires literal tab characters, but the escape sequence `\n` for a
    // newline.
    let (base_command, size) = match manager {
        PackageManager::Yum => (words(&["repoquery", "-q"]), "packagesize"),
        _ => (
            words(&[
                binary_name(manager, host),
                "-q",
                "-C",
                SKIP_UNREACHABLE,
                "repoquery",
            ]),
            "downloadsize",
        ),
    };
    let fields = [
        "name",
        "epoch",
        "version",
        "release",
        "arch",
        "buildtime",
        size,
        "repoid",
    ];
    let format = fields.map(|field| format!("%{{{field}}}")).join("\t") + "\\n";
    let argv: Vec<_> = base_command
        .into_iter()
        .chain(selection.iter().cloned())
        .chain(["--qf".into(), format])
        .collect();
    let out = run_query(manager, host, &argv).await?;
    check_output("list available updates", &out)?;
    let lines = out.stdout.lines().filter(|line| !line.trim().is_empty());
    lines
        .filter_map(|line| parse_upgrade(line, installed).transpose())
        .collect()
}

/// Returns true for a repository of Virtuozzo Hybrid Server, whose packages are managed by
/// Virtuozzo's updater. The repositories of Virtuozzo Linux are named `virtuozzolinux-…` and do not
/// match.
fn is_virtuozzo_repository(repository: &str) -> bool {
    repository == "virtuozzo" || repository.starts_with("virtuozzo-")
}

/// Parses a package upgrade from a line of `repoquery` output. Returns `None` for a skipped
/// package: either the name is not a valid [`PackageName`], or Virtuozzo's updater manages the
/// package.
fn parse_upgrade(line: &str, installed: &BTreeSet<PackageName>) -> Result<Option<PackageUpgrade>> {
    let fields: Vec<&str> = line.trim_end().split('\t').collect();
    let [name, epoch, version, release, arch, built, size, repository] = fields.as_slice() else {
        return Err(unexpected_output("the output of repoquery", line));
    };
    if is_virtuozzo_repository(repository) {
        return Ok(None);
    }
    let Some(package) = package_name(name, &format!("{epoch}:{version}-{release}"), arch) else {
        tracing::warn!("skipping a package with an unrecognized name: {line}");
        return Ok(None);
    };
    let published = parse_time(built);
    let (replaced, impact) = (
        replaced_build(installed, &package),
        UpdateImpact::of_package(name),
    );
    Ok(Some(PackageUpgrade {
        package,
        installed: replaced,
        published,
        download: size.parse().ok(),
        impact,
        security: None,
    }))
}

/// Parses a build time from `repoquery`. dnf 4 prints `2024-05-01 12:34` in UTC. dnf 5 and yum
/// print seconds since the Unix epoch.
fn parse_time(text: &str) -> Option<Timestamp> {
    text.parse()
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
        .or_else(|| parse_utc_date(text))
}

/// Parses a UTC time in the format `2024-05-01 12:34`.
fn parse_utc_date(text: &str) -> Option<Timestamp> {
    Offset::UTC
        .to_timestamp(DateTime::strptime("%Y-%m-%d %H:%M", text).ok()?)
        .ok()
}

/// Returns a map from each obsoleting package to the installed package that a full upgrade would
/// replace. The two packages have different names.
pub(crate) async fn list_successors(
    manager: PackageManager,
    host: &HostAccess,
    installed: &BTreeSet<PackageName>,
) -> Result<BTreeMap<PackageName, PackageName>> {
    let all = BTreeSet::new();
    let out = dry_run_output(manager, host, installed, &all).await?;
    let table = TransactionTable::parse(&out.stdout, installed, &all)?;
    Ok(table.unwrap_or_default().successors)
}

/// Runs an upgrade with `--assumeno` and returns the output. `-C` restricts dnf to cached metadata.
/// Only [`refresh_repositories`] and the download contact a repository, so the result of a dry run
/// remains valid.
async fn dry_run_output(
    manager: PackageManager,
    host: &HostAccess,
    installed: &BTreeSet<PackageName>,
    requested: &BTreeSet<PackageName>,
) -> Result<CommandOutput> {
    let mut argv = upgrade_command(manager, host, &[], installed, requested);
    argv.splice(1..1, words(&["-C", "--assumeno"]));
    run_query(manager, host, &argv).await
}

pub(crate) async fn dry_run(
    manager: PackageManager,
    host: &HostAccess,
    requested: &BTreeSet<PackageName>,
) -> Result<DryRun> {
    let installed = installed_packages(host).await?;
    let out = dry_run_output(manager, host, &installed, requested).await?;
    let text = format!("{}\n{}", out.stdout, out.stderr);
    if let Some(table) = TransactionTable::parse(&out.stdout, &installed, requested)? {
        if installs_by_name(manager, &installed, requested)
            && let Some(reason) = install_rejection_reason(&table, &installed, requested)
        {
            return Ok(Err(reason));
        }
        // An upgrade skips packages that cannot be installed, and reports the problem outside the
        // transaction table.
        let transaction = table.transaction;
        let is_complete = requested
            .iter()
            .all(|w| transaction.packages().any(|p| p == w));
        return Ok(if is_complete {
            Ok(transaction)
        } else {
            Err(solver_problems(&text))
        });
    }
    let impossible = [
        "Failed to resolve the transaction",
        "Nothing to do",
        "No match for argument",
        "Unable to find a match",
        "Problem",
        "conflicting requests",
        "Requires: ",
    ];
    if impossible.iter().any(|pattern| text.contains(pattern)) {
        return Ok(Err(solver_problems(&text)));
    }
    Err(command_error("resolve the package transaction", &out))
}

/// Returns a reason if `dnf install` would do something that an upgrade never does: downgrade a
/// package, or reinstall a removed package.
fn install_rejection_reason(
    table: &TransactionTable,
    installed: &BTreeSet<PackageName>,
    requested: &BTreeSet<PackageName>,
) -> Option<String> {
    if table.downgrades {
        return Some("the transaction would downgrade a package".into());
    }
    let names: BTreeSet<_> = installed.iter().map(PackageName::name).collect();
    requested
        .iter()
        .find(|p| !names.contains(p.name()) && !table.successors.contains_key(p))
        .map(|missing| format!("{} is no longer installed", missing.name()))
}

/// Extracts up to three problem descriptions from the solver output, without the suggested
/// solutions.
fn solver_problems(text: &str) -> String {
    let lines = text
        .lines()
        .map(|line| line.trim().trim_start_matches("- "));
    let problems = lines
        .filter(|line| is_solver_problem(line))
        .take(3)
        .collect::<Vec<_>>()
        .join("; ");
    if problems.is_empty() {
        "some of the requested packages would not be installed".into()
    } else {
        problems
    }
}

/// Returns true if a line of dnf or yum output explains why a package transaction is impossible.
fn is_solver_problem(line: &str) -> bool {
    let patterns = [
        "Problem",
        "nothing provides",
        "requires",
        "Requires: ",
        "filtered out",
        "conflicts",
        "match",
        "available, but",
        "Nothing to do",
    ];
    patterns.iter().any(|pattern| line.contains(pattern))
}

pub(crate) async fn download_packages(
    manager: PackageManager,
    host: &HostAccess,
    requested: &BTreeSet<PackageName>,
) -> Result<()> {
    let installed = installed_packages(host).await?;
    // dnf 5 accepts `--downloadonly` only after the subcommand.
    let mut argv = upgrade_command(manager, host, &["--downloadonly"], &installed, requested);
    argv.splice(1..1, metadata_option(manager));
    argv.insert(1, "-y".into());
    check_output("download packages", &host.run_command(&argv).await?)
}

pub(crate) async fn install_transaction(
    manager: PackageManager,
    host: &HostAccess,
    transaction: &PackageTransaction,
) -> Result<()> {
    let installed = installed_packages(host).await?;
    let mut argv = upgrade_command(manager, host, &[], &installed, &transaction.wanted);
    argv.splice(1..1, words(&["-C", "-y"]));
    let out = host.run_command(&argv).await?;
    check_scriptlets(&out)?;
    check_output("install packages", &out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_access::tests::scripted;
    use crate::transaction::tests::format_upgrades;

    fn names(texts: &[&str]) -> BTreeSet<PackageName> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn parses_available_upgrades() {
        let installed = names(&["lab-good-1-1.noarch", "lab-base-1-1.noarch"]);
        let lines = include_str!("../../fixtures/dnf4-repoquery.txt")
            .lines()
            .filter(|line| !line.is_empty());
        let upgrades: Vec<_> = lines
            .filter_map(|line| parse_upgrade(line, &installed).unwrap())
            .collect();
        insta::assert_snapshot!(format_upgrades(&upgrades), @r"
        lab-base-1-1.noarch -> lab-base-2-1.noarch 2026-11-21T15:24:00Z 6334 None
        ? -> lab-broken-2-1.noarch 2026-11-21T15:24:00Z 6407 None
        lab-good-1-1.noarch -> lab-good-2-1.noarch 2026-11-21T15:24:00Z 6350 None
        ? -> lab-lost-2-1.noarch 2026-11-21T15:24:00Z 6354 None
        ? -> lab-needy-2-1.noarch 2026-11-21T15:24:00Z 6349 None
        ? -> lab-stuck-2-1.noarch 2026-11-21T15:24:00Z 6433 None
        ");
        // This line has an epoch, and a build time in seconds, which is the format of dnf 5 and
        // yum.
        let upgrade = parse_upgrade(
            "kernel\t1\t6.1\t2.el9\tx86_64\t1700000000\t123\tvirtuozzolinux-updates",
            &BTreeSet::new(),
        )
        .unwrap()
        .unwrap();
        insta::assert_snapshot!(format_upgrades(&[upgrade]), @r"? -> kernel-1:6.1-2.el9.x86_64 2023-11-14T22:13:20Z 123 Some(Kernel)");
        assert!(super::parse_upgrade("warning: something", &installed).is_err());
        let vendor_line = "vzctl\t0\t7.0\t2.vz7\tx86_64\t1700000000\t123\tvirtuozzo-updates";
        assert_eq!(super::parse_upgrade(vendor_line, &installed).unwrap(), None);
    }

    #[test]
    fn builds_upgrade_commands_for_dnf_and_yum() {
        let installed = names(&["lab-good-1-1.noarch", "lab-arch-1-1.x86_64"]);
        let root = tempfile::tempdir().unwrap();
        let host = &scripted(root.path(), &[]);
        let command = |manager, requested: &str| {
            upgrade_command(
                manager,
                host,
                &["--downloadonly"],
                &installed,
                &names(&[requested]),
            )
            .join(" ")
        };
        insta::assert_snapshot!([
            command(PackageManager::Dnf5, "lab-good-2-1.noarch"),
            command(PackageManager::Dnf5, "lab-arch-2-1.noarch"),
            command(PackageManager::Dnf4, "lab-arch-2-1.noarch"),
            command(PackageManager::Yum, "lab-good-2-1.noarch"),
        ].join("\n"), @r"
        dnf5 --setopt=*.skip_if_unavailable=True --setopt=install_weak_deps=False upgrade --downloadonly lab-good-0:2-1.noarch
        dnf5 --setopt=*.skip_if_unavailable=True --setopt=install_weak_deps=False install --downloadonly lab-arch-0:2-1.noarch
        dnf --setopt=*.skip_if_unavailable=True --setopt=install_weak_deps=False upgrade --downloadonly lab-arch-0:2-1.noarch
        yum update --downloadonly lab-good-2-1.noarch
        ");
    }

    #[test]
    fn install_by_name_rejects_removed_packages_and_downgrades() {
        let installed = names(&["lab-arch-1-1.x86_64", "lab-old-1-1.noarch"]);
        let requested = names(&["lab-arch-2-1.noarch", "lab-new-2-1.noarch"]);
        let mut table = TransactionTable::default();
        assert_eq!(
            install_rejection_reason(&table, &installed, &requested).unwrap(),
            "lab-new is no longer installed"
        );
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        table
            .successors
            .insert(name("lab-new-2-1.noarch"), name("lab-old-1-1.noarch"));
        assert_eq!(
            install_rejection_reason(&table, &installed, &requested),
            None
        );
        table.downgrades = true;
        assert!(install_rejection_reason(&table, &installed, &requested).is_some());
    }

    #[test]
    fn parses_the_unreachable_repository() {
        let found =
            |text: &str| parse_unreachable(text).map(|r| format!("{}: {}", r.name, r.reason));
        let dnf4 = "Error: Failed to download metadata for repo 'gone': Cannot download repomd.xml: All mirrors were tried\n";
        assert_eq!(
            found(dnf4).unwrap(),
            "gone: Cannot download repomd.xml: All mirrors were tried"
        );
        let dnf5 = "Failed to download metadata (baseurl: \"http://127.0.0.1:9/y\") for repository \"gone-2\": Usable URL not found\n";
        assert_eq!(found(dnf5).unwrap(), "gone-2: Usable URL not found");
        assert_eq!(found("Error: no space left on device\n"), None);
    }

    #[test]
    fn lists_missing_security_fixes() {
        let advisories =
            "LAB-1 Important/Sec. lab-good-2-1.noarch\nLAB-2 Low/Sec. lab-base-2-1.noarch\n";
        let vulnerabilities = "CVE-2026-1 Important/Sec. lab-good-2-1.noarch\nCVE-2026-2 Important/Sec. lab-good-2-1.noarch\n";
        assert_eq!(
            combine_advisories(advisories, vulnerabilities).listed(),
            ["lab-base: LAB-2", "lab-good: CVE-2026-1 CVE-2026-2"]
        );
    }

    #[test]
    fn explains_why_a_transaction_is_rejected() {
        let all = [
            include_str!("../../fixtures/dnf4-impossible.txt"),
            include_str!("../../fixtures/dnf4-unknown.txt"),
            include_str!("../../fixtures/dnf4-half.txt"),
            include_str!("../../fixtures/dnf5-impossible.txt"),
            include_str!("../../fixtures/dnf5-architecture.txt"),
        ];
        insta::assert_snapshot!(all.map(solver_problems).join("\n"), @r"
        Problem: cannot install the best update candidate for package lab-lost-1-1.noarch; nothing provides lab-nowhere needed by lab-lost-2-1.noarch; Nothing to do.
        No match for argument: lab-good-0:3-1.noarch
        No match for argument: lab-good-0:3-1.noarch
        Problem: conflicting requests; nothing provides lab-nowhere needed by lab-lost-2-1.noarch from lab
        Packages for argument 'lab-arch-0:2-1.noarch' available, but installed for a different architecture.
        ");
    }

    #[tokio::test]
    async fn runs_dnf_3_binary_if_the_dnf_link_is_missing() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("dnf-3", "true")]);
        let binaries = root.path().join("usr/bin");
        std::fs::create_dir_all(&binaries).unwrap();
        std::fs::write(binaries.join("dnf-3"), "").unwrap();
        let unreachable = refresh_repositories(PackageManager::Dnf4, &host).await;
        assert!(unreachable.unwrap().is_empty());
        std::fs::write(binaries.join("dnf"), "").unwrap();
        assert_eq!(binary_name(PackageManager::Dnf4, &host), "dnf");
    }

    #[tokio::test]
    async fn dnf_5_queries_skip_the_lock_if_supported() {
        let older = "case $1 in --setopt=*) echo Unknown $1 >&2; exit 2 ;; esac; echo $1";
        let argv = words(&["dnf5", "repoquery"]);
        for (script, first_argument) in [("echo $1", SKIP_LOCK), (older, "repoquery")] {
            let root = tempfile::tempdir().unwrap();
            let host = scripted(root.path(), &[("dnf5", script)]);
            let out = run_query(PackageManager::Dnf5, &host, &argv).await.unwrap();
            assert_eq!(out.stdout.trim(), first_argument);
        }
    }
}
