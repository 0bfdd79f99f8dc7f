//! What the lab's hosts are made of: trees that scripts make once, cached by what made them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use sha2::{Digest as _, Sha256};

use crate::lock::Lock;
use crate::paths;
use crate::random::in_hex;

/// A script that makes a tree in the folder that is its first argument.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recipe<'a> {
    name: &'static str,
    script: &'static str,
    arguments: &'a [&'a str],
    /// Names and contents of what the script finds in its current folder.
    files: &'static [(&'static str, &'static str)],
}

const fn base(name: &'static str, arguments: &'static [&'static str]) -> Recipe<'static> {
    Recipe {
        name,
        script: include_str!("../recipes/base.sh"),
        arguments,
        files: &[],
    }
}

/// The root file system with keepalived and firewalld.
pub(crate) const FULL: Recipe<'static> = base("full", &["full"]);

/// The root file system without them, but with a repository of their packages.
pub(crate) const PLAIN: Recipe<'static> = base("plain", &["plain"]);

/// The first of them with the package managers of other distributions.
pub(crate) const MANAGERS: Recipe<'static> = base("managers", &["managers"]);

/// The same with the newest package managers. Debian's newest suite cannot be had whole at any time:
/// only long tests need it.
pub(crate) const NEW_MANAGERS: Recipe<'static> = base("new-managers", &["new-managers"]);

/// The images of the lab's pods.
pub(crate) const IMAGES: Recipe<'static> = Recipe {
    name: "images",
    script: include_str!("../recipes/images.sh"),
    arguments: &[],
    files: &[],
};

/// Kubernetes, etcd, containerd, runc and the CNI plugins.
pub(crate) const KUBERNETES: Recipe<'static> = Recipe {
    name: "kubernetes",
    script: include_str!("../recipes/kubernetes.sh"),
    arguments: &[],
    files: &[
        ("main.go", include_str!("../kubernetes/main.go")),
        ("go.mod", include_str!("../kubernetes/go.mod")),
        ("go.sum", include_str!("../kubernetes/go.sum")),
    ],
};

/// kine, by which a k3s keeps its data in sqlite, for hosts that have [`KUBERNETES`], too.
pub(crate) const KINE: Recipe<'static> = Recipe {
    name: "kine",
    script: include_str!("../recipes/kine.sh"),
    arguments: &[],
    files: &[
        ("go.mod", include_str!("../kubernetes/kine/go.mod")),
        ("go.sum", include_str!("../kubernetes/kine/go.sum")),
    ],
};

/// Kubernetes and etcd of the minor version before, for hosts that have [`KUBERNETES`], too.
pub(crate) const KUBERNETES_BEFORE: Recipe<'static> = Recipe {
    name: "before",
    script: include_str!("../recipes/kubernetes-before.sh"),
    arguments: &[],
    files: &[
        ("main.go", include_str!("../kubernetes/main.go")),
        ("go.mod", include_str!("../kubernetes/before/go.mod")),
        ("go.sum", include_str!("../kubernetes/before/go.sum")),
    ],
};

