//! Package operations with dnf(8) versions 4 and 5, and with yum(8).

mod automatic;
mod config;
mod listing;
mod manager;
mod reboot;
mod rejection;
mod table;
mod version_locks;

use std::collections::{BTreeMap, BTreeSet};

use system::{CommandOutput, Machine, Result};
use updates_api::PackageId;

use crate::binaries::has_binary;
use crate::dnf::config::local_key_options;
use crate::dnf::rejection::require_rejection;
use crate::dnf::table::TransactionTable;
use crate::output::{check_output, command_error};
use crate::resolve::DryRun;
use crate::rpm::{changes_architecture, installed_packages, scripts, with_epoch};
use crate::{PackageTransaction, UnreachableRepository};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dnf {
    /// yum, used by RHEL 7 and Virtuozzo 7. Requires yum-utils.
    Yum,
    /// dnf 4, used by RHEL 8 and later.
    V4,
    /// dnf 5, used by Fedora 41 and later.
    V5,
}

/// The option that makes dnf skip an unreachable repository and use any cached metadata. Fedora
/// configures its repositories as mandatory, so even a cache-only command can fail without this
/// option.
const SKIP_UNREACHABLE: &str = "--setopt=*.skip_if_unavailable=True";
/// The option that makes dnf 5 skip the system repository lock. Without the option, dnf 5.4 and
/// later wait for any other dnf 5 process before reading, even if that process is idle at a prompt.
/// Earlier versions do not support the option.
const SKIP_LOCK: &str = "--setopt=skip_system_repo_lock=True";

/// Returns the dnf 5 option for commands that may fetch metadata, or `None` for other
/// generations. The option adds the file lists to the default metadata. `needs-restarting` skips a
/// repository without cached file lists, and would miss the advisories that suggest a reboot.
fn metadata_option(manager: Dnf) -> Option<String> {
    (manager == Dnf::V5)
        .then(|| "--setopt=optional_metadata_types=comps,updateinfo,filelists".to_owned())
}

fn binary_name(manager: Dnf, host: &Machine) -> &'static str {
    match manager {
        Dnf::V5 => "dnf5",
        Dnf::Yum => "yum",
        Dnf::V4 if !has_binary(host, "dnf") && has_binary(host, "dnf-3") => "dnf-3",
        Dnf::V4 => "dnf",
    }
}

