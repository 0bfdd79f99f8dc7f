//! Package operations with zypper(8), based on the XML output of zypper.

use std::collections::{BTreeMap, BTreeSet};

use engine::{CommandOutput, Error, Result};
use roxmltree::{Document, Node};
use updates::{PackageName, UpdateImpact};

use crate::output::{check_output, check_scriptlets, command_error, unexpected_output};
use crate::resolve::DryRun;
use crate::rpm::{package_name, remove_recovery_files, save_recovery_files};
use crate::security::SecurityFixes;
use crate::{HostAccess, PackageChange, PackageTransaction, PackageUpgrade, UnreachableRepository};

/// The zypper exit codes for a solver failure (4) and an unknown package name (104). See zypper(8),
/// EXIT CODES.
const UNRESOLVABLE_EXIT_CODES: [i32; 2] = [4, 104];
/// The zypper exit codes that indicate success: 0, reboot needed (102), zypper restart needed
/// (103), and unreachable repositories skipped (106). See zypper(8), EXIT CODES.
const SUCCESS_EXIT_CODES: [i32; 4] = [0, 102, 103, 106];

fn zypper_command(options: &[&str]) -> Vec<String> {
    ["zypper", "--non-interactive", "--xmlout"]
        .iter()
        .chain(options)
        .map(|&word| word.to_owned())
        .collect()
}

/// Builds a `zypper install` command line. The command does not refresh repositories, so the result
/// of a dry run remains valid. Licenses are accepted automatically, because an older build of the
/// package was already installed.
fn install_command_with(
    options: &[&str],
    packages: impl IntoIterator<Item = String>,
) -> Vec<String> {
    let mut argv = zypper_command(&[
        "--no-refresh",
        "install",
        "--no-recommends",
        "--auto-agree-with-licenses",
    ]);
    argv.extend(options.iter().map(|&word| word.to_owned()));
    argv.extend(packages);
    argv
}

/// Builds the zypper command line that installs exactly the given builds.
pub(crate) fn install_command(packages: &BTreeSet<PackageName>) -> Vec<String> {
    install_command_with(&["--download-in-advance"], capability_arguments(packages))
}

/// Builds the zypper command line that only downloads the given builds into the zypper cache.
pub(crate) fn download_command(packages: &BTreeSet<PackageName>) -> Vec<String> {
    let mut argv = zypper_command(&["--no-refresh", "download"]);
    argv.extend(capability_arguments(packages));
    argv
}

/// Formats builds as zypper capabilities, for example `bash.x86_64=5.2-1`.
fn capability_arguments(packages: &BTreeSet<PackageName>) -> Vec<String> {
    packages.iter().map(capability).collect()
}

fn capability(package: &PackageName) -> String {
    let text = package.to_string();
    let rest = text
        .strip_prefix(package.name())
        .and_then(|rest| rest.strip_prefix('-'))
        .unwrap_or_default();
    let (evr, arch) = rest.rsplit_once('.').unwrap_or_default();
    format!("{}.{arch}={evr}", package.name())
}

fn parse_xml(xml: &str) -> Result<Document<'_>> {
    Document::parse(xml)
        .map_err(|e| Error::failed("cannot parse the XML output of zypper").because(e))
}

/// Refreshes the metadata of all repositories, and returns the unreachable repositories.
pub(crate) async fn refresh_repositories(host: &HostAccess) -> Result<Vec<UnreachableRepository>> {
    let out = host.run_command(&zypper_command(&["refresh"])).await?;
    let unreachable = parse_unreachable(&out.stdout).unwrap_or_default();
    if is_success(&out) {
        Ok(unreachable)
    } else if unreachable.is_empty() {
        Err(zypper_error("refresh the package repositories", &out))
    } else if out.stdout.contains("Could not refresh the repositories") {
        Err(UnreachableRepository::all(&unreachable))
    } else {
        Ok(unreachable)
    }
}

/// Parses the unreachable repositories from the XML output of `zypper refresh`. Each error contains
/// `[ID|URL] Failed to retrieve new repository metadata.`, followed by the result of each attempt.
fn parse_unreachable(xml: &str) -> Result<Vec<UnreachableRepository>> {
    let document = parse_xml(xml)?;
    Ok(error_texts(&document)
        .filter_map(parse_refresh_failure)
        .collect())
}

