//! Package operations with zypper(8), based on the XML output of zypper.

mod listing;
mod manager;

use std::collections::{BTreeMap, BTreeSet};

use roxmltree::{Document, Node};
use system::{CommandOutput, Error, Machine, Result};
use updates_api::PackageId;
use updates_api::api::Severity;

use crate::output::{check_output, command_error, unexpected_output};
use crate::resolve::DryRun;
use crate::rpm::catalog::{Advisories, Fixes};
use crate::rpm::{package_name, remove_recovery_files, save_recovery_files, scripts};
use crate::{PackageChange, PackageTransaction, RebootStatus, UnreachableRepository};

pub(crate) struct Zypper;

/// The zypper exit codes for a solver failure (4) and an unknown package name (104). See zypper(8),
/// EXIT CODES.
const UNRESOLVABLE_EXIT_CODES: [i32; 2] = [4, 104];
/// The zypper exit codes that indicate success: 0, reboot needed (102), zypper restart needed
/// (103), and unreachable repositories skipped (106). See zypper(8), EXIT CODES.
const SUCCESS_EXIT_CODES: [i32; 4] = [0, 102, 103, REPOSITORIES_SKIPPED];
const REPOSITORIES_SKIPPED: i32 = 106;

/// A shell script that runs its arguments and keeps the list of automatically installed packages.
/// `zypper install` removes each named package from that list. After an interruption, the next run
/// restores the list from the saved copy.
const KEEP_MARKS: &str = r#"
list=/var/lib/zypp/AutoInstalled
[ ! -w $list ] || cat $list >> $list.smartup || exit
"$@"
code=$?
[ -e $list.smartup ] || exit $code
sed '/^#/d' $list $list.smartup | sort -u > $list.new && mv $list.new $list && rm $list.smartup
exit $code"#;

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
fn install_command(packages: &BTreeSet<PackageId>) -> Vec<String> {
    let mut argv = install_command_with(&["--download-in-advance"], capability_arguments(packages));
    argv.splice(..0, ["sh", "-c", KEEP_MARKS, "sh"].map(str::to_owned));
    argv
}

/// Restores the marks of automatically installed packages after an interrupted installation.
async fn restore_marks(host: &Machine) -> Result<()> {
    if !host.fs.exists("/var/lib/zypp/AutoInstalled.smartup")? {
        return Ok(());
    }
    let out = host
        .run_monitored(&["sh", "-c", KEEP_MARKS, "sh", "true"])
        .await?;
    check_output("restore the list of automatically installed packages", &out)
}

/// Formats builds as zypper capabilities, for example `bash.x86_64=5.2-1`.
fn capability_arguments(packages: &BTreeSet<PackageId>) -> Vec<String> {
    packages.iter().map(capability).collect()
}

