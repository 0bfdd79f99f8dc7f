//! Reads the changelogs inside Debian packages. `apt-get changelog` is no alternative, because it
//! requires a server that mirrors do not provide.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use system::{CommandOutput, Context as _, Error, Machine, Result};
use tokio::time::Instant;
use updates_api::{FoundUpdate, PackageId};

use super::WITH_CACHE;
use super::control::Build;

use crate::download_space::check_cache_space;
use crate::output::command_error;
use crate::reboot::kernel::changed_at;

/// The source package of each installed build, as `name=version`.
pub(super) type SourcePackages = BTreeMap<PackageId, PackageId>;

/// Runs `apt-get download` with the arguments after `$1`, for at most `$1` seconds. For each file, prints
/// `@NAME=VERSION`, and then the headings, CVE IDs and trailers of the changelog on separate lines, or
/// [`UNREADABLE`].
///
/// A native package has only `changelog.gz` (Debian Policy, section 12.7). The directory has a fixed
/// name, so that the next run finds and deletes the files of a run that has timed out.
const READ_CHANGELOGS: &str = r#"
set -euo pipefail
seconds=$1
shift
exec 9< /var/cache
flock -w "$seconds" 9
directory=/var/cache/smartup-changelog
install -d -o _apt $directory
cd $directory

status=0
timeout --foreground "$seconds" apt-get -qq download "$@" >&2 || status=$?
[ $status != 124 ] || { echo 'E: the download timed out' >&2; exit $status; }
trap 'rm -rf $directory' EXIT

digest() {
  LC_ALL=C grep -aoE '^[a-z0-9][^ ]* \([^ ]+\) [^;]*;|^ -- .*|CVE-[0-9]{4}-[0-9]{4,}' || [ $? = 1 ]
}

# tar fails if a name is absent. This archive adds both names as directories, which tar skips.
mkdir -p usr/share/doc/none/changelog{.Debian,}.gz
tar -cf names.tar usr
unpack() {
  { dpkg-deb --fsys-tarfile "$1" && cat names.tar; } |
    tar -x --ignore-zeros --wildcards --no-anchored --no-wildcards-match-slash \
      --to-command 'cat > "${TAR_FILENAME##*/}"' 'usr/share/doc/*/changelog'{.Debian,}.gz
}