/// Parses the repository ID and the reason from a zypper refresh error.
fn parse_refresh_failure(text: &str) -> Option<UnreachableRepository> {
    let (_, rest) = text.split_once("\n[")?;
    let (name, rest) = rest.split_once('|')?;
    let reason = rest
        .lines()
        .find_map(|line| line.trim().strip_prefix("Error message: "))
        .or_else(|| Some(rest.lines().next()?.split_once("] ")?.1));
    Some(UnreachableRepository {
        name: name.to_owned(),
        reason: reason.unwrap_or("unknown error").to_owned(),
    })
}

fn error_texts<'a>(document: &'a Document<'_>) -> impl Iterator<Item = &'a str> {
    document
        .descendants()
        .filter(|n| n.has_tag_name("message") && n.attribute("type") == Some("error"))
        .filter_map(|node| node.text())
}

fn is_success(out: &CommandOutput) -> bool {
    out.code
        .is_some_and(|code| SUCCESS_EXIT_CODES.contains(&code))
}

/// Lists the available upgrades, including packages that obsolete an installed package with a
/// different name.
pub(crate) async fn list_upgrades(host: &HostAccess) -> Result<Vec<PackageUpgrade>> {
    let out = host
        .run_command(&zypper_command(&[
            "--no-refresh",
            "list-updates",
            "-t",
            "package",
        ]))
        .await?;
    if !is_success(&out) {
        return Err(zypper_error("list available updates", &out));
    }
    let mut upgrades = parse_upgrades(&out.stdout)?;
    let successors = list_successors(host).await?;
    upgrades.extend(successors.into_iter().map(|(new, old)| PackageUpgrade {
        impact: UpdateImpact::of_package(new.name()),
        package: new,
        installed: Some(old),
        published: None,
        download: None,
        security: None,
    }));
    list_security_fixes(host).await?.mark(&mut upgrades);
    let names = upgrades.iter().map(|u| u.package.name().to_owned());
    let argv: Vec<String> = ["sh", "-c", METADATA_SCRIPT, "sh"]
        .map(str::to_owned)
        .into_iter()
        .chain(names)
        .collect();
    let primary = host.run_command(&argv).await?;
    check_output("read package metadata", &primary)?;
    add_descriptions(&mut upgrades, &primary.stdout);
    Ok(upgrades)
}

/// Lists the security fixes that the installed packages lack.
async fn list_security_fixes(host: &HostAccess) -> Result<SecurityFixes> {
    let out = host
        .run_command(&zypper_command(&["--no-refresh", "list-patches"]))
        .await?;
    if !is_success(&out) {
        return Err(zypper_error("list security patches", &out));
    }
    let patches = parse_security_patches(&out.stdout)?;
    if patches.is_empty() {
        return Ok(SecurityFixes::default());
    }
    // zypper lists the packages of a patch only in plain text output, not in XML.
    let info = [
        "zypper",
        "--non-interactive",
        "--no-refresh",
        "info",
        "-t",
        "patch",
    ];
    let argv: Vec<String> = info
        .map(str::to_owned)
        .into_iter()
        .chain(patches.keys().cloned())
        .collect();
    let out = host.run_command(&argv).await?;
    if is_success(&out) {
        Ok(patched_packages(&out.stdout, &patches))
    } else {
        Err(command_error("read the details of security patches", &out))
    }
}

/// Returns a map from each needed security patch to the CVE IDs that the patch fixes. The XML
/// output of zypper contains patches of all categories, regardless of the requested category.
fn parse_security_patches(xml: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let document = parse_xml(xml)?;
    let patches = document.descendants().filter(|node| {
        node.has_tag_name("update")
            && node.attribute("category") == Some("security")
            && node.attribute("status") == Some("needed")
    });
    let named = patches.filter_map(|patch| {
        let issues = patch
            .descendants()
            .filter(|n| n.has_tag_name("issue") && n.attribute("type") == Some("cve"));
        let issues = issues.filter_map(|n| n.attribute("id").map(str::to_owned));
        Some((patch.attribute("name")?.to_owned(), issues.collect()))
    });
    Ok(named.collect())
}

