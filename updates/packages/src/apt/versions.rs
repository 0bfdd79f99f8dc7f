//! Parses the repositories and the version tables that `apt-cache policy` prints.

use std::collections::BTreeMap;

use deb822_fast::borrowed::BorrowedParagraph;
use system::Result;

use super::deb822;
use crate::output::unexpected_output;

/// The priority of a repository without a pin (`apt_preferences(5)`).
pub(super) const DEFAULT_PRIORITY: i32 = 500;
/// The lowest priority of an installed version, and of a repository that can upgrade it.
pub(super) const INSTALLED_PRIORITY: i32 = 100;

#[derive(Debug, Clone, Default)]
pub(super) struct Source {
    pub priority: i32,
    pub site: String,
    /// The fields of the Release file, by their letters in `apt_preferences(5)`.
    release: BTreeMap<String, String>,
}

impl Source {
    pub(super) fn of_release_file(file: &BorrowedParagraph<'_>) -> Self {
        let mut source = Self::default();
        for (letter, name) in [
            ("o", "Origin"),
            ("l", "Label"),
            ("a", "Suite"),
            ("n", "Codename"),
        ] {
            if let Some(value) = deb822::field(file, name) {
                source.release.insert(letter.to_owned(), value);
            }
        }
        source
    }

    /// Returns a field of the Release file, such as `o` for the origin. A missing field is empty.
    pub(super) fn field(&self, letter: &str) -> &str {
        self.release.get(letter).map_or("", String::as_str)
    }

    /// Returns the origin, label, suite, codename and host name.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        ["o", "l", "a", "n"]
            .map(|letter| self.field(letter))
            .into_iter()
            .chain([self.site.as_str()])
    }

    /// Returns true for a security archive. Debian's archive has the label `Debian-Security`.
    /// Ubuntu uses suites such as `noble-security`.
    pub(super) fn is_security(&self) -> bool {
        ["l", "a", "n"]
            .map(|letter| self.field(letter).to_ascii_lowercase())
            .iter()
            .any(|field| field.contains("-security"))
    }
}

/// The package indexes by their descriptions, such as `URL trixie/main amd64 Packages`.
pub(super) type Sources = BTreeMap<String, Source>;

/// Parses the output of `apt-cache policy` without arguments. Omits the status file of dpkg.
pub(super) fn parse_sources(output: &str) -> Sources {
    let mut sources: Vec<(String, Source)> = Vec::new();
    let lines = output.lines().take_while(|l| *l != "Pinned packages:");
    for (word, rest) in lines.filter_map(|line| line.trim().split_once(' ')) {
        match (word.parse(), word, sources.last_mut()) {
            (Ok(priority), ..) => {
                let source = Source {
                    priority,
                    ..Source::default()
                };
                sources.push((rest.to_owned(), source));
            }
            (_, "release", Some((_, source))) => source.release = parse_release(rest),
            (_, "origin", Some((_, source))) => rest.clone_into(&mut source.site),
            _ => {}
        }
    }

    sources.retain(|(_, source)| source.field("a") != "now");
    sources.into_iter().collect()
}

/// Parses `o=Vendor, Inc.,a=stable`. apt does not escape the commas in a value.
fn parse_release(line: &str) -> BTreeMap<String, String> {
    let mut fields: Vec<(String, String)> = Vec::new();
    for part in line.split(',') {
        match (part.split_once('='), fields.last_mut()) {
            (Some((letter, value)), _) if letter.len() == 1 => {
                fields.push((letter.to_owned(), value.to_owned()));
            }
            (_, Some((_, value))) => value.extend([",", part]),
            (_, None) => {}
        }
    }
    fields.into_iter().collect()
}

#[derive(Debug)]
pub(super) struct Version<'a> {
    pub number: String,
    pub priority: i32,
    pub sources: Vec<&'a Source>,
}

#[derive(Debug, Default)]
pub(super) struct VersionTable<'a> {
    /// The name of the package, with the suffix `:ARCH` for a foreign architecture.
    pub id: String,
    pub installed: Option<String>,
    /// The version that apt prefers.
    pub candidate: Option<String>,
    /// The versions, from the newest to the oldest.
    pub versions: Vec<Version<'a>>,
}

impl<'a> VersionTable<'a> {
    /// Parses the output of `apt-cache policy PACKAGE...`.
    pub(super) fn parse_all(output: &str, sources: &'a Sources) -> Result<Vec<Self>> {
        let mut tables: Vec<Self> = Vec::new();
        for line in output.lines() {
            if let Some(id) = line.strip_suffix(':').filter(|id| !id.contains(' ')) {
                tables.push(Self {
                    id: id.to_owned(),
                    ..Self::default()
                });
            } else {
                let parsed = tables.last_mut().and_then(|t| t.parse_line(line, sources));
                parsed
                    .ok_or_else(|| unexpected_output("the output of `apt-cache policy`", line))?;
            }
        }
        Ok(tables)
    }

    fn parse_line(&mut self, line: &str, sources: &'a Sources) -> Option<()> {
        let (word, rest) = line.trim_start_matches([' ', '*']).split_once(' ')?;
        let value = || (rest != "(none)").then(|| rest.to_owned());
        match word {
            "Installed:" => self.installed = value(),
            "Candidate:" => self.candidate = value(),
            "Version" => {}
            _ if line.starts_with("      ") => {
                // Only a path, which is the status file of dpkg, has no repository.
                if !rest.starts_with('/') {
                    self.versions.last_mut()?.sources.push(sources.get(rest)?);
                }
            }
            _ => {
                let priority = rest.split(' ').next()?.parse().ok()?;
                // apt repeats a version if its records differ between the repositories.
                match self.versions.last_mut().filter(|last| last.number == word) {
                    Some(last) => last.priority = last.priority.max(priority),
                    None => self.versions.push(Version {
                        number: word.to_owned(),
                        priority,
                        sources: Vec::new(),
                    }),
                }
            }
        }
        Some(())
    }

    /// Returns the downloadable versions that are newer than the installed version, newest first.
    pub(super) fn newer(&self) -> impl Iterator<Item = &Version<'a>> {
        self.versions
            .iter()
            .take_while(|version| Some(&version.number) != self.installed.as_ref())
            .filter(|version| !version.sources.is_empty())
    }

    /// Returns true if a pin names this package, as opposed to a whole repository.
    pub(super) fn has_own_pin(&self) -> bool {
        self.versions.iter().any(|version| {
            let status =
                (Some(&version.number) == self.installed.as_ref()).then_some(INSTALLED_PRIORITY);
            let priorities = version.sources.iter().map(|source| source.priority);
            priorities.chain(status).max() != Some(version.priority)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_from_an_unknown_repository_is_an_error() {
        let sources = parse_sources(" 500 http://mirror trixie/main amd64 Packages\n");
        let parse = |index: &str| {
            let output = format!(
                "bash:\n  Installed: 1\n  Candidate: 2\n  Version table:\n     2 500\n        \
                 500 {index}\n *** 1 100\n        100 /var/lib/dpkg/status\n"
            );
            VersionTable::parse_all(&output, &sources).map(|tables| tables[0].newer().count())
        };

        assert_eq!(
            parse("http://mirror trixie/main amd64 Packages").unwrap(),
            1
        );
        assert!(parse("http://mirror trixie/main amd64v3 Packages").is_err());
    }
}
