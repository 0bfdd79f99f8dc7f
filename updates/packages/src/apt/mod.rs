//! Package operations with apt-get(8) and dpkg(1).

mod changelog_reader;
mod changelogs;
mod conffiles;
mod control;
mod deb822;
mod files;
mod fixes;
mod kernels;
mod listing;
mod manager;
mod offer;
mod policy;
mod rebuild;
mod refresh;
mod release;
mod requirements;
mod rollback;
mod triggers;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use system::{CommandOutput, Context as _, Error, Machine, Result, if_found};
use updates_api::PackageId;

use crate::output::{check_output, command_error, describe_failure, unexpected_output};
use crate::prepare::failure_cause::{FailedPackages, HostFault};
use crate::prepare::first_cause::first_cause;
use crate::resolve::DryRun;
use crate::{PackageChange, PackageTransaction};

pub(crate) struct Apt;

pub(crate) const DATABASE: &str = "/var/lib/dpkg/status";
/// The changes that a running or killed dpkg has not merged into [`DATABASE`].
const JOURNAL: &str = "/var/lib/dpkg/updates";
/// The lock of `apt-get update`. `DPkg::Lock::Timeout` does not apply to this lock.
const LISTS_LOCK: &str = "/var/lib/apt/lists/lock";

/// Enables apt's binary cache at its default location. Minimal images disable the cache, so that each
/// query parses all package lists again.
const WITH_CACHE: &str = "-oDir::Cache::pkgcache=pkgcache.bin";

/// Options for every apt-get command. The options forbid package removals, keep locally modified
/// configuration files, wait up to 120 seconds for the dpkg lock, and keep dpkg in the process
/// group of apt-get. apt must not add the other packages of the same source package, because any
/// such package can be banned. With `Mark-Auto`, an upgrade keeps its manual or automatic mark, and
/// a new package is marked as automatic, even if apt is killed.
const OPTIONS: [&str; 20] = [
    "-q",
    "-y",
    "-o",
    "APT::Get::Mark-Auto=true",
    "-o",
    "APT::Install-Recommends=false",
    "-o",
    "APT::Get::Remove=false",
    "-o",
    "APT::Get::AutomaticRemove=false",
    "-o",
    "APT::Get::Upgrade-By-Source-Package=false",
    "-o",
    "Dpkg::Options::=--force-confdef",
    "-o",
    "Dpkg::Options::=--force-confold",
    "-o",
    "DPkg::Lock::Timeout=120",
    "-o",
    "Dpkg::Use-Pty=0",
];

fn apt_command<'a>(
    command: &[&'a str],
    packages: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    ["apt-get"]
        .into_iter()
        .chain(OPTIONS)
        .chain(command.iter().copied())
        .chain(packages)
        .map(str::to_owned)
        .collect()
}

/// Builds an apt-get command line that is allowed to remove packages.
fn removal_command<'a>(
    command: &[&'a str],
    packages: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let allowed = ["-o", "APT::Get::Remove=true"];
    apt_command(&[&allowed[..], command].concat(), packages)
}

/// Formats packages as apt-get arguments, for example `bash=5.2-1`.
fn version_arguments(requested: &BTreeSet<PackageId>) -> Vec<String> {
    requested.iter().map(ToString::to_string).collect()
}