/// Parses the package name from a patch conflict such as `bash < 5.2-1` or `bash.x86_64 < 5.2-1`.
/// Returns `None` for a source package and for any other text.
fn outdated_package(conflict: &str) -> Option<&str> {
    const ARCHITECTURES: [&str; 8] = [
        ".noarch", ".x86_64", ".aarch64", ".i586", ".i686", ".armv7hl", ".ppc64le", ".s390x",
    ];
    let (package, _) = conflict.trim().split_once(" < ")?;
    let without_arch = ARCHITECTURES
        .iter()
        .find_map(|arch| package.strip_suffix(arch));
    Some(without_arch.unwrap_or(package)).filter(|name| !name.contains([':', ' ']))
}

/// Parses the output of `zypper info -t patch` into the security fixes of each package. A patch
/// starts with `Name : PATCH`. The outdated packages follow as `Conflicts : bash < 5.2-1`, or as
/// `Conflicts : [2]` with one line per package.
fn patched_packages(info: &str, patches: &BTreeMap<String, Vec<String>>) -> SecurityFixes {
    let mut fixes = SecurityFixes::default();
    let mut current = None;
    for line in info.lines() {
        let (field, value) = line.split_once(" : ").unwrap_or(("", line));
        if field.trim() == "Name" {
            current = patches.get_key_value(value.trim());
        }
        let Some((patch, issues)) = current else {
            continue;
        };
        let Some(package) = outdated_package(value) else {
            continue;
        };
        if issues.is_empty() {
            fixes.add(package, Some(patch));
        }
        for issue in issues {
            fixes.add(package, Some(issue));
        }
    }
    fixes
}

/// Returns a map from each obsoleting package to the replaced installed package, which has a
/// different name. Finds the packages that a full update would remove, and then searches for the
/// obsoleting packages.
pub(crate) async fn list_successors(
    host: &HostAccess,
) -> Result<BTreeMap<PackageName, PackageName>> {
    let everything = zypper_command(&[
        "--no-refresh",
        "update",
        "--no-recommends",
        "--auto-agree-with-licenses",
        "--dry-run",
    ]);
    let out = host.run_command(&everything).await?;
    let mut successors = BTreeMap::new();
    if !is_success(&out) {
        // The blocking package is identified later, when the packages are resolved individually.
        tracing::warn!("{}", zypper_error("list obsoleted packages", &out).chain());
        return Ok(successors);
    }
    let all = parse_summary(&out.stdout, &BTreeSet::new())?;
    for old in all.removed {
        let search = zypper_command(&[
            "--no-refresh",
            "search",
            "--match-exact",
            "--obsoletes",
            old.name(),
        ]);
        let found = host.run_command(&search).await?;
        let names = solvable_names(&found.stdout)?;
        let new = all
            .changes
            .iter()
            .find(|c| c.from.is_none() && names.contains(c.to.name()));
        if let Some(new) = new {
            successors.insert(new.to.clone(), old);
        }
    }
    Ok(successors)
}

fn solvable_names(xml: &str) -> Result<BTreeSet<String>> {
    let document = parse_xml(xml)?;
    let solvables = document
        .descendants()
        .filter(|node| node.has_tag_name("solvable"));
    Ok(solvables
        .filter_map(|node| node.attribute("name").map(str::to_owned))
        .collect())
}

fn parse_upgrades(xml: &str) -> Result<Vec<PackageUpgrade>> {
    let document = parse_xml(xml)?;
    let updates = document
        .descendants()
        .filter(|node| node.has_tag_name("update"));
    let mut all = Vec::new();
    for node in updates {
        if let Some(upgrade) = parse_update_element(node) {
            all.push(upgrade);
        } else {
            tracing::warn!(
                "skipping a package with an unrecognized name: {:?}",
                node.attribute("name")
            );
        }
    }
    Ok(all)
}