/// A release of k3s, downloaded: `arguments` are its version and, unless k3s's own releases are
/// meant, the URL of a mirror of them.
pub(crate) const fn k3s_release<'a>(arguments: &'a [&'a str]) -> Recipe<'a> {
    Recipe {
        name: "k3s",
        script: include_str!("../recipes/k3s-release.sh"),
        arguments,
        files: &[],
    }
}

/// What every machine's labs are made of.
const ALL: [Recipe<'static>; 6] = [KUBERNETES, KINE, FULL, PLAIN, MANAGERS, IMAGES];

/// The recipes of these names among [`ALL`]; without names, all of them.
pub(crate) fn select(names: &[String]) -> Result<Vec<Recipe<'static>>> {
    if names.is_empty() {
        return Ok(ALL.to_vec());
    }
    let known = ALL.map(|recipe| recipe.name).join(", ");
    names
        .iter()
        .map(|name| {
            ALL.into_iter()
                .find(|recipe| recipe.name == name)
                .with_context(|| format!("no tree is called '{name}'; there are {known}"))
        })
        .collect()
}

/// The trees of these recipes, in their order. Those that are not in the cache yet are made beside
/// each other: only Kubernetes keeps more than one processor busy.
pub(crate) fn trees(recipes: &[Recipe<'_>]) -> Result<Vec<PathBuf>> {
    std::thread::scope(|scope| {
        let trees: Vec<_> = recipes
            .iter()
            .map(|recipe| scope.spawn(|| recipe.tree()))
            .collect();
        trees
            .into_iter()
            .map(|tree| {
                tree.join()
                    .unwrap_or_else(|_| bail!("a recipe's thread panicked"))
            })
            .collect()
    })
}

impl Recipe<'_> {
    /// The tree's folder in the cache; it changes with the script, its arguments and its files.
    fn folder(&self) -> String {
        let mut hash = Sha256::new();
        let files = self
            .files
            .iter()
            .flat_map(|(name, content)| [name, content]);
        for part in std::iter::once(&self.script)
            .chain(self.arguments)
            .chain(files)
        {
            hash.update(part.len().to_le_bytes());
            hash.update(part);
        }
        let hash = in_hex(&hash.finalize());
        format!("{}-{}", self.name, &hash[..16])
    }

    /// The tree, made now if nobody made it yet. Whoever else makes it at this moment is waited
    /// for.
    pub(crate) fn tree(&self) -> Result<PathBuf> {
        let cache = paths::cache()?;
        let tree = cache.join(self.folder());
        if tree.exists() {
            return Ok(tree);
        }
        fs::create_dir_all(&cache)
            .with_context(|| format!("cannot make the cache {}", cache.display()))?;
        let _lock = Lock::wait(&cache.join(format!("{}.lock", self.name)))?;
        if !tree.exists() {
            self.make(&cache, &tree)
                .with_context(|| format!("cannot make the lab's {} tree", self.name))?;
        }
        Ok(tree)
    }

    fn make(&self, cache: &Path, tree: &Path) -> Result<()> {
        eprintln!(
            "lab: making the {} tree (once; it is kept in {})",
            self.name,
            cache.display()
        );
        let work = tempfile::Builder::new()
            .prefix("making-")
            .tempdir_in(cache)?;
        let made = work.path().join("tree");
        fs::create_dir(&made)?;
        let script = work.path().join("recipe.sh");
        fs::write(&script, self.script)?;
        for (name, content) in self.files {
            fs::write(work.path().join(name), content)?;
        }
        let log_path = work.path().join("log");
        let log = fs::File::create(&log_path)?;
        let status = Command::new("bash")
            .arg(&script)
            .arg(&made)
            .args(self.arguments)
            // Go's compiler collects garbage less often, as long as it stays below this limit.
            .envs([("GOGC", "400"), ("GOMEMLIMIT", "2GiB")])
            .current_dir(work.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .status()
            .context("cannot run bash")?;
        ensure!(
            status.success(),
            "its script ended with {status}:\n{}\nhint: integration/setup installs what the scripts need",
            tail(&fs::read_to_string(&log_path).unwrap_or_default(), 20)
        );
        // The layers become a host's `/`, which sshd wants to be nobody else's to write.
        rustix::fs::chmod(&made, rustix::fs::Mode::from_raw_mode(0o755))?;
        fs::rename(&made, tree).with_context(|| format!("cannot put {} in place", tree.display()))
    }
}

/// The last `count` lines.
pub(crate) fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines
        .get(lines.len().saturating_sub(count)..)
        .unwrap_or_default()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_depends_on_all_that_makes_the_tree() {
        let recipe = Recipe {
            name: "r",
            script: "true",
            arguments: &[],
            files: &[],
        };
        let others = [
            Recipe {
                arguments: &["x"],
                ..recipe
            },
            Recipe {
                script: "false",
                ..recipe
            },
            Recipe {
                files: &[("go.mod", "module x")],
                ..recipe
            },
            Recipe {
                files: &[("go.mod", "module y")],
                ..recipe
            },
        ];
        assert_eq!(
            recipe.folder(),
            Recipe {
                name: "r",
                ..recipe
            }
            .folder()
        );
        let folders: std::collections::BTreeSet<String> = others
            .iter()
            .map(Recipe::folder)
            .chain([recipe.folder()])
            .collect();
        assert_eq!(folders.len(), 5);
    }

    #[test]
    fn trees_are_selected_by_name() {
        let selected = select(&["images".into(), "full".into()]).unwrap();
        let names: Vec<_> = selected.iter().map(|recipe| recipe.name).collect();
        assert_eq!(names, ["images", "full"]);
        assert_eq!(select(&[]).unwrap().len(), ALL.len());
        let refused = select(&["ful".into()]).unwrap_err().to_string();
        assert!(refused.contains("there are kubernetes, "), "{refused}");
    }

    #[test]
    fn a_release_is_taken_only_with_its_checksum() {
        let mirror = tempfile::tempdir().unwrap();
        let release = mirror.path().join("v1.37.2+k3s1");
        fs::create_dir(&release).unwrap();
        fs::write(release.join("k3s"), "a program").unwrap();
        let url = format!("file://{}", mirror.path().display());
        let arguments = ["v1.37.2+k3s1", &url];
        let recipe = k3s_release(&arguments);
        let make = |sum: &str| {
            fs::write(
                release.join("sha256sum-amd64.txt"),
                format!(
                    "{}  k3s-airgap-images-amd64.tar\n{sum}  k3s\n",
                    "0".repeat(64)
                ),
            )
            .unwrap();
            let cache = tempfile::tempdir().unwrap();
            let tree = cache.path().join("tree");
            recipe
                .make(cache.path(), &tree)
                .map(|()| fs::read_to_string(tree.join("usr/local/bin/k3s")).unwrap())
        };
        let refused = format!("{:#}", make(&"0".repeat(64)).unwrap_err());
        assert!(refused.contains("checksum"), "{refused}");
        assert_eq!(
            make(&in_hex(&Sha256::digest("a program"))).unwrap(),
            "a program"
        );
    }

    #[test]
    fn tail_takes_the_end() {
        assert_eq!(tail("a\nb\nc\n", 2), "b\nc");
        assert_eq!(tail("a", 5), "a");
    }
}
