//! Divides an update into sets: the source packages that must be installed together.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use updates_api::PackageId;
use updates_api::api::AvailableUpdate;

use super::graph::Graph;

type Build = AvailableUpdate<PackageId>;

/// Builds that cannot be installed without each other.
#[derive(Debug)]
pub(crate) struct PackageSet {
    pub(crate) packages: Vec<PackageId>,
    /// True if the set has a security fix, or if a security fix depends on the set.
    pub(crate) is_fix: bool,
}

/// Divides `builds` into sets. Each set follows its dependencies, and the security fixes precede
/// all other sets.
pub(crate) fn ordered(builds: &[&Build]) -> Vec<PackageSet> {
    let graph = with_sets(builds);
    let fixes = graph.spread(positions(builds, |build| build.security.is_some()));

    // The members of a set reach the same builds, and a dependency reaches fewer builds.
    let mut sets = BTreeMap::<_, Vec<_>>::new();
    for (at, (build, fix)) in builds.iter().zip(fixes).enumerate() {
        let reached = graph.reached_from(at);
        let key = (fix.is_none(), reached.len(), reached);
        sets.entry(key).or_default().push(build.name.clone());
    }

    sets.into_iter()
        .map(|((is_ordinary, ..), packages)| PackageSet {
            packages,
            is_fix: !is_ordinary,
        })
        .collect()
}

/// Returns the selected builds, the other builds of their sets, and all sets that depend on them.
pub(crate) fn dependent_sets(
    builds: &[&Build],
    is_selected: impl Fn(&Build) -> bool,
) -> BTreeSet<PackageId> {
    reaching(builds, &with_sets(builds), is_selected)
}

/// Returns the selected builds, and all builds that require one of them.
pub(crate) fn dependent_builds(
    builds: &[&Build],
    is_selected: impl Fn(&Build) -> bool,
) -> BTreeSet<PackageId> {
    reaching(builds, &requirements(builds), is_selected)
}

fn reaching(
    builds: &[&Build],
    graph: &Graph,
    is_selected: impl Fn(&Build) -> bool,
) -> BTreeSet<PackageId> {
    let reached = graph.reversed().spread(positions(builds, is_selected));
    builds
        .iter()
        .zip(reached)
        .filter_map(|(build, is)| is.map(|()| build.name.clone()))
        .collect()
}

fn positions(
    builds: &[&Build],
    is_selected: impl Fn(&Build) -> bool,
) -> impl Iterator<Item = (usize, ())> {
    builds
        .iter()
        .enumerate()
        .filter_map(move |(at, build)| is_selected(build).then_some((at, ())))
}

/// Leads from each build to the newest build of each package that the build requires.
fn requirements(builds: &[&Build]) -> Graph {
    let newest: HashMap<_, _> = builds
        .iter()
        .map(|build| build.name.package())
        .zip(0..)
        .collect();
    let edges = builds.iter().map(|build| {
        build
            .requires
            .iter()
            .filter_map(|name| newest.get(&name.package()).copied())
            .collect()
    });
    Graph(edges.collect())
}

/// Returns the requirements, with a cycle through the builds of each source package. A new package
/// is installed only as a dependency, and therefore joins the set of its first dependent.
fn with_sets(builds: &[&Build]) -> Graph {
    let Graph(mut edges) = requirements(builds);
    let dependents = Graph(edges.clone()).reversed();

    let mut sources = HashMap::new();
    let mut links = Vec::new();
    for (at, build) in builds.iter().enumerate() {
        let source = build.source.as_deref().unwrap_or(build.name.name());
        let first = *sources.entry(source).or_insert(at);
        links.extend([(at, first), (first, at)]);

        if build.installed.is_none() {
            let is_upgrade = |to: &usize| builds.get(*to).is_some_and(|b| b.installed.is_some());
            let upgrade = dependents.edges(at).find(is_upgrade);
            links.extend(upgrade.or(dependents.edges(at).next()).map(|to| (at, to)));
        }
    }

    for (from, to) in links {
        if let Some(list) = edges.get_mut(from) {
            list.push(to);
        }
    }
    Graph(edges)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn builds() -> Vec<Build> {
        let upgrade = |name: &str, mut fields: serde_json::Value| {
            fields["name"] = format!("{name}=2").into();
            fields["since"] = "2026-01-01T00:00:00Z".into();
            if name != "libnew" {
                fields["installed"] = format!("{name}=1").into();
            }
            serde_json::from_value(fields).unwrap()
        };
        vec![
            upgrade("app", json!({ "requires": ["libnew=2", "libssl=2"] })),
            upgrade("bash", json!({})),
            upgrade("curl", json!({ "requires": ["zlib=2"], "security": {} })),
            upgrade("libnew", json!({})),
            upgrade("libssl", json!({ "source": "openssl" })),
            upgrade("openssl", json!({})),
            upgrade("zlib", json!({})),
        ]
    }

    fn names<'a>(packages: impl IntoIterator<Item = &'a PackageId>) -> String {
        let names: Vec<_> = packages.into_iter().map(PackageId::name).collect();
        names.join("+")
    }

    #[test]
    fn fixes_and_dependencies_come_first() {
        let builds = builds();
        let builds: Vec<_> = builds.iter().collect();
        let sets: Vec<_> = ordered(&builds)
            .iter()
            .map(|g| names(&g.packages))
            .collect();

        assert_eq!(
            sets,
            ["zlib", "curl", "bash", "libssl+openssl", "app+libnew"]
        );
    }

    #[test]
    fn a_group_takes_its_dependents_along() {
        let builds = builds();
        let builds: Vec<_> = builds.iter().collect();
        let is_openssl = |build: &Build| build.name.name() == "openssl";

        assert_eq!(
            names(&dependent_sets(&builds, is_openssl)),
            "app+libnew+libssl+openssl"
        );
        assert_eq!(names(&dependent_builds(&builds, is_openssl)), "openssl");
    }
}