/// Parses a package upgrade from an `<update>` element in the XML output of zypper. Returns `None`
/// if an attribute is missing or the package name is invalid.
fn parse_update_element(node: Node<'_, '_>) -> Option<PackageUpgrade> {
    let (name, arch) = (node.attribute("name")?, node.attribute("arch")?);
    let package = package_name(name, node.attribute("edition")?, arch)?;
    let old_arch = node.attribute("arch-old").unwrap_or(arch);
    let installed = package_name(name, node.attribute("edition-old")?, old_arch);
    Some(PackageUpgrade {
        package,
        installed,
        published: None,
        download: None,
        impact: UpdateImpact::of_package(name),
        security: None,
    })
}

/// A shell script that prints `name arch epoch version release built size` for every build of the
/// packages that are passed as arguments. zypper does not report build times or sizes, so the
/// script reads the cached repository metadata.
const METADATA_SCRIPT: &str = concat!(
    r#"
for file in /var/cache/zypp/raw/*/repodata/*primary.xml*; do
  case $file in
    *.gz) zcat "$file" ;; *.zst) zstdcat "$file" ;; *.xz) xzcat "$file" ;; "#,
    r#"*.bz2) bzcat "$file" ;; *.xml) cat "$file" ;;
  esac
done | awk -v names="$*" '
  function value(key) { return match($0, key "=\"[^\"]*\"") "#,
    r#"? substr($0, RSTART + length(key) + 2, RLENGTH - length(key) - 3) : "" }
  function text() { sub(/^[^>]*>/, ""); sub(/<.*/, ""); return $0 }
  BEGIN { n = split(names, list, " "); for (i = 1; i <= n; i++) wanted[list[i]] = 1 }
  /^ *<name>/ { name = text() }
  /^ *<arch>/ { arch = text() }
  /^ *<version / { version = value("epoch") "\t" value("ver") "\t" value("rel") }
  /^ *<time / { built = value("build") }
  /^ *<size / { size = value("package") }
  /^ *<\/package>/ && (name in wanted) { print name "\t" arch "\t" version "\t" built "\t" size }
'"#
);

fn add_descriptions(upgrades: &mut [PackageUpgrade], primary: &str) {
    for line in primary.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        let [name, arch, epoch, version, release, built, size] = fields.as_slice() else {
            continue;
        };
        let Some(package) = package_name(name, &format!("{epoch}:{version}-{release}"), arch)
        else {
            continue;
        };
        for upgrade in upgrades.iter_mut().filter(|u| u.package == package) {
            upgrade.published = built
                .parse()
                .ok()
                .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
            upgrade.download = size.parse().ok();
        }
    }
}

pub(crate) async fn dry_run(
    host: &HostAccess,
    requested: &BTreeSet<PackageName>,
) -> Result<DryRun> {
    let out = host
        .run_command(&install_command_with(
            &["--dry-run"],
            capability_arguments(requested),
        ))
        .await?;
    match out.code {
        _ if is_success(&out) => parse_summary(&out.stdout, requested).map(Ok),
        Some(code) if UNRESOLVABLE_EXIT_CODES.contains(&code) => read_problem(&out).map(Err),
        _ => Err(zypper_error("resolve the package transaction", &out)),
    }
}

fn parse_summary(xml: &str, requested: &BTreeSet<PackageName>) -> Result<PackageTransaction> {
    let document = parse_xml(xml)?;
    let mut all = PackageTransaction {
        wanted: requested.clone(),
        ..PackageTransaction::default()
    };
    for node in document
        .descendants()
        .filter(|n| n.has_tag_name("solvable") && n.attribute("type") == Some("package"))
    {
        let package =
            solvable_build(node, "edition", "arch").ok_or_else(|| unexpected_solvable(node))?;
        match node.parent().map_or("", |parent| parent.tag_name().name()) {
            "to-remove" => drop(all.removed.insert(package)),
            "to-install" => drop(all.changes.insert(PackageChange {
                from: None,
                to: package,
            })),
            "to-upgrade"
            | "to-downgrade"
            | "to-change-arch"
            | "to-reinstall"
            | "to-change-vendor"
            | "to-upgrade-change-arch" => {
                all.changes.insert(PackageChange {
                    from: solvable_build(node, "edition-old", "arch-old"),
                    to: package,
                });
            }
            _ => return Err(unexpected_solvable(node)),
        }
    }
    Ok(all)
}