/// Runs `command` with `arguments`, and returns stdout. `action` completes the error "cannot …".
async fn query(
    host: &Machine,
    action: &str,
    command: &[&str],
    arguments: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<String> {
    let mut argv: Vec<_> = command.iter().map(|word| (*word).to_owned()).collect();
    argv.extend(arguments.into_iter().map(|word| word.as_ref().to_owned()));
    let out = host.run_monitored(&argv).await?;
    check_output(action, &out)?;
    Ok(out.stdout)
}

/// Parses the package changes from the output of `apt-get --simulate`. Each change is a line such
/// as `Inst bash [5.1-1] (5.2-1 Debian:12.5/stable [amd64])`.
fn simulated_changes(simulated: &str) -> Result<Vec<PackageChange>> {
    simulated
        .lines()
        .filter_map(|line| line.strip_prefix("Inst "))
        .map(|line| {
            parse_simulated_change(line)
                .ok_or_else(|| unexpected_output("the output of `apt-get --simulate`", line))
        })
        .collect()
}

/// Parses a package change from an `Inst` line of `apt-get --simulate`. The caller strips the
/// prefix `Inst `.
fn parse_simulated_change(line: &str) -> Option<PackageChange> {
    let (name, rest) = line.split_once(' ')?;
    let (from, rest) = match rest.strip_prefix('[') {
        Some(rest) => rest.split_once("] ").map(|(old, rest)| (Some(old), rest))?,
        None => (None, rest),
    };
    let version = rest.strip_prefix('(')?.split([' ', ')']).next()?;
    Some(PackageChange {
        from: from.and_then(|old| format!("{name}={old}").parse().ok()),
        to: format!("{name}={version}").parse().ok()?,
    })
}

/// A file that apt must fetch for an installation.
#[derive(Debug)]
struct Download {
    uri: String,
    /// The build as `name=version`, without an architecture.
    build: String,
    /// The size in bytes.
    size: u64,
}

/// Parses the output of `apt-get --print-uris`. A file is a line `'URI' FILE SIZE HASH`.
fn parse_downloads(output: &str) -> Result<Vec<Download>> {
    let parse = |line: &str| {
        let (uri, rest) = line.strip_prefix('\'')?.rsplit_once("' ")?;
        let mut words = rest.split(' ');
        let mut parts = words.next()?.split('_');
        Some(Download {
            uri: uri.to_owned(),
            build: format!("{}={}", parts.next()?, parts.next()?.replace("%3a", ":")),
            size: words.next()?.parse().ok()?,
        })
    };

    output
        .lines()
        .filter(|line| line.starts_with('\''))
        .map(|line| {
            parse(line)
                .ok_or_else(|| unexpected_output("the output of `apt-get --print-uris`", line))
        })
        .collect()
}

/// Returns the files that the installation of `requested` needs. apt omits cached files, and
/// includes new dependencies such as a kernel.
async fn pending_downloads(
    host: &Machine,
    requested: &BTreeSet<PackageId>,
) -> Result<Vec<Download>> {
    let argv = apt_command(
        &["--print-uris", "install"],
        version_arguments(requested).iter().map(String::as_str),
    );
    let out = host.run_monitored(&argv).await?;
    check_output("list the missing package files", &out)?;
    parse_downloads(&out.stdout)
}

async fn dry_run(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
    let arguments = version_arguments(requested);
    let out = host
        .run_monitored(&apt_command(
            &["-s", "install"],
            arguments.iter().map(String::as_str),
        ))
        .await?;

    if out.success() {
        let changes = simulated_changes(&out.stdout)?.into_iter().collect();
        return Ok(Ok(PackageTransaction {
            wanted: requested.clone(),
            changes,
            removed: BTreeSet::new(),
        }));
    }

    // These errors describe the state of the host and are unrelated to the requested packages.
    if [
        "dpkg was interrupted",
        "Could not get lock",
        "Unable to lock",
        "could not be opened",
    ]
    .iter()
    .any(|t| out.stderr.contains(t))
    {
        return Err(command_error("resolve the package transaction", &out));
    }
    Ok(Err(rejection_reason(&out.stdout, &out.stderr)))
}

/// Returns the builds among `new_packages` that `requested` pulls in if apt prefers those builds to
/// its candidates. The set is empty if apt rejects the request.
async fn new_dependencies(
    host: &Machine,
    requested: &BTreeSet<PackageId>,
    new_packages: &BTreeSet<PackageId>,
) -> Result<BTreeSet<PackageId>> {
    // With `--only-upgrade`, naming a new package selects its version without requesting it.
    let arguments = version_arguments(&(requested | new_packages));
    let argv = apt_command(
        &["-s", "--only-upgrade", "install"],
        arguments.iter().map(String::as_str),
    );
    let changes = simulated_changes(&host.run_monitored(&argv).await?.stdout)?;
    let builds = changes.into_iter().map(|change| change.to);
    Ok(builds.filter(|b| new_packages.contains(b)).collect())
}

/// Summarizes why apt rejected a transaction: unmet dependencies, forbidden removals and error
/// messages.
fn rejection_reason(stdout: &str, stderr: &str) -> String {
    let removed: Vec<_> = stdout
        .lines()
        .skip_while(|line| !line.ends_with("will be REMOVED:"))
        .skip(1)
        .take_while(|line| line.starts_with(' '))
        .flat_map(str::split_whitespace)
        .collect();
    let removed = (!removed.is_empty()).then(|| format!("would remove {}", removed.join(", ")));

    let unmet = stdout
        .lines()
        .skip_while(|line| !line.ends_with("unmet dependencies:"))
        .skip(1)
        .map(str::trim);
    let errors = stderr.lines().filter_map(|line| line.strip_prefix("E: "));

    let all: Vec<_> = unmet
        .filter(|line| !line.is_empty())
        .take(2)
        .chain(removed.as_deref())
        .chain(errors.take(2))
        .collect();
    all.join("; ")
}

/// Returns the number of bytes that the installation of `requested` must download.
async fn download_size(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<u64> {
    let downloads = pending_downloads(host, requested).await?;
    Ok(downloads
        .iter()
        .map(|d| d.size)
        .fold(0, u64::saturating_add))
}

/// Returns the download size in bytes of each of the installed `builds` that a repository offers.
async fn offered_sizes(
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, u64>> {
    let action = "look up the installed versions";
    let records = query(
        host,
        action,
        &["apt-cache", "show"],
        version_arguments(builds),
    )
    .await?;

    // A record from dpkg's database has no size.
    let found = control::Build::parse_all(&records, &native_architecture(host).await?)?;
    Ok(found
        .iter()
        .filter_map(|build| Some((build.package()?, build.size?)))
        .collect())
}

async fn native_architecture(host: &Machine) -> Result<String> {
    let output = query(
        host,
        "determine the architecture",
        &["dpkg"],
        ["--print-architecture"],
    )
    .await?;
    Ok(output.trim().to_owned())
}

/// Returns the builds of a transaction that apt must still fetch into its cache.
async fn uncached_builds(
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<BTreeSet<PackageId>> {
    // apt does not cache the files of a local repository.
    let mut downloads = pending_downloads(host, &transaction.wanted).await?;
    downloads.retain(|download| !download.uri.starts_with("file:"));

    let builds: BTreeSet<_> = downloads.into_iter().map(|d| d.build).collect();
    let missing = transaction
        .packages()
        .filter(|p| builds.contains(&format!("{}={}", p.name(), p.version())));
    Ok(missing.cloned().collect())
}

async fn download_packages(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<()> {
    let argv = apt_command(
        &["--download-only", "install"],
        version_arguments(requested).iter().map(String::as_str),
    );
    check_output("download packages", &host.run_monitored(&argv).await?)
}

async fn install_transaction(host: &Machine, transaction: &PackageTransaction) -> Result<()> {
    let requested = version_arguments(&transaction.wanted);
    let argv = apt_command(&["install"], requested.iter().map(String::as_str));
    let before = read_database(host)?;
    let out = host.run_recorded(&argv).await?;
    if out.success() {
        return Ok(());
    }

    let error = Error::failed(describe_failure("install packages", &out));
    let names = rejected_packages(&out);
    if names.is_empty()
        && host.fs.entries(JOURNAL)?.is_empty()
        && (read_database(host)? == before || is_complete(host, transaction).await)
    {
        // A hook prints its reason before any help text, and before the errors of apt.
        let lines: Vec<_> = out
            .stderr
            .lines()
            .filter(|line| !line.trim().is_empty())
            .collect();
        return Err(error
            .because(HostFault(config::shorten_list(&lines, 8, "; ")))
            .hint("no package has failed; check the host and its hooks in /etc/apt/apt.conf.d"));
    }

    let cause = first_cause(&out);
    Err(error.because(FailedPackages { names, cause }))
}

/// Returns true if dpkg is known to have installed all packages, so that only a later hook has failed.
async fn is_complete(host: &Machine, transaction: &PackageTransaction) -> bool {
    installed_packages(host).await.is_ok_and(|installed| {
        transaction
            .packages()
            .all(|build| installed.contains(build))
    }) && unclean_packages(host)
        .await
        .is_ok_and(|names| names.is_empty())
}

fn read_database(host: &Machine) -> Result<Option<Vec<u8>>> {
    if_found(host.fs.read(DATABASE)).context(format!("cannot read {DATABASE}"))
}

/// Returns the names of the packages that dpkg lists after an error. An entry is the name of a
/// package, or the path of a file such as `/tmp/apt-dpkg-install-x/03-vim_9.0-1_amd64.deb`.
fn rejected_packages(out: &CommandOutput) -> BTreeSet<String> {
    let entries = out
        .stderr
        .lines()
        .chain(out.stdout.lines())
        .skip_while(|line| *line != "Errors were encountered while processing:")
        .skip(1)
        .map_while(|line| line.strip_prefix(' '));

    let name = |entry: &str| {
        let file = entry.rsplit('/').next()?;
        let file = match file.split_once('-') {
            Some((_, rest)) if entry.contains("/apt-dpkg-install-") => rest,
            _ => file,
        };
        file.split(['_', ':']).next().map(str::to_owned)
    };
    entries.filter_map(name).collect()
}

/// Runs the installation command `argv`, which names the builds in `requested`. Despite `Mark-Auto`,
/// apt marks a named build as manually installed if the build is already unpacked. Afterwards, this
/// function marks each package as automatic, unless the package was manual before.
async fn run_keeping_marks(
    host: &Machine,
    argv: &[String],
    requested: &[String],
) -> Result<CommandOutput> {
    let action = "keep the marks of automatically installed packages";
    let manual = query(host, action, &["apt-mark"], ["showmanual"]).await?;
    let manual: BTreeSet<_> = manual.lines().collect();
    let automatic: Vec<_> = requested
        .iter()
        .map(|build| without_version(build))
        .filter(|n| !manual.contains(n.as_str()))
        .collect();

    let out = host.run_monitored(argv).await?;
    // A wrong mark is no reason to report the installed versions as a failed update.
    if !automatic.is_empty()
        && let Err(error) = query(host, action, &["apt-mark", "auto"], automatic).await
    {
        tracing::warn!("{}", error.chain());
    }
    Ok(out)
}

/// Returns the name part of `name=version`, including any `:ARCH` suffix.
fn without_version(text: &str) -> String {
    text.split_once('=')
        .map_or(text, |(name, _)| name)
        .to_owned()
}

/// Returns the names of the packages whose installation or removal is incomplete. `dpkg --audit` also
/// lists working packages, such as those without an `md5sums` file.
async fn unclean_packages(host: &Machine) -> Result<Vec<String>> {
    let format = "${Package} ${db:Status-Eflag} ${db:Status-Status}\\n";
    let action = "audit the package database";
    let states = query(host, action, &["dpkg-query", "-W", "-f"], [format]).await?;

    // dpkg(1), "Information about packages", defines the flags and the states.
    let complete = ["ok installed", "ok config-files", "ok not-installed"];
    let names: BTreeSet<_> = states
        .lines()
        .map(|line| line.split_once(' ').unwrap_or((line, "")))
        .filter(|(_, state)| !complete.contains(state))
        .map(|(name, _)| name)
        .collect();
    Ok(names.into_iter().map(str::to_owned).collect())
}

async fn recover_dpkg(host: &Machine, interrupted: Option<&PackageTransaction>) -> Result<()> {
    let unclean = unclean_packages(host).await;
    // The package states do not show that a killed dpkg has left updates that it has not merged into
    // the status database. `apt-get check` detects such updates.
    let check = host.run_monitored(&apt_command(&["check"], [])).await?;
    if unclean.is_ok_and(|names| names.is_empty()) && check.success() {
        return Ok(());
    }

    let configured = host
        .run_monitored(&[
            "dpkg",
            "--force-confdef",
            "--force-confold",
            "--configure",
            "-a",
        ])
        .await?;

    // `--fix-broken` downloads partially installed packages and their dependencies again, but must
    // not remove any package.
    let simulated = host
        .run_monitored(&apt_command(&["-s", "--fix-broken", "install"], []))
        .await?;
    let unapproved = if simulated.success() {
        unapproved_changes(&simulated_changes(&simulated.stdout)?, interrupted)
    } else {
        Vec::new()
    };
    if let Some(transaction) = interrupted
        && (!simulated.success() || !unapproved.is_empty())
        && finish_from_cache(host, transaction).await?
    {
        return Ok(());
    }

    if !unapproved.is_empty() {
        return Err(unrecoverable_error(&format!(
            "`apt-get -f install` would install additional packages: {}",
            unapproved.join(", ")
        )));
    }

    let fixed = if simulated.success() {
        host.run_monitored(&apt_command(&["--fix-broken", "install"], []))
            .await?
    } else {
        simulated
    };
    if fixed.success() {
        return Ok(());
    }

    let out = if configured.success() {
        &fixed
    } else {
        &configured
    };
    Err(unrecoverable_error(&first_cause(out)))
}

/// Installs the rest of an interrupted transaction from the apt cache, because the repositories may
/// offer different builds by now. Returns false and changes nothing if the cached files are
/// insufficient.
async fn finish_from_cache(host: &Machine, transaction: &PackageTransaction) -> Result<bool> {
    let installed = installed_packages(host).await?;
    let remaining = &transaction.packages().cloned().collect::<BTreeSet<_>>() - &installed;
    let cached = host.fs.entries(cache_directory(host).await?)?;
    let files = files::identify(host, cached, &remaining).await?;
    if files.is_empty() {
        return Ok(false);
    }

    // If the arguments are only files, apt first attempts the repair without the files, and apt 3
    // aborts at that point. The package names prevent this.
    let files: Vec<_> = files.values().map(|f| f.display().to_string()).collect();
    let remaining = version_arguments(&remaining);
    let arguments = files.iter().chain(&remaining).map(String::as_str);
    let simulation = apt_command(&["-s", "--fix-broken", "install"], arguments.clone());
    let simulated = host.run_monitored(&simulation).await?;
    if !simulated.success()
        || !unapproved_changes(&simulated_changes(&simulated.stdout)?, Some(transaction)).is_empty()
    {
        return Ok(false);
    }

    let argv = apt_command(&["--fix-broken", "install"], arguments);
    let out = run_keeping_marks(host, &argv, &remaining).await?;
    if out.success() {
        Ok(true)
    } else {
        Err(unrecoverable_error(&first_cause(&out)))
    }
}

/// Returns the directory of apt's downloads, with a final slash.
async fn cache_directory(host: &Machine) -> Result<String> {
    let argv = ["apt-config", "shell", "DIRECTORY", "Dir::Cache::Archives/d"];
    let out = host.run_monitored(&argv).await?;

    let directory = out.stdout.split('\'').nth(1).map(str::to_owned);
    directory.ok_or_else(|| command_error("locate the package cache", &out))
}

/// Returns the error for a dpkg state that an administrator must repair manually.
fn unrecoverable_error(reason: &str) -> Error {
    let description = format!("cannot repair partially installed packages: {reason}");
    Error::failed(description).hint(
        "on the host: (1) list the affected packages with `dpkg --audit`, (2) run `dpkg \
         --configure -a`, (3) run `apt-get -f install`",
    )
}

/// Returns the builds in `changes` that are not part of the interrupted transaction. Such builds
/// were never approved, or have been banned since.
fn unapproved_changes(
    changes: &[PackageChange],
    interrupted: Option<&PackageTransaction>,
) -> Vec<String> {
    let approved: BTreeSet<_> = interrupted
        .into_iter()
        .flat_map(PackageTransaction::packages)
        .collect();
    changes
        .iter()
        .map(|change| &change.to)
        .filter(|package| !approved.contains(package))
        .map(ToString::to_string)
        .collect()
}

async fn installed_packages(host: &Machine) -> Result<BTreeSet<PackageId>> {
    let out = host
        .run_monitored(&[
            "dpkg-query",
            "-W",
            "-f",
            "${binary:Package}=${Version}\\t${db:Status-Status}\\n",
        ])
        .await?;
    check_output("list installed packages", &out)?;
    parse_installed(&out.stdout)
}

/// Parses the installed packages from the output of `dpkg-query`. dpkg appends the architecture to
/// some names for which apt omits the architecture, so the result contains both spellings.
fn parse_installed(query: &str) -> Result<BTreeSet<PackageId>> {
    let mut installed = BTreeSet::new();
    for line in query.lines() {
        let parsed = line.split_once('\t');
        let (names, state) = parsed
            .and_then(|(build, state)| Some((with_and_without_arch(build)?, state)))
            .ok_or_else(|| unexpected_output("the output of `dpkg-query`", line))?;

        // dpkg accepts some names that violate Debian's policy. The listing reports their updates.
        if state == "installed" {
            installed.extend(names.iter().filter_map(|n| n.parse::<PackageId>().ok()));
        }
    }
    Ok(installed)
}

/// Returns both spellings of a build: `name:arch=version` and `name=version`.
fn with_and_without_arch(name: &str) -> Option<[String; 2]> {
    let (package, version) = name.split_once('=')?;
    let bare = package.split_once(':').map_or(package, |(bare, _)| bare);
    Some([name.to_owned(), format!("{bare}={version}")])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::tests::format_transaction;

    fn simulated(text: &str) -> String {
        let changes = simulated_changes(text).unwrap().into_iter().collect();
        format_transaction(&PackageTransaction {
            changes,
            ..PackageTransaction::default()
        })
    }

    #[test]
    fn parses_simulated_changes() {
        insta::assert_snapshot!(simulated(include_str!("../../fixtures/apt-upgrade.txt")), @r"
        + lab-extra=2-1
        lab-base=1-1 -> lab-base=2-1
        lab-broken=1-1 -> lab-broken=2-1
        lab-good=1-1 -> lab-good=2-1
        lab-needy=1-1 -> lab-needy=2-1
        lab-stuck=1-1 -> lab-stuck=2-1
        ");
        insta::assert_snapshot!(simulated(include_str!("../../fixtures/apt-install.txt")), @r"
        + lab-extra=2-1
        lab-base=1-1 -> lab-base=2-1
        lab-good=1-1 -> lab-good=2-1
        lab-needy=1-1 -> lab-needy=2-1
        ");
        insta::assert_snapshot!(simulated(include_str!("../../fixtures/apt-debian.txt")), @r"
        iputils-ping=3:20221126-1+deb12u1 -> iputils-ping=3:20221126-1+deb12u1
        libc6=2.36-9+deb12u14 -> libc6=2.36-9+deb12u14
        zlib1g=1:1.2.13.dfsg-1 -> zlib1g=1:1.2.13.dfsg-1
        ");
        assert!(simulated_changes("Inst bash").is_err());
    }

    #[test]
    fn recovery_approves_only_the_interrupted_transaction() {
        let changes = simulated_changes(include_str!("../../fixtures/apt-install.txt")).unwrap();
        let interrupted = PackageTransaction {
            changes: changes.iter().cloned().collect(),
            ..PackageTransaction::default()
        };
        assert!(
            unapproved_changes(&changes, Some(&interrupted)).is_empty()
                && unapproved_changes(&[], None).is_empty()
        );
        let other = PackageTransaction {
            changes: changes.iter().skip(1).cloned().collect(),
            ..PackageTransaction::default()
        };
        assert_eq!(
            unapproved_changes(&changes, Some(&other)),
            [changes[0].to.to_string()]
        );
        assert_eq!(unapproved_changes(&changes, None).len(), changes.len());
    }

    #[test]
    fn parses_download_sizes() {
        assert!(parse_downloads("'http://mirror/a_1_all.deb' size=7").is_err());

        let downloads = parse_downloads(include_str!("../../fixtures/apt-uris.txt")).unwrap();
        let sizes: BTreeMap<_, _> = downloads.into_iter().map(|d| (d.build, d.size)).collect();
        insta::assert_debug_snapshot!(sizes, @r#"
        {
            "lab-base=2-1": 796,
            "lab-broken=2-1": 840,
            "lab-extra=2-1": 796,
            "lab-good=2-1": 812,
            "lab-needy=2-1": 812,
            "lab-stuck=2-1": 868,
        }
        "#);
    }

    #[test]
    fn explains_why_a_transaction_is_rejected() {
        let unmet = rejection_reason(
            include_str!("../../fixtures/apt-impossible.txt"),
            include_str!("../../fixtures/apt-impossible.err"),
        );
        let unknown = rejection_reason(
            include_str!("../../fixtures/apt-unknown.txt"),
            include_str!("../../fixtures/apt-unknown.err"),
        );
        insta::assert_snapshot!(format!("{unmet}\n{unknown}"), @r"
        lab-lost : Depends: lab-nowhere but it is not installable; Unable to correct problems, you have held broken packages.
        Version '3-1' for 'lab-good' was not found
        ");
    }

    #[test]
    fn parses_installed_packages() {
        let listed = parse_installed(include_str!("../../fixtures/apt-installed.txt")).unwrap();
        let listed: Vec<_> = listed.iter().map(ToString::to_string).collect();
        insta::assert_snapshot!(listed.join("\n"), @r"
        iputils-ping=3:20221126-1+deb12u1
        lab-base=1-1
        lab-broken=1-1
        lab-good=1-1
        lab-lost=1-1
        lab-needy=1-1
        lab-shell=1-1
        lab-stuck=1-1
        libc6=2.36-9+deb12u14
        libc6:amd64=2.36-9+deb12u14
        ");
        let half = "lab-half=2-1\thalf-configured\n";
        assert!(parse_installed(half).unwrap().is_empty());
        assert!(parse_installed("bash 5.2-1 installed\n").is_err());
    }

    #[test]
    fn names_the_packages_that_dpkg_rejects() {
        let out = CommandOutput {
            code: Some(100),
            stdout: String::new(),
            stderr: "Errors were encountered while processing:\n \
                     /tmp/apt-dpkg-install-a1/03-vim-tiny_9.0-1_amd64.deb\n \
                     /var/cache/apt/archives/0ad-data_1_all.deb\n libc6:amd64\nE: failed\n other\n"
                .into(),
        };
        let names = Vec::from_iter(rejected_packages(&out));
        assert_eq!(names, ["0ad-data", "libc6", "vim-tiny"]);
    }

    /// apt 3.0 exits with 100 and never starts dpkg if a `DPkg::Pre-Invoke` hook fails. etckeeper's hook
    /// can fail because of uncommitted changes (<https://github.com/SoftCreatR/imei/issues/102>).
    #[tokio::test]
    async fn a_failure_before_dpkg_starts_is_a_problem_of_the_host() {
        use updates_api::api::FailureCause::{HostProblem, Locked};

        for (effect, cause) in [
            ("true", Some(HostProblem)),
            ("echo 'E: Could not get lock' >&2", Some(Locked)),
            ("touch var/lib/dpkg/status", None),
            ("touch var/lib/dpkg/status complete", Some(HostProblem)),
            ("touch var/lib/dpkg/updates/0000", None),
            (
                r"printf 'Errors were encountered while processing:\n bash\n' >&2",
                None,
            ),
        ] {
            let root = tempfile::tempdir().unwrap();
            let script = format!("echo 'uncommitted changes' >&2; {effect}; exit 100");
            let states = "test -e complete || echo 'bash ok unpacked'";
            let host = crate::scripted::scripted(
                root.path(),
                &[("apt-get", &script), ("dpkg-query", states)],
            );
            host.fs.create_dir_all(JOURNAL).unwrap();

            let error = install_transaction(&host, &PackageTransaction::default())
                .await
                .unwrap_err();
            assert_eq!(crate::failure_cause(&error), cause, "{effect}");
            assert!(error.chain().contains("uncommitted changes"));
        }
    }

    #[tokio::test]
    async fn a_malformed_state_counts_as_partially_installed() {
        let root = tempfile::tempdir().unwrap();
        let states = r"printf '%s\n' 'bash ok installed' 'sed ok renamed' tar";
        let host = crate::scripted::scripted(root.path(), &[("dpkg-query", states)]);

        assert_eq!(unclean_packages(&host).await.unwrap(), ["sed", "tar"]);
    }
}
