//! Reads the changelogs inside Debian packages. `apt-get changelog` is no alternative, because it
//! requires a server that mirrors do not provide.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use system::{CommandOutput, Error, Machine, Result};
use tokio::time::Instant;
use updates_api::{FoundUpdate, PackageName};

use crate::download_space::check_cache_space;
use crate::output::command_error;

/// Downloads the builds after `$1` within `$1` seconds. For each complete download, prints
/// `@NAME=VERSION`, and then the headings, CVE IDs and trailers of the changelog on separate lines.
///
/// A native package has only `changelog.gz` (Debian Policy, section 12.7). The directory has a fixed
/// name, so that the next run removes the files of a killed run.
const READ_CHANGELOGS: &str = r#"
set -euo pipefail
seconds=$1
shift
exec 9< /var/cache
flock -w "$seconds" 9
directory=/var/cache/smartup-changelog
rm -rf $directory
trap 'rm -rf $directory' EXIT
install -d -o _apt $directory
cd $directory

status=0
timeout --foreground "$seconds" apt-get -qq download "$@" >&2 || status=$?
[ $status != 124 ] || echo 'E: the download timed out' >&2

digest() {
  LC_ALL=C grep -aoE '^[a-z0-9][^ ]* \([^ ]+\) [^;]*;|^ -- .*|CVE-[0-9]{4}-[0-9]{4,}' || [ $? = 1 ]
}
shopt -s nullglob
for package in ./*.deb; do
  files=$(dpkg-deb --fsys-tarfile "$package" | tar -t | sort) || continue
  text=
  if file=$(grep -m1 -E 'usr/share/doc/[^/]+/changelog(\.Debian)?\.gz$' <<< "$files"); then
    text=$(dpkg-deb --fsys-tarfile "$package" | tar -xO -- "$file" | gzip -dcf | digest) || continue
  fi
  dpkg-deb -W --showformat '@${Package}=${Version}\n' "$package"
  echo "$text"
done
exit $status
"#;

/// The size in bytes up to which one apt process downloads several packages. apt takes about a
/// second to start, and a large package must not use up the time of the small packages.
const BATCH_SIZE: u64 = 16 << 20;

/// The limits for the downloads of all changelogs together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    pub time: Duration,
    pub bytes: u64,
}

/// One entry of a changelog (deb-changelog(5)).
#[derive(Debug)]
pub(super) struct Entry {
    /// The name and the version of the source package.
    pub heading: PackageName,
    pub cves: BTreeSet<String>,
    pub date: Option<Timestamp>,
}

/// One version of a source package.
#[derive(Debug)]
pub(super) struct Source<'a> {
    /// The pending builds with their sizes in bytes, from small to large.
    builds: Vec<(u64, &'a FoundUpdate<PackageName>)>,
    /// The number of builds that were downloaded.
    tried: usize,
    /// The entries from the newest to the oldest. Empty if no build contains a changelog.
    pub changelog: Result<Vec<Entry>>,
}

impl<'a> Source<'a> {
    /// Returns a source package whose changelog is unread. Each build has its size in bytes.
    pub(super) fn new(mut builds: Vec<(u64, &'a FoundUpdate<PackageName>)>) -> Self {
        builds.sort_by_key(|(size, _)| *size);
        Self {
            builds,
            tried: 0,
            changelog: Ok(Vec::new()),
        }
    }

    pub(super) fn updates(&self) -> impl Iterator<Item = &'a FoundUpdate<PackageName>> {
        self.builds.iter().map(|(_, update)| *update)
    }

    /// Returns the build to download next. Many packages only link to the changelog of another
    /// package.
    fn next_build(&self) -> Option<(u64, &'a PackageName)> {
        let (size, update) = *self.builds.get(self.tried)?;
        let is_unread = self.changelog.as_ref().is_ok_and(Vec::is_empty);
        is_unread.then_some((size, &update.name))
    }
}

/// Reads the changelog of each source package, starting with the smallest downloads. A changelog
/// that is unreadable or exceeds the `budget` becomes an error.
pub(super) async fn read_changelogs(host: &Machine, sources: &mut [Source<'_>], budget: Budget) {
    let download = async |builds: Vec<String>, bytes: u64, time: Duration| {
        check_cache_space(host, bytes)?;

        let seconds = time.as_secs().to_string();
        let mut argv = vec!["bash", "-c", READ_CHANGELOGS, "bash", &seconds];
        argv.extend(builds.iter().map(String::as_str));
        host.run_monitored(&argv).await
    };
    read_in_batches(sources, budget, download).await;
}

async fn read_in_batches(
    sources: &mut [Source<'_>],
    mut budget: Budget,
    download: impl AsyncFn(Vec<String>, u64, Duration) -> Result<CommandOutput>,
) {
    let started = Instant::now();
    loop {
        let mut unread = Vec::new();
        for source in &mut *sources {
            if let Some((size, build)) = source.next_build() {
                unread.push((size, build, source));
            }
        }
        unread.sort_by_key(|(size, ..)| *size);

        let (mut count, mut bytes) = (0, 0_u64);
        for (size, ..) in &unread {
            let total = bytes.saturating_add(*size);
            if total > budget.bytes || (count > 0 && total > BATCH_SIZE) {
                break;
            }
            (count, bytes) = (count + 1, total);
        }

        let time = budget.time.saturating_sub(started.elapsed());
        if count == 0 || time.as_secs() == 0 {
            for (_, build, source) in unread {
                source.changelog = Err(Error::failed(format!(
                    "cannot read the changelog of {build} within the limits for time and size"
                )));
            }
            return;
        }

        unread.truncate(count);
        budget.bytes -= bytes;
        let builds = unread.iter().map(|(_, build, _)| build.to_string());
        let builds: Vec<_> = builds.collect();
        let output = download(builds, bytes, time).await;
        for (_, build, source) in unread {
            source.tried += 1;
            source.changelog = match &output {
                Ok(output) => changelog_of(build, output),
                Err(error) => Err(error.clone()),
            };
        }
    }
}

/// Returns the changelog of one build in the output of [`READ_CHANGELOGS`].
fn changelog_of(build: &PackageName, output: &CommandOutput) -> Result<Vec<Entry>> {
    let marker = format!("@{}={}", build.name(), build.version());
    let mut lines = output.stdout.lines();
    if !lines.any(|line| line == marker) {
        let action = format!("read the changelog of {build}");
        return Err(command_error(&action, output));
    }
    Ok(parse_entries(
        lines.take_while(|line| !line.starts_with('@')),
    ))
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
fn parse_heading(line: &str) -> Option<PackageName> {
    let (name, rest) = line.split_once(" (")?;
    let (version, _) = rest.split_once(") ")?;
    format!("{name}={version}").parse().ok()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn a_changelog_that_was_not_downloaded_is_an_error() {
        let [link, library, lost, large, huge] =
            ["link=2", "library=2", "lost=2", "large=2", "huge=2"]
                .map(|name| FoundUpdate::from(name.parse::<PackageName>().unwrap()));
        let mut sources = [
            vec![(2, &library), (1, &link)],
            vec![(3, &lost)],
            vec![(BATCH_SIZE, &large)],
            vec![(2 * BATCH_SIZE, &huge)],
        ]
        .map(Source::new);
        let budget = Budget {
            time: Duration::from_secs(600),
            bytes: 3 * BATCH_SIZE,
        };

        let batches = RefCell::new(Vec::new());
        let download = async |builds: Vec<String>, _: u64, _: Duration| {
            batches.borrow_mut().push(builds.join(" "));
            Ok(CommandOutput {
                code: Some(100),
                stdout: "@link=2\n\n@library=2\nssl (2) stable;\nCVE-2026-1000\n \
                         -- A (B) <a@b>  Fri, 03 Apr 2026 14:29:32 +0200\n@large=2\n\n"
                    .to_owned(),
                stderr: "E: Failed to fetch lost".to_owned(),
            })
        };
        read_in_batches(&mut sources, budget, download).await;

        assert_eq!(*batches.borrow(), ["link=2 lost=2", "library=2", "large=2"]);
        let [read, lost, empty, skipped] = sources.map(|source| source.changelog);
        assert!(lost.is_err() && skipped.is_err() && empty.unwrap().is_empty());

        let entries = read.unwrap();
        assert_eq!(entries.len(), 1);
        assert!(entries[0].cves.iter().eq(["CVE-2026-1000"]));
        assert_eq!(entries[0].date, "2026-04-03T12:29:32Z".parse().ok());
    }
}