/// Returns the build that a `<solvable>` element describes. `edition` and `arch` are the names of
/// the attributes that contain the version and the architecture.
fn solvable_build(node: Node<'_, '_>, edition: &str, arch: &str) -> Option<PackageName> {
    package_name(
        node.attribute("name")?,
        node.attribute(edition)?,
        node.attribute(arch).or(node.attribute("arch"))?,
    )
}

/// Returns the error for a `<solvable>` element in the XML output of zypper that cannot be parsed.
fn unexpected_solvable(node: Node<'_, '_>) -> Error {
    unexpected_output(
        "a package in the zypper transaction summary",
        node.attribute("name").unwrap_or_default(),
    )
}

/// Returns the description of the problem that blocks a zypper transaction, without the proposed
/// solutions.
fn read_problem(out: &CommandOutput) -> Result<String> {
    let document = parse_xml(&out.stdout)?;
    let prompts = document.descendants().filter(|n| {
        n.has_tag_name("description") && n.parent().is_some_and(|p| p.has_tag_name("prompt"))
    });
    let mut all: Vec<String> = prompts
        .filter_map(|n| n.text())
        .map(problem_reasons)
        .collect();
    if all.is_empty() {
        // All other error messages concern repositories.
        let unknown = error_texts(&document).filter(|text| text.starts_with("No provider of "));
        all.extend(unknown.map(|text| text.trim().to_owned()));
    }
    // zypper uses the same exit code for other libzypp exceptions.
    if all.is_empty() {
        Err(zypper_error("resolve the package transaction", out))
    } else {
        Ok(all.join("; "))
    }
}

/// Extracts the reasons from a zypper problem description. The format is `Problem: REASON`. Since
/// libzypp 17.36, the format is `Problem: 1: Detailed information:` followed by one reason per
/// line.
fn problem_reasons(description: &str) -> String {
    let mut lines = description.lines().map(str::trim);
    let first = lines.next().unwrap_or_default();
    if !first.ends_with("Detailed information:") {
        return first.to_owned();
    }
    let reasons = lines.filter_map(|line| line.strip_prefix("- "));
    reasons.take(3).collect::<Vec<_>>().join("; ")
}

/// Builds an error from the error messages in the XML output of zypper. Falls back to the raw
/// output if there are no such messages.
fn zypper_error(action: &str, out: &CommandOutput) -> Error {
    let messages = parse_xml(&out.stdout).map(|document| {
        let lines = error_texts(&document).flat_map(str::lines);
        lines
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect::<Vec<_>>()
    });
    match messages {
        Ok(lines) if !lines.is_empty() => command_error(
            action,
            &CommandOutput {
                code: out.code,
                stdout: lines.join("\n"),
                stderr: String::new(),
            },
        ),
        _ => command_error(action, out),
    }
}

pub(crate) async fn download_packages(
    host: &HostAccess,
    requested: &BTreeSet<PackageName>,
) -> Result<()> {
    let argv = install_command_with(&["--download-only"], capability_arguments(requested));
    let out = host.run_command(&argv).await?;
    if is_success(&out) {
        Ok(())
    } else {
        Err(zypper_error("download packages", &out))
    }
}