shopt -s nullglob
for package in ./*.deb; do
  rm -f ./*.gz
  text=
  if unpack "$package"; then
    for file in changelog{.Debian,}.gz; do
      [ -e "$file" ] || continue
      text=$(gzip -dcf "$file" | digest) || text=unreadable
      break
    done
  elif [ $status = 0 ]; then
    text=unreadable
  else
    # The download may be incomplete.
    continue
  fi
  dpkg-deb -W --showformat '@${Package}=${Version}\n' "$package"
  echo "$text"
done
exit $status
"#;

/// The digest of a completely downloaded package whose changelog cannot be unpacked.
const UNREADABLE: &str = "unreadable";
/// The time after which such a package is downloaded again, because the host may have been at fault.
const UNREADABLE_TTL: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The size in bytes up to which one apt process downloads several packages. apt takes about a
/// second to start, and a large package must not use up the time of the small packages.
const BATCH_SIZE: u64 = 32 << 20;

/// The timeout for all downloads together. A check for updates has 15 minutes, and can read twice.
const READ_TIMEOUT: Duration = Duration::from_mins(5);

/// The number of versions of a source package that one run downloads, starting with the newest.
/// Debian has three suites for a release, but a vendor can keep hundreds of versions.
const MAX_VERSIONS: usize = 3;

/// The directory with the output of [`READ_CHANGELOGS`] for each build that was downloaded.
const CACHE: &str = "/var/cache/smartup/changelogs";
/// The age after which the file of a build that is neither pending nor installed is deleted.
const CACHE_TTL: SignedDuration = SignedDuration::from_hours(30 * 24);

/// One entry of a changelog (deb-changelog(5)).
#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// The name and the version of the source package.
    pub heading: PackageId,
    pub cves: BTreeSet<String>,
    pub date: Option<Timestamp>,
}

#[derive(Debug)]
pub(super) struct Source<'a> {
    pub name: PackageId,
    /// The pending builds with their sizes in bytes, from small to large.
    builds: Vec<(u64, &'a FoundUpdate<PackageId>)>,
    /// The number of builds that were downloaded or found in the cache.
    tried: usize,
    /// True if this run has attempted a download.
    is_requested: bool,
    /// The entries from the newest to the oldest. Empty if no build contains a changelog.
    pub changelog: Result<Vec<Entry>>,
}

impl<'a> Source<'a> {
    /// Returns a source package whose changelog is unread. Each build has its size in bytes.
    pub(super) fn new(name: PackageId, mut builds: Vec<(u64, &'a FoundUpdate<PackageId>)>) -> Self {
        builds.sort_by_key(|(size, _)| *size);
        Self {
            name,
            builds,
            tried: 0,
            is_requested: false,
            changelog: Ok(Vec::new()),
        }
    }

    /// Groups updates by the source package in their records.
    pub(super) fn group<'b>(
        updates: impl IntoIterator<Item = (&'a FoundUpdate<PackageId>, &'b Build)>,
    ) -> Vec<Self> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (update, build) in updates {
            let source = build.source().unwrap_or_else(|| update.name.clone());
            groups
                .entry(source)
                .or_default()
                .push((build.size.unwrap_or(0), update));
        }
        groups
            .into_iter()
            .map(|(name, builds)| Self::new(name, builds))
            .collect()
    }

    /// Returns the part of the changelog that starts with the version `older`. The changelog often
    /// omits an earlier backport such as `1-1~deb12u1`. The entry `1-1` suffices if it shows a fix.
    fn changelog_from(&self, older: &PackageId) -> Option<Vec<Entry>> {
        let entries = self.changelog.as_ref().ok()?;
        let is_origin = |entry: &Entry| {
            !entry.cves.is_empty()
                && older
                    .to_string()
                    .starts_with(&format!("{}~deb", entry.heading))
        };
        let start = entries
            .iter()
            .position(|entry| entry.heading == *older || is_origin(entry))?;
        entries.get(start..).map(<[_]>::to_vec)
    }

    pub(super) fn updates(&self) -> impl Iterator<Item = &'a FoundUpdate<PackageId>> {
        self.builds.iter().map(|(_, update)| *update)
    }

    /// Returns the build to download next. Many packages only link to the changelog of another
    /// package.
    fn next_build(&self) -> Option<(u64, &'a PackageId)> {
        let (size, update) = *self.builds.get(self.tried)?;
        let is_unread = self.changelog.as_ref().is_ok_and(Vec::is_empty);
        is_unread.then_some((size, &update.name))
    }
}

/// Reads the changelog of each source package, starting with the smallest downloads. The results are
/// cached. A changelog that is damaged, or exceeds [`READ_TIMEOUT`] or [`MAX_VERSIONS`], becomes an error.
pub(super) async fn read_changelogs(
    host: &Machine,
    sources: &mut [Source<'_>],
    installed: &SourcePackages,
) {
    let download = async |builds: Vec<String>, bytes: u64, time: Duration| {
        check_cache_space(host, bytes)?;

        let seconds = time.as_secs().to_string();
        let mut argv = vec!["bash", "-c", READ_CHANGELOGS, "bash", &seconds, WITH_CACHE];
        argv.extend(builds.iter().map(String::as_str));
        host.run_monitored(&argv).await
    };
    read_in_batches(host, sources, download).await;

    if let Err(error) = prune_cache(host, sources, installed) {
        tracing::warn!("{}", error.chain());
    }
}

async fn read_in_batches(
    host: &Machine,
    sources: &mut [Source<'_>],
    download: impl AsyncFn(Vec<String>, u64, Duration) -> Result<CommandOutput>,
) {
    sources.sort_by(|a, b| b.name.cmp_build(&a.name));
    let started = Instant::now();
    loop {
        let mut unread: Vec<_> = sources
            .chunk_by_mut(|a, b| a.name.is_same_package(&b.name))
            .filter_map(|versions| next_unread(host, versions))
            .filter_map(|source| Some((source.next_build()?, source)))
            .collect();
        if unread.is_empty() {
            return;
        }
        unread.sort_by_key(|((size, _), _)| *size);

        let mut builds = Vec::new();
        let mut bytes = 0_u64;
        for ((size, build), _) in &unread {
            if !builds.is_empty() && bytes.saturating_add(*size) > BATCH_SIZE {
                break;
            }
            builds.push(build.to_string());
            bytes += size;
        }
        unread.truncate(builds.len());

        let time = READ_TIMEOUT.saturating_sub(started.elapsed());
        let output = if time.as_secs() == 0 {
            Err(Error::failed("the download of the changelogs timed out"))
        } else {
            download(builds, bytes, time).await
        };

        for ((_, build), source) in unread {
            let digest = output
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|output| digest_of(build, output));
            if let Ok(digest) = &digest
                && let Err(error) = store(host, build, digest)
            {
                tracing::warn!("{}", error.chain());
            }
            source.tried += 1;
            source.is_requested = true;
            source.changelog = digest.and_then(|digest| parse_digest(build, &digest));
        }
    }
}

/// Returns the newest version of a source package that needs a download. `versions` starts with the
/// newest version, whose changelog usually contains the changelogs of the others.
fn next_unread<'s, 'a>(
    host: &Machine,
    versions: &'s mut [Source<'a>],
) -> Option<&'s mut Source<'a>> {
    let mut newer: Vec<&Source<'_>> = Vec::new();
    for source in versions {
        while let Some((_, build)) = source.next_build() {
            if let Some(entries) = newer
                .iter()
                .find_map(|newer| newer.changelog_from(&source.name))
            {
                source.changelog = Ok(entries);
            } else if let Some(digest) = cached_digest(host, build) {
                source.tried += 1;
                source.changelog = parse_digest(build, &digest);
            } else if newer.len() >= MAX_VERSIONS && is_redundant(&source.name, &newer) {
                break;
            } else if newer.iter().filter(|newer| newer.is_requested).count() < MAX_VERSIONS {
                return Some(source);
            } else {
                source.changelog = Err(Error::failed(format!(
                    "each check reads only {MAX_VERSIONS} more versions of {}",
                    source.name.name()
                )));
            }
        }
        newer.push(source);
    }
    None
}

/// Returns true if a `newer` changelog reaches back to before `version`, or if the `newer` versions
/// show that the package ships no changelog.
fn is_redundant(version: &PackageId, newer: &[&Source<'_>]) -> bool {
    let is_covered = newer
        .iter()
        .filter_map(|source| source.changelog.as_ref().ok())
        .flatten()
        .any(|entry| entry.heading.cmp_version(version).is_le());
    let has_no_changelog = newer
        .iter()
        .all(|source| source.changelog.as_ref().is_ok_and(Vec::is_empty));
    is_covered || has_no_changelog
}

/// Returns `None` if the build needs a download.
fn cached_digest(host: &Machine, build: &PackageId) -> Option<String> {
    let path = cache_path(build);
    let digest = host.fs.read_to_string(&path).ok()?;
    if digest.trim() == UNREADABLE && is_older_than(host, &path, UNREADABLE_TTL) {
        return None;
    }
    Some(digest)
}

fn is_older_than(host: &Machine, path: &Path, age: SignedDuration) -> bool {
    changed_at(host, path).is_some_and(|at| host.now().duration_since(at) > age)
}

/// Returns the installed builds whose changelog named `cve` when a check downloaded it. A host that
/// excludes `/usr/share/doc` has no other copy. An unreadable file is no evidence of a fix.
pub(super) fn cached_fixes(
    host: &Machine,
    cve: &str,
    installed: &SourcePackages,
) -> Vec<PackageId> {
    let mut fixed_sources = BTreeSet::new();
    for (build, source) in installed {
        if let Ok(digest) = host.fs.read_to_string(cache_path(build))
            && digest.lines().any(|line| line == cve)
        {
            fixed_sources.insert(source);
        }
    }

    installed
        .iter()
        .filter(|(_, source)| fixed_sources.contains(source))
        .map(|(build, _)| build.clone())
        .collect()
}

fn cache_path(build: &PackageId) -> PathBuf {
    Path::new(CACHE).join(build.to_string())
}

fn store(host: &Machine, build: &PackageId, digest: &str) -> Result<()> {
    host.fs
        .create_dir_all(CACHE)
        .context(format!("cannot create {CACHE}"))?;
    host.fs
        .write_atomically(cache_path(build), digest.as_bytes(), 0o644)
}

fn prune_cache(host: &Machine, sources: &[Source<'_>], installed: &SourcePackages) -> Result<()> {
    let needed: BTreeSet<_> = sources
        .iter()
        .flat_map(Source::updates)
        .map(|update| cache_path(&update.name))
        .chain(installed.keys().map(cache_path))
        .collect();

    for path in host.fs.entries(CACHE)? {
        if is_older_than(host, &path, CACHE_TTL) && !needed.contains(&path) {
            host.fs.remove_file(path)?;
        }
    }
    Ok(())
}

/// Returns the lines for one build in the output of [`READ_CHANGELOGS`].
fn digest_of(build: &PackageId, output: &CommandOutput) -> Result<String> {
    let marker = format!("@{}={}\n", build.name(), build.version());
    let Some((_, rest)) = output.stdout.split_once(&marker) else {
        let action = format!("read the changelog of {build}");
        return Err(command_error(&action, output));
    };
    Ok(rest
        .split_once("\n@")
        .map_or(rest, |(own, _)| own)
        .to_owned())
}

fn parse_digest(build: &PackageId, digest: &str) -> Result<Vec<Entry>> {
    if digest.trim() == UNREADABLE {
        return Err(Error::failed(format!(
            "cannot unpack the changelog of {build}; install the update, or delete {} to retry",
            cache_path(build).display()
        )));
    }
    Ok(parse_entries(digest.lines()))
}

/// Parses the lines that [`READ_CHANGELOGS`] prints for one changelog.
pub(super) fn parse_entries<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<Entry> {
    let dates = DateTimeParser::new().relaxed_weekday(true);
    let mut entries = Vec::new();
    for line in lines {
        if let Some(heading) = parse_heading(line) {
            entries.push(Entry {
                heading,
                cves: BTreeSet::new(),
                date: None,
            });
        } else if let Some(entry) = entries.last_mut() {
            if line.starts_with("CVE-") {
                entry.cves.insert(line.to_owned());
            } else if let Some((_author, date)) = line.rsplit_once('>') {
                entry.date = dates.parse_timestamp(date.trim()).ok();
            }
        }
    }
    entries
}

/// Parses a heading such as `bash (5.2-1) unstable;`.
fn parse_heading(line: &str) -> Option<PackageId> {
    let (name, rest) = line.split_once(" (")?;
    let (version, _) = rest.split_once(") ")?;
    format!("{name}={version}").parse().ok()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn each_source_package_is_downloaded_once_and_a_failed_download_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let [link, library, older, lost, large] =
            ["link=2", "library=2", "library=1", "lost=2", "large=2"]
                .map(|name| FoundUpdate::from(name.parse::<PackageId>().unwrap()));
        let unread = || {
            [
                ("ssl=2", vec![(2, &library), (1, &link)]),
                ("ssl=1", vec![(1, &older)]),
                ("lost=2", vec![(3, &lost)]),
                ("large=2", vec![(BATCH_SIZE, &large)]),
            ]
            .map(|(name, builds)| Source::new(name.parse().unwrap(), builds))
        };

        let batches = RefCell::new(Vec::new());
        let download = async |builds: Vec<String>, _: u64, _: Duration| {
            batches.borrow_mut().push(builds.join(" "));
            Ok(CommandOutput {
                code: Some(100),
                stdout: "@link=2\n\n@library=2\nssl (2) stable;\nCVE-2026-1000\n \
                         -- A (B) <a@b>  Fri, 03 Apr 2026 14:29:32 +0200\nssl (1) stable;\n@large=2\n\n"
                    .to_owned(),
                stderr: "E: Failed to fetch lost".to_owned(),
            })
        };
        read_in_batches(&host, &mut unread(), &download).await;
        assert_eq!(batches.take(), ["link=2 lost=2", "library=2", "large=2"]);

        let mut sources = unread();
        read_in_batches(&host, &mut sources, &download).await;
        assert_eq!(batches.take(), ["lost=2"]);

        let [read, older, lost, empty] = sources.map(|source| source.changelog);
        assert!(lost.is_err() && empty.unwrap().is_empty());
        assert_eq!(older.unwrap().len(), 1);

        let entries = read.unwrap();
        assert_eq!(entries.len(), 2);
        assert!(entries[0].cves.iter().eq(["CVE-2026-1000"]));
        assert_eq!(entries[0].date, "2026-04-03T12:29:32Z".parse().ok());
    }

    #[test]
    fn a_cached_changelog_proves_the_fix_only_for_its_installed_version() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let build = |text: &str| text.parse::<PackageId>().unwrap();
        store(&host, &build("libssl=2"), "ssl (2) stable;\nCVE-2026-10001").unwrap();
        store(&host, &build("libssl=3"), "ssl (3) stable;\nCVE-2026-1000").unwrap();

        let installed = [
            ("libssl=2", "ssl=2"),
            ("old=1", "ssl=1"),
            ("tool=2", "ssl=2"),
        ];
        let installed = SourcePackages::from(installed.map(|(b, s)| (build(b), build(s))));
        assert_eq!(
            cached_fixes(&host, "CVE-2026-10001", &installed),
            ["libssl=2", "tool=2"].map(build)
        );
        assert!(cached_fixes(&host, "CVE-2026-1000", &installed).is_empty());
    }

    /// The changelog of openjdk-17 17.0.21.1+2-1~deb12u1 in Debian 12 omits 17.0.19+10-1~deb12u2.
    #[test]
    fn an_older_backport_has_the_fixes_of_its_origin() {
        let mut source = Source::new("jdk=3-1~deb12u1".parse().unwrap(), Vec::new());
        let changelog =
            "jdk (3-1~deb12u1) stable;\njdk (2-1) unstable;\nCVE-2026-1000\njdk (1-1) unstable;";
        source.changelog = Ok(parse_entries(changelog.lines()));

        let entries = |older: &str| source.changelog_from(&older.parse().unwrap());
        assert_eq!(entries("jdk=2-1~deb12u2").unwrap().len(), 2);
        assert!(entries("jdk=1-1~deb12u2").is_none());
    }

    /// Checks three times for five versions with the given digest, in which `#` is the version.
    /// Returns the number of downloads and of unknown changelogs in each check.
    async fn three_checks(digest: &str) -> Vec<(usize, usize)> {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let updates = [1, 2, 3, 4, 5]
            .map(|n| FoundUpdate::from(format!("tool={n}").parse::<PackageId>().unwrap()));

        let downloads = RefCell::new(0_usize);
        let download = async |builds: Vec<String>, _: u64, _: Duration| {
            *downloads.borrow_mut() += builds.len();
            let version = builds[0].trim_start_matches("tool=");
            Ok(CommandOutput {
                code: Some(0),
                stdout: format!("@tool={version}\n{}\n", digest.replace('#', version)),
                stderr: String::new(),
            })
        };

        let mut checks = Vec::new();
        for _ in 0..3 {
            let mut sources = updates
                .each_ref()
                .map(|update| Source::new(update.name.clone(), vec![(1, update)]));
            read_in_batches(&host, &mut sources, &download).await;
            let unknown = sources.iter().filter(|s| s.changelog.is_err()).count();
            checks.push((downloads.take(), unknown));
        }
        checks
    }

    #[tokio::test]
    async fn a_damaged_changelog_stays_unknown_without_another_download() {
        assert_eq!(three_checks(UNREADABLE).await, [(3, 5), (2, 5), (0, 5)]);
    }

    #[tokio::test]
    async fn older_versions_are_unknown_until_a_later_check_reads_them() {
        assert_eq!(
            three_checks("tool (#) stable;").await,
            [(3, 2), (2, 0), (0, 0)]
        );
    }

    #[tokio::test]
    async fn older_versions_need_no_download_if_the_changelog_is_absent_or_cumulative() {
        for digest in ["", "tool (#) stable;\ntool (0.9) stable;"] {
            assert_eq!(three_checks(digest).await, [(3, 0), (0, 0), (0, 0)]);
        }
    }
}