fn capability(package: &PackageId) -> String {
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
async fn refresh_repositories(host: &Machine) -> Result<Vec<UnreachableRepository>> {
    let out = host.run_monitored(&zypper_command(&["refresh"])).await?;
    let mut unreachable = parse_unreachable(&out.stdout).unwrap_or_default();
    if unreachable.is_empty() && out.code == Some(REPOSITORIES_SKIPPED) {
        unreachable.push(UnreachableRepository {
            name: "zypper refresh".to_owned(),
            reason: "a repository was skipped; to investigate, run `zypper refresh`".to_owned(),
        });
    }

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

/// Parses the unreachable repositories from the XML output of `zypper refresh`. The error
/// `Skipping repository 'NAME' because…` follows the error with the cause.
fn parse_unreachable(xml: &str) -> Result<Vec<UnreachableRepository>> {
    let document = parse_xml(xml)?;
    let pairs = error_texts(&document).zip(error_texts(&document).skip(1));
    Ok(pairs
        .filter_map(|(cause, next)| parse_refresh_failure(cause, next))
        .collect())
}

/// Parses a skipped repository. Most causes have a line `[ID|URL] SUMMARY`, followed by details.
fn parse_refresh_failure(cause: &str, next: &str) -> Option<UnreachableRepository> {
    let (title, _) = next
        .strip_prefix("Skipping repository '")?
        .rsplit_once('\'')?;
    let line = |prefix| {
        cause
            .lines()
            .find_map(|line| line.trim().strip_prefix(prefix))
    };
    let (name, summary) = line("[")
        .and_then(|rest| rest.split_once('|'))
        .unwrap_or((title, cause));

    let summary = summary.split_once("] ").map_or(summary, |(_, text)| text);
    let reason = line("Error message: ")
        .or(line("- "))
        .or(summary.lines().next())?;
    Some(UnreachableRepository {
        name: name.to_owned(),
        reason: format!("{reason}; to investigate, run `zypper refresh`"),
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

async fn list_security_fixes(host: &Machine) -> Result<Fixes> {
    let out = host
        .run_monitored(&zypper_command(&["--no-refresh", "list-patches"]))
        .await?;
    if !is_success(&out) {
        return Err(zypper_error("list security patches", &out));
    }

    let patches = parse_security_patches(&out.stdout)?;
    if patches.is_empty() {
        return Ok(Fixes::new());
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
    let out = host.run_monitored(&argv).await?;

    if !is_success(&out) {
        return Err(command_error("read the details of security patches", &out));
    }

    // A patch is needed only because of an outdated package.
    let fixes = patched_packages(&out.stdout, &patches);
    if fixes.is_empty() {
        let subject = "the packages in the output of `zypper info -t patch`";
        return Err(unexpected_output(subject, &out.last_lines(3)));
    }
    Ok(fixes)
}

/// Returns the CVE IDs and the rating of each needed security patch, by name. A patch of another
/// category counts if it names a CVE.
fn parse_security_patches(xml: &str) -> Result<BTreeMap<String, Advisories>> {
    let document = parse_xml(xml)?;
    let patches = document
        .descendants()
        .filter(|node| node.has_tag_name("update") && node.attribute("status") == Some("needed"));
    let named = patches.filter_map(|patch| {
        let issues = patch
            .descendants()
            .filter(|n| n.has_tag_name("issue") && n.attribute("type") == Some("cve"))
            .filter_map(|n| n.attribute("id").map(str::to_owned));
        let advisories = Advisories {
            ids: issues.collect(),
            severity: patch.attribute("severity").and_then(Severity::of_advisory),
        };
        // The XML output ignores `--category`. See
        // integration/findings/zypper-xml-ignores-category.sh.
        if advisories.ids.is_empty() && patch.attribute("category") != Some("security") {
            return None;
        }
        Some((patch.attribute("name")?.to_owned(), advisories))
    });
    Ok(named.collect())
}

/// Parses the fixed version from a patch conflict such as `bash < 5.2-1` or `bash.x86_64 < 5.2-1`.
/// Returns `None` for a source package and for any other text.
fn fixed_version(conflict: &str) -> Option<PackageId> {
    const ARCHITECTURES: [&str; 8] = [
        ".noarch", ".x86_64", ".aarch64", ".i586", ".i686", ".armv7hl", ".ppc64le", ".s390x",
    ];
    let (package, version) = conflict.trim().split_once(" < ")?;
    let without_arch = ARCHITECTURES
        .iter()
        .find_map(|arch| package.strip_suffix(arch));
    package_name(without_arch.unwrap_or(package), version, "noarch")
}

/// Parses the output of `zypper info -t patch` into the security fixes of each package. A patch
/// starts with `Name : PATCH`. The outdated packages follow as `Conflicts : bash < 5.2-1`, or as
/// `Conflicts : [2]` with one line per package.
fn patched_packages(info: &str, patches: &BTreeMap<String, Advisories>) -> Fixes {
    let mut fixes = Fixes::new();
    let mut current = None;
    for line in info.lines() {
        let (field, value) = line.split_once(" : ").unwrap_or(("", line));
        if field.trim() == "Name" {
            current = patches.get_key_value(value.trim());
        }

        let Some((patch, Advisories { ids, severity })) = current else {
            continue;
        };
        let Some(package) = fixed_version(value) else {
            continue;
        };
        let ids = ids.iter().chain(ids.is_empty().then_some(patch)).cloned();
        fixes.entry(package).or_default().add(ids, *severity);
    }
    fixes
}

/// Returns a map from each obsoleting package to the replaced installed package, which has a
/// different name. Finds the packages that a full update would remove, and then searches for the
/// obsoleting packages.
async fn list_successors(host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
    find_successors(host, &full_upgrade(host).await?.unwrap_or_default()).await
}

/// Simulates an update of all packages. Returns `None` if zypper refuses the update.
async fn full_upgrade(host: &Machine) -> Result<Option<PackageTransaction>> {
    let everything = zypper_command(&[
        "--no-refresh",
        "update",
        "--no-recommends",
        "--auto-agree-with-licenses",
        "--dry-run",
    ]);
    let out = host.run_monitored(&everything).await?;
    if !is_success(&out) {
        // The blocking package is identified later, when the packages are resolved individually.
        tracing::warn!("{}", zypper_error("simulate a full update", &out).chain());
        return Ok(None);
    }
    parse_summary(&out.stdout, &BTreeSet::new()).map(Some)
}

/// Returns a map from each obsoleting package in a transaction to the package that is removed.
async fn find_successors(
    host: &Machine,
    all: &PackageTransaction,
) -> Result<BTreeMap<PackageId, PackageId>> {
    let mut successors = BTreeMap::new();
    for old in &all.removed {
        let search = zypper_command(&[
            "--no-refresh",
            "search",
            "--match-exact",
            "--obsoletes",
            old.name(),
        ]);
        let found = host.run_monitored(&search).await?;
        let names = solvable_names(&found.stdout)?;
        let new = all
            .changes
            .iter()
            .find(|c| c.from.is_none() && names.contains(c.to.name()));
        if let Some(new) = new {
            successors.insert(new.to.clone(), old.clone());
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

async fn dry_run(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
    let out = host
        .run_monitored(&install_command_with(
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

fn parse_summary(xml: &str, requested: &BTreeSet<PackageId>) -> Result<PackageTransaction> {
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
fn solvable_build(node: Node<'_, '_>, edition: &str, arch: &str) -> Option<PackageId> {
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
    lines
        .filter_map(|line| line.strip_prefix("- "))
        .take(3)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Builds an error from the error messages in the XML output of zypper. Falls back to the raw
/// output if there are no such messages.
fn zypper_error(action: &str, out: &CommandOutput) -> Error {
    let messages = parse_xml(&out.stdout).map(|document| {
        // A message ends with its cause, so each message is kept together as one line.
        error_texts(&document)
            .map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "))
            .filter(|line| !line.is_empty())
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

async fn download_packages(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<()> {
    let argv = install_command_with(&["--download-only"], capability_arguments(requested));
    let out = host.run_monitored(&argv).await?;
    if !is_success(&out) {
        return Err(zypper_error("download packages", &out));
    }
    if !out.stdout.contains("[files missing") {
        return Ok(());
    }

    // If the parallel download fails, zypper prints no error and exits with 0.
    let document = parse_xml(&out.stdout)?;
    let texts = document.descendants().filter(Node::is_text);
    let failures: Vec<_> = texts
        .filter_map(|node| node.text()?.strip_prefix("Preloading: "))
        .filter(|file| !file.ends_with("[done]") && !file.ends_with("in cache]"))
        .collect();
    Err(Error::failed(format!(
        "cannot download packages: {}",
        failures.join("; ")
    )))
}

async fn install_transaction(host: &Machine, transaction: &PackageTransaction) -> Result<()> {
    save_recovery_files(host, transaction).await?;
    let out = host
        .run_recorded(&install_command(&transaction.wanted))
        .await?;
    scripts::check(host, &out, transaction).await?;
    if is_success(&out) {
        remove_recovery_files(host).await
    } else {
        Err(zypper_error("install packages", &out))
    }
}

async fn reboot_status(host: &Machine) -> Result<RebootStatus> {
    let out = host
        .run_monitored(&["zypper", "--non-interactive", "needs-rebooting"])
        .await?;
    Ok(match out.code {
        Some(0) => RebootStatus::No,
        // Exit code 102 is `ZYPPER_EXIT_INF_REBOOT_NEEDED`.
        Some(102) => {
            RebootStatus::Yes("`zypper needs-rebooting` reports that a reboot is required".into())
        }
        _ => RebootStatus::Unknown(format!(
            "`zypper needs-rebooting` failed: {}",
            out.last_lines(2)
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::tests::format_transaction;

    #[test]
    fn parses_the_transaction_summary() {
        let all = parse_summary(
            include_str!("../../fixtures/zypper-install.xml"),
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
            include_str!("../../fixtures/zypper-impossible.xml"),
            include_str!("../../fixtures/zypper-unknown.xml"),
            include_str!("../../fixtures/zypper-problems.xml"),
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
            parse_security_patches(include_str!("../../fixtures/zypper-patches.xml")).unwrap();
        let info = include_str!("../../fixtures/zypper-patch-info.txt");
        let advisories = || Advisories {
            ids: BTreeSet::from(["CVE-2026-0001", "CVE-2026-0002"].map(str::to_owned)),
            severity: Some(Severity::Important),
        };
        let fixed = ["lab-good-2-1.noarch", "lab-plain-2-1.noarch"];
        let expected = fixed.map(|name| (name.parse().unwrap(), advisories()));
        assert_eq!(patched_packages(info, &patches), expected.into());
        assert_eq!(
            fixed_version("    python3.11.x86_64 < 3.11.9-1"),
            "python3.11-3.11.9-1.noarch".parse().ok()
        );
        assert_eq!(fixed_version("    srcpackage:bash < 5.2-1"), None);
    }

    #[test]
    fn parses_the_unreachable_repository() {
        let refresh = include_str!("../../fixtures/zypper-refresh.xml");
        let found: Vec<_> = parse_unreachable(refresh)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            found,
            [
                "gone: Failed to connect to 127.0.0.1:9 after 0 ms: Could not connect to server; to investigate, run `zypper refresh`"
            ]
        );
        let without_id = parse_refresh_failure(
            "Problem retrieving files from 'The X'.",
            "Skipping repository 'The X' because of the above error.",
        );
        assert_eq!(without_id.unwrap().name, "The X");
        let out = CommandOutput {
            code: Some(4),
            stdout: refresh.into(),
            stderr: String::new(),
        };
        let message = zypper_error("ask", &out).message;
        assert!(message.contains("Could not connect"), "{message}");
        assert!(
            !message.contains('<') && message.contains("Repository 'gone' is invalid"),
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

    #[tokio::test]
    async fn unrecognized_output_hides_neither_a_fix_nor_a_skipped_repository() {
        let root = tempfile::tempdir().unwrap();
        let script = r#"case $* in
            *refresh) echo '<stream/>'; exit 106 ;;
            *list-patches) echo '<update name="p" status="needed" category="security"/>' ;;
            *) printf 'Name : p\nFixes : bash before 5.2-1\n' ;;
        esac"#;
        let host = crate::scripted::scripted(root.path(), &[("zypper", script)]);

        assert_eq!(refresh_repositories(&host).await.unwrap().len(), 1);
        let error = list_security_fixes(&host).await.unwrap_err();
        assert!(error.message.contains("bash before 5.2-1"), "{error}");
    }
}