pub(crate) async fn install_transaction(
    host: &HostAccess,
    transaction: &PackageTransaction,
) -> Result<()> {
    save_recovery_files(host, transaction).await?;
    let out = host
        .run_command(&install_command(&transaction.wanted))
        .await?;
    check_scriptlets(&out)?;
    if is_success(&out) {
        remove_recovery_files(host).await
    } else {
        Err(zypper_error("install packages", &out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::tests::{format_transaction, format_upgrades};

    #[test]
    fn parses_available_upgrades() {
        let mut all = parse_upgrades(include_str!("../fixtures/zypper-updates.xml")).unwrap();
        // The test runs the metadata script on `fixtures/zypper-primary.xml`.
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(
            directory.path().join("primary.xml"),
            include_str!("../fixtures/zypper-primary.xml"),
        )
        .unwrap();
        let script = METADATA_SCRIPT.replace(
            "/var/cache/zypp/raw/*/repodata",
            &directory.path().to_string_lossy(),
        );
        let out = std::process::Command::new("sh")
            .args(["-c", &script, "sh", "lab-base", "lab-good"])
            .output()
            .unwrap();
        add_descriptions(&mut all, &String::from_utf8(out.stdout).unwrap());
        insta::assert_snapshot!(format_upgrades(&all), @r"
        lab-base-1-1.noarch -> lab-base-2-1.noarch 2026-11-21T15:24:48Z 6333 None
        lab-broken-1-1.noarch -> lab-broken-2-1.noarch ? ? None
        lab-good-1-1.noarch -> lab-good-2-1.noarch 2026-11-21T15:24:48Z 6349 None
        lab-needy-1-1.noarch -> lab-needy-2-1.noarch ? ? None
        lab-stuck-1-1.noarch -> lab-stuck-2-1.noarch ? ? None
        ");
    }

    #[test]
    fn parses_the_transaction_summary() {
        let all = parse_summary(
            include_str!("../fixtures/zypper-install.xml"),
            &BTreeSet::new(),
        )
        .unwrap();
        insta::assert_snapshot!(format_transaction(&all), @r"
        + lab-extra-2-1.noarch
        lab-base-1-1.noarch -> lab-base-2-1.noarch
        lab-good-1-1.noarch -> lab-good-2-1.noarch
        lab-needy-1-1.noarch -> lab-needy-2-1.noarch
        ");
    }

    #[test]
    fn explains_why_a_transaction_is_rejected() {
        let problem = |stdout: &str| {
            read_problem(&CommandOutput {
                code: Some(4),
                stdout: stdout.into(),
                stderr: String::new(),
            })
        };
        let all = [
            include_str!("../fixtures/zypper-impossible.xml"),
            include_str!("../fixtures/zypper-unknown.xml"),
            include_str!("../fixtures/zypper-problems.xml"),
        ];
        insta::assert_snapshot!(all.map(|xml| problem(xml).unwrap()).join("\n"), @r"
        Problem: nothing provides lab-nowhere needed by lab-lost-2-1.noarch
        No provider of 'lab-good.noarch=3-1' found.
        nothing provides 'lab-nowhere' needed by the to be installed lab-lost-2-1.noarch; conflicting requests
        ");
        assert!(
            problem("<?xml version='1.0'?>\n<stream>\n</stream>").is_err(),
            "empty output is an error"
        );
    }

    #[test]
    fn lists_missing_security_fixes() {
        let patches =
            parse_security_patches(include_str!("../fixtures/zypper-patches.xml")).unwrap();
        let info = include_str!("../fixtures/zypper-patch-info.txt");
        assert_eq!(
            patched_packages(info, &patches).listed(),
            [
                "lab-good: CVE-2026-0001 CVE-2026-0002",
                "lab-plain: CVE-2026-0001 CVE-2026-0002"
            ]
        );
        assert_eq!(
            outdated_package("    python3.11.x86_64 < 3.11.9-1"),
            Some("python3.11")
        );
        assert_eq!(outdated_package("    srcpackage:bash < 5.2-1"), None);
    }

    #[test]
    fn parses_the_unreachable_repository() {
        let refresh = include_str!("../fixtures/zypper-refresh.xml");
        let found: Vec<_> = parse_unreachable(refresh)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            found,
            ["gone: Failed to connect to 127.0.0.1:9 after 0 ms: Could not connect to server"]
        );
        let out = CommandOutput {
            code: Some(4),
            stdout: refresh.into(),
            stderr: String::new(),
        };
        let message = zypper_error("ask", &out).message;
        assert!(
            !message.contains('<') && message.contains("have not been refreshed"),
            "{message}"
        );
    }

    #[test]
    fn a_capability_names_one_build() {
        let name = "vim-minimal-2:8.0.1763-19.el8_6.4.x86_64".parse().unwrap();
        assert_eq!(
            capability(&name),
            "vim-minimal.x86_64=2:8.0.1763-19.el8_6.4"
        );
    }
}
