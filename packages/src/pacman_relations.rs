//! Conflicts between packages of pacman(8), which tells them only when it installs, and then gives
//! up. Whether one package replaces another stands in its description as well.

use std::cmp::Ordering;

use engine::Result;

use crate::HostAccess;
use crate::output::check_output;

/// Description of a package, as far as relations go: fields of `pacman -Si` or `-Qi`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PackageRelations<'a> {
    pub name: &'a str,
    pub version: &'a str,
    /// Names that it answers to as well, `name` or `name=version`, with spaces between them.
    pub provides: &'a str,
    pub conflicts: &'a str,
    pub replaces: &'a str,
}

/// `lab-old`, or `lab-old<2`: a name, and a bound on the version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Relation<'a> {
    name: &'a str,
    bound: Option<(&'a str, &'a str)>,
}

impl<'a> Relation<'a> {
    fn parse(text: &'a str) -> Self {
        let Some((name, _)) = text.split_once(is_operator_char) else {
            return Self {
                name: text,
                bound: None,
            };
        };
        let rest = text.get(name.len()..).unwrap_or_default();
        let version = rest.trim_start_matches(is_operator_char);
        let bound = rest.strip_suffix(version).map(|sign| (sign, version));
        Self { name, bound }
    }

    /// `None`, which pacman prints for an empty list, is no package's name: they are in lower case.
    fn parse_list(list: &'a str) -> impl Iterator<Item = Self> {
        let names = list.split_whitespace().filter(|name| *name != "None");
        names.map(Self::parse)
    }

    async fn includes(&self, host: &HostAccess, name: &str, version: Option<&str>) -> Result<bool> {
        if self.name != name {
            return Ok(false);
        }
        let Some((sign, bound)) = self.bound else {
            return Ok(true);
        };
        match version {
            Some(version) => Ok(satisfies(
                compare_versions(host, version, bound).await?,
                sign,
            )),
            None => Ok(false),
        }
    }
}

/// True if the character is part of a comparison, as in `>=`.
fn is_operator_char(c: char) -> bool {
    "<>=".contains(c)
}

fn satisfies(order: Ordering, sign: &str) -> bool {
    match order {
        Ordering::Less => sign.contains('<'),
        Ordering::Equal => sign.contains('='),
        Ordering::Greater => sign.contains('>'),
    }
}

/// Asks vercmp(8), which comes with pacman.
async fn compare_versions(host: &HostAccess, a: &str, b: &str) -> Result<Ordering> {
    let out = host.run_command(&["vercmp", a, b]).await?;
    check_output("compare versions", &out)?;
    Ok(out.stdout.trim().parse::<i32>().unwrap_or_default().cmp(&0))
}

impl PackageRelations<'_> {
    /// True if either package is in conflict with the other.
    pub(crate) async fn conflicts_with(
        &self,
        host: &HostAccess,
        other: &PackageRelations<'_>,
    ) -> Result<bool> {
        Ok(self.is_among(host, other.conflicts).await?
            || other.is_among(host, self.conflicts).await?)
    }

    /// True if this package takes the place of `older`. What that provides does not count.
    pub(crate) async fn takes_place_of(
        &self,
        host: &HostAccess,
        older: &PackageRelations<'_>,
    ) -> Result<bool> {
        for relation in Relation::parse_list(self.replaces) {
            if relation
                .includes(host, older.name, Some(older.version))
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// True if one of these relations means this package, or something that it provides.
    async fn is_among(&self, host: &HostAccess, relations: &str) -> Result<bool> {
        for relation in Relation::parse_list(relations) {
            if relation
                .includes(host, self.name, Some(self.version))
                .await?
            {
                return Ok(true);
            }
            for provided in Relation::parse_list(self.provides) {
                let version = provided.bound.map(|(_, version)| version);
                if relation.includes(host, provided.name, version).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_access::tests::scripted;

    const PLAIN: PackageRelations<'_> = PackageRelations {
        name: "lab-new",
        version: "2-1",
        provides: "None",
        conflicts: "None",
        replaces: "None",
    };

    #[test]
    fn relations_with_and_without_a_version() {
        for (text, name, bound) in [
            ("lab-old", "lab-old", None),
            ("lab-old<2", "lab-old", Some(("<", "2"))),
            ("lib.so=1-64", "lib.so", Some(("=", "1-64"))),
            ("lab-old>=1:2-3", "lab-old", Some((">=", "1:2-3"))),
        ] {
            assert_eq!(Relation::parse(text), Relation { name, bound });
        }
        assert_eq!(Relation::parse_list("None").count(), 0);
        assert_eq!(Relation::parse_list("a  b<2").count(), 2);
    }

    #[tokio::test]
    async fn conflicts_count_in_both_directions_and_by_what_is_provided() {
        let root = tempfile::tempdir().unwrap();
        // enough of it for versions of one digit
        let host = scripted(root.path(), &[("vercmp", "echo $((${1%%-*} - $2))")]);
        let other = PackageRelations {
            name: "lab-old",
            version: "1-1",
            provides: "lab-api=3 lab-other",
            ..PLAIN
        };
        for (conflicts, expected) in [
            ("None", false),
            ("lab-old", true),
            ("lab-old<2", true),
            ("lab-old>1", false),
            ("lab-api", true),
            ("lab-api=3", true),
            ("lab-api<3", false),
            ("lab-other", true),
            // what is provided without a version satisfies no bound
            ("lab-other>1", false),
        ] {
            let new = PackageRelations { conflicts, ..PLAIN };
            assert_eq!(
                new.conflicts_with(&host, &other).await.unwrap(),
                expected,
                "{conflicts}"
            );
            assert_eq!(other.conflicts_with(&host, &new).await.unwrap(), expected);
        }
        let replaces = |replaces| PackageRelations { replaces, ..PLAIN };
        let takes = async |text| replaces(text).takes_place_of(&host, &other).await.unwrap();
        assert!(takes("lab-old").await && takes("lab-x lab-old<2").await);
        assert!(!takes("lab-api").await && !takes("lab-old>1").await && !takes("None").await);
    }
}