/// Builds the dnf or yum command line that upgrades to the builds in `packages`, or upgrades
/// everything if `packages` is empty. `installed` lists the installed builds. `options` are passed
/// to the subcommand.
fn upgrade_command(
    manager: Dnf,
    host: &Machine,
    options: &[&str],
    installed: &BTreeSet<PackageId>,
    packages: &BTreeSet<PackageId>,
) -> Vec<String> {
    let mut argv = vec![binary_name(manager, host)];
    if needs_idle_kernel(host) {
        argv.push("--setopt=installonly_limit=0");
    }

    if manager == Dnf::Yum {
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

/// Returns true if the confirmed or the pinned kernel may differ from the running kernel. dnf
/// spares only the running kernel when it removes the oldest kernels.
fn needs_idle_kernel(host: &Machine) -> bool {
    let running = host.kernel_release();
    !updates_boot::kept_kernels(host).is_ok_and(|kept| kept.iter().all(|kernel| *kernel == running))
}

/// Formats a build as a command line argument for dnf or yum.
fn package_argument(manager: Dnf, package: &PackageId) -> String {
    match manager {
        Dnf::Yum => package.to_string(),
        _ => with_epoch(package),
    }
}

/// Returns true if the upgrade must use the `install` subcommand. The `upgrade` subcommand of dnf 5
/// does not change the architecture of a package.
fn installs_by_name(
    manager: Dnf,
    installed: &BTreeSet<PackageId>,
    packages: &BTreeSet<PackageId>,
) -> bool {
    manager == Dnf::V5 && packages.iter().any(|p| changes_architecture(installed, p))
}

/// Runs a read-only dnf or yum command. With dnf 5, skips the lock if possible, so that another dnf
/// process does not block the command.
async fn run_query(manager: Dnf, host: &Machine, argv: &[String]) -> Result<CommandOutput> {
    let argv: Vec<_> = argv.iter().map(String::as_str).collect();
    run_wrapped_query(manager, host, &[], &argv).await
}

/// Runs a query like [`run_query`], as the arguments of the command `wrapper`.
async fn run_wrapped_query(
    manager: Dnf,
    host: &Machine,
    wrapper: &[&str],
    argv: &[&str],
) -> Result<CommandOutput> {
    let argv = [wrapper, argv].concat();
    if manager == Dnf::V5 {
        let mut unlocked = argv.clone();
        unlocked.insert(wrapper.len() + 1, SKIP_LOCK);
        let out = host.run_monitored(&unlocked).await?;
        let unknown = out.code == Some(2) && out.stderr.contains("skip_system_repo_lock");
        if !unknown {
            return Ok(out);
        }
    }
    host.run_monitored(&argv).await
}

fn words(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|&word| word.to_owned()).collect()
}

/// Refreshes the metadata of all repositories, and returns the unreachable repositories. Neither
/// dnf 4 nor dnf 5 reports skipped repositories, so the refresh is retried with each failing
/// repository disabled in turn.
async fn refresh_repositories(manager: Dnf, host: &Machine) -> Result<Vec<UnreachableRepository>> {
    let binary = binary_name(manager, host);
    if manager == Dnf::Yum {
        let out = host
            .run_monitored(&[binary, "-q", "clean", "expire-cache"])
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
            .chain(local_key_options(host)?)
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
    let (name, reason) = stderr.lines().find_map(parse_metadata_failure)?;
    Some(UnreachableRepository {
        name: name.to_owned(),
        reason: format!("{}; to investigate, run `dnf makecache`", reason.trim()),
    })
}

/// Parses the repository ID and the reason from a dnf error line about a repository.
fn parse_metadata_failure(line: &str) -> Option<(&str, &str)> {
    let separators = [
        " for repo '",
        " for repository \"",
        " for repo: ",
        "Loading repository '",
    ];
    let rest = separators
        .iter()
        .find_map(|s| Some(line.split_once(s)?.1))?;
    let (name, reason) = rest.split_once(['\'', '"']).unwrap_or((rest, ""));
    Some((name, reason.strip_prefix(": ").unwrap_or(line)))
}

/// Returns a map from each obsoleting package to the installed package that a full upgrade would
/// replace. The two packages have different names.
async fn list_successors(
    manager: Dnf,
    host: &Machine,
    installed: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, PackageId>> {
    let table = full_upgrade(manager, host, installed, &[]).await?;
    Ok(table.unwrap_or_default().successors)
}

/// Simulates an upgrade of all packages that can be upgraded. Returns `None` if dnf's solver
/// rejects the upgrade.
async fn full_upgrade(
    manager: Dnf,
    host: &Machine,
    installed: &BTreeSet<PackageId>,
    options: &[String],
) -> Result<Option<TransactionTable>> {
    // With RHEL's default, one update with a missing dependency fails the whole upgrade.
    let skip_broken = match manager {
        Dnf::Yum => "--skip-broken",
        _ => "--setopt=best=False",
    };
    let options: Vec<_> = options
        .iter()
        .map(String::as_str)
        .chain([skip_broken])
        .collect();

    let all = BTreeSet::new();
    let out = dry_run_output(manager, host, &options, installed, &all).await?;
    let table = TransactionTable::parse(&out.stdout, installed, &all)?;
    if table.is_none() && !out.success() {
        require_rejection(&out)?;
    }

    // `--assumeno` exits with 0 only if there is nothing to do.
    Ok(table.or_else(|| out.success().then(TransactionTable::default)))
}

/// Runs an upgrade with `--assumeno` and returns the output. `-C` restricts dnf to cached metadata.
/// Only [`refresh_repositories`] and the download contact a repository, so the result of a dry run
/// remains valid.
async fn dry_run_output(
    manager: Dnf,
    host: &Machine,
    options: &[&str],
    installed: &BTreeSet<PackageId>,
    requested: &BTreeSet<PackageId>,
) -> Result<CommandOutput> {
    let mut argv = upgrade_command(manager, host, options, installed, requested);
    argv.splice(1..1, words(&["-C", "--assumeno"]));
    run_query(manager, host, &argv).await
}

async fn dry_run(manager: Dnf, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
    let installed = installed_packages(host).await?;
    let out = dry_run_output(manager, host, &[], &installed, requested).await?;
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

    require_rejection(&out)?;
    Ok(Err(solver_problems(&text)))
}

/// Returns a reason if `dnf install` would do something that an upgrade never does: downgrade a
/// package, or reinstall a removed package.
fn install_rejection_reason(
    table: &TransactionTable,
    installed: &BTreeSet<PackageId>,
    requested: &BTreeSet<PackageId>,
) -> Option<String> {
    if table.downgrades {
        return Some("the transaction would downgrade a package".into());
    }
    let names: BTreeSet<_> = installed.iter().map(PackageId::name).collect();
    requested
        .iter()
        .find(|p| !names.contains(p.name()) && !table.successors.contains_key(p))
        .map(|missing| format!("{} is no longer installed", missing.name()))
}

/// Extracts up to three problem descriptions from the solver output, without the suggested
/// solutions.
fn solver_problems(text: &str) -> String {
    let problems = text
        .lines()
        .map(|line| line.trim().trim_start_matches("- "))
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

async fn download_packages(
    manager: Dnf,
    host: &Machine,
    requested: &BTreeSet<PackageId>,
) -> Result<()> {
    let installed = installed_packages(host).await?;
    // dnf 5 accepts `--downloadonly` only after the subcommand.
    let mut argv = upgrade_command(manager, host, &["--downloadonly"], &installed, requested);
    argv.splice(1..1, metadata_option(manager));
    argv.splice(1..1, local_key_options(host)?);
    argv.insert(1, "-y".into());
    check_output("download packages", &host.run_monitored(&argv).await?)?;
    if manager != Dnf::V5 {
        return Ok(());
    }

    // dnf 5 verifies signatures only in a transaction, where one bad signature fails all packages.
    let test = ["--setopt=tsflags=test", "--setopt=keepcache=True"];
    let mut argv = upgrade_command(manager, host, &test, &installed, requested);
    argv.splice(1..1, local_key_options(host)?);
    argv.splice(1..1, words(&["-C", "-y"]));
    let out = run_query(manager, host, &argv).await?;
    if out.stderr.contains("Signature verification failed") {
        return Err(command_error("verify the downloaded packages", &out));
    }
    Ok(())
}

/// Builds the command that downloads installed builds into `directory`. The caller adds the builds.
fn redownload_command(manager: Dnf, host: &Machine, directory: &str) -> Result<Vec<String>> {
    // A refresh could invalidate the update that was just downloaded.
    let mut argv = words(&[
        binary_name(manager, host),
        "-y",
        SKIP_UNREACHABLE,
        "--setopt=*.metadata_expire=-1",
    ]);
    argv.extend(metadata_option(manager));
    argv.extend(local_key_options(host)?);

    // dnf 4 needs a plugin for `download`.
    argv.extend(match manager {
        Dnf::V5 => words(&["download"]),
        _ => words(&["reinstall", "--downloadonly"]),
    });
    argv.push(format!("--destdir={directory}"));
    Ok(argv)
}

async fn install_transaction(
    manager: Dnf,
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<()> {
    let installed = installed_packages(host).await?;
    let mut argv = upgrade_command(manager, host, &[], &installed, &transaction.wanted);
    argv.splice(1..1, local_key_options(host)?);
    argv.splice(1..1, words(&["-C", "-y"]));
    let out = host.run_recorded(&argv).await?;
    scripts::check(host, &out, transaction).await?;
    check_output("install packages", &out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    fn names(texts: &[&str]) -> BTreeSet<PackageId> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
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
            command(Dnf::V5, "lab-good-2-1.noarch"),
            command(Dnf::V5, "lab-arch-2-1.noarch"),
            command(Dnf::V4, "lab-arch-2-1.noarch"),
            command(Dnf::Yum, "lab-good-2-1.noarch"),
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
        let name = |text: &str| text.parse::<PackageId>().unwrap();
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
            "gone: Cannot download repomd.xml: All mirrors were tried; to investigate, run `dnf makecache`"
        );
        let dnf5 = "Failed to download metadata (baseurl: \"http://127.0.0.1:9/y\") for repository \"gone-2\": Usable URL not found\n";
        assert_eq!(
            found(dnf5).unwrap(),
            "gone-2: Usable URL not found; to investigate, run `dnf makecache`"
        );
        for without_url in [
            "Error: Cannot find a valid baseurl for repo: x",
            " No valid source (baseurl, mirrorlist or metalink) found for repository \"x\"",
        ] {
            assert_eq!(parse_unreachable(without_url).unwrap().name, "x");
        }
        assert_eq!(found("Error: no space left on device\n"), None);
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
        let unreachable = refresh_repositories(Dnf::V4, &host).await;
        assert!(unreachable.unwrap().is_empty());
        std::fs::write(binaries.join("dnf"), "").unwrap();
        assert_eq!(binary_name(Dnf::V4, &host), "dnf");
    }

    #[tokio::test]
    async fn dnf_5_queries_skip_the_lock_if_supported() {
        let older = "case $1 in --setopt=*) echo Unknown $1 >&2; exit 2 ;; esac; echo $1";
        let argv = words(&["dnf5", "repoquery"]);
        for (script, first_argument) in [("echo $1", SKIP_LOCK), (older, "repoquery")] {
            let root = tempfile::tempdir().unwrap();
            let host = scripted(root.path(), &[("dnf5", script)]);
            let out = run_query(Dnf::V5, &host, &argv).await.unwrap();
            assert_eq!(out.stdout.trim(), first_argument);
        }
    }
}
