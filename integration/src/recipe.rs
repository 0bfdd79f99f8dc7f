//! Builds the file system trees of the lab hosts. A script builds each tree once, and the cache
//! stores the tree under a hash of the inputs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use sha2::{Digest as _, Sha256};

use crate::paths;
use crate::util::lock::Lock;
use crate::util::random::in_hex;

/// A script that builds a file system tree. The first argument of the script is the output
/// directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recipe<'a> {
    name: &'static str,
    script: &'static str,
    arguments: &'a [&'a str],
    /// The names and contents of the files that are written to the working directory of the
    /// recipe's script.
    files: &'static [(&'static str, &'static str)],
}

/// The operating system image (root file system) of a lab host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// Debian 13 with keepalived and firewalld. This variant is the default.
    Debian13,
    /// Debian 13 without keepalived and firewalld. A local apt repository offers both, and also
    /// ufw, haproxy, Ansible, cloud-init and git.
    Plain,
    /// Debian 12 with keepalived and firewalld. dnf, zypper and pacman are installed next to apt,
    /// with the tools that build packages for each.
    Debian12,
    /// keepalived, firewalld, nftables, OpenSSH, sudo-rs and the package managers (including dnf 5)
    /// from Debian testing. systemd is that of Debian 13, the last that boots on cgroup v1.
    Testing,
    /// Debian 13 with traits of several Ubuntu releases: netplan, needrestart in automatic mode,
    /// ufw without the protocol name `vrrp`, sudo-rs and uutils. A local apt repository offers
    /// keepalived.
    UbuntuLike,
    /// [`Variant::Debian13`] with traits of RHEL: NetworkManager, dbus-broker, no iptables in
    /// `PATH`, and the empty directories of the package k3s-selinux. The host has no SELinux.
    RhelLike,
}

impl Variant {
    pub(crate) const fn recipe(self) -> Recipe<'static> {
        let arguments: &[&str] = match self {
            Self::Debian13 => &["debian13"],
            Self::Plain => &["plain"],
            Self::Debian12 => &["debian12"],
            Self::Testing => &["testing"],
            Self::UbuntuLike => &["ubuntu-like"],
            Self::RhelLike => &["rhel-like"],
        };
        Recipe {
            name: arguments[0],
            script: include_str!("../recipes/base.sh"),
            arguments,
            files: &[],
        }
    }
}

pub(crate) const IMAGES: Recipe<'static> = Recipe {
    name: "images",
    script: include_str!("../recipes/images.sh"),
    arguments: &[],
    files: &[],
};

/// The recipe for the image of the cluster DNS, and for the binary of the client pods.
pub(crate) const COREDNS: Recipe<'static> = Recipe {
    name: "coredns",
    script: include_str!("../recipes/coredns.sh"),
    arguments: &[],
    files: &[
        ("main.go", include_str!("../kubernetes/coredns/main.go")),
        ("client.go", include_str!("../kubernetes/coredns/client.go")),
        ("go.mod", include_str!("../kubernetes/coredns/go.mod")),
        ("go.sum", include_str!("../kubernetes/coredns/go.sum")),
    ],
};

/// The recipe for Kubernetes, etcd, containerd, runc and the CNI plugins.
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

/// The recipe for prebuilt Kubernetes, containerd, runc and CNI plugins for [`Variant::Debian13`],
/// with the etcd of [`KUBERNETES`].
const PREBUILT_KUBERNETES: Recipe<'static> = Recipe {
    name: "prebuilt",
    script: include_str!("../recipes/kubernetes-prebuilt.sh"),
    arguments: &[],
    files: &[
        ("go.mod", include_str!("../kubernetes/go.mod")),
        ("go.sum", include_str!("../kubernetes/go.sum")),
    ],
};

/// The recipe for a layer that replaces the Kubernetes of [`PREBUILT_KUBERNETES`] with the oldest
/// version that the operator supports.
pub(crate) const OLDEST_KUBERNETES: Recipe<'static> = Recipe {
    name: "oldest-kubernetes",
    script: include_str!("../recipes/kubernetes-oldest.sh"),
    arguments: &[],
    files: &[],
};

/// Returns true if `$SMARTUP_LAB_OLDEST_KUBERNETES` is set, so that the k3s stand-in runs the oldest
/// Kubernetes that the operator supports.
pub fn uses_oldest_kubernetes() -> bool {
    std::env::var_os("SMARTUP_LAB_OLDEST_KUBERNETES").is_some_and(|value| !value.is_empty())
}

/// Returns the recipe for the prebuilt Kubernetes if micromamba is available for the download, and
/// otherwise the recipe that builds Kubernetes from source.
pub(crate) fn fastest_kubernetes() -> Recipe<'static> {
    if has_micromamba() {
        PREBUILT_KUBERNETES
    } else {
        KUBERNETES
    }
}

/// Returns the variant of [`COREDNS`] or [`fastest_kubernetes`] that compiles nothing, and has an
/// older CoreDNS or etcd. Without micromamba, returns `recipe`.
pub(crate) fn packaged(recipe: Recipe<'static>) -> Recipe<'static> {
    if has_micromamba() {
        Recipe {
            arguments: &["packaged"],
            ..recipe
        }
    } else {
        recipe
    }
}

fn has_micromamba() -> bool {
    which::which("micromamba").is_ok()
}

/// The recipe for kine, with which k3s stores its data in SQLite. The hosts also need
/// [`KUBERNETES`].
pub(crate) const KINE: Recipe<'static> = Recipe {
    name: "kine",
    script: include_str!("../recipes/kine.sh"),
    arguments: &[],
    files: &[
        ("go.mod", include_str!("../kubernetes/kine/go.mod")),
        ("go.sum", include_str!("../kubernetes/kine/go.sum")),
    ],
};

pub(crate) const VM: Recipe<'static> = Recipe {
    name: "vm",
    script: include_str!("../recipes/vm.sh"),
    arguments: &[],
    files: &[
        ("vm-kernels.sh", include_str!("../recipes/vm-kernels.sh")),
        ("in-disk.sh", include_str!("vm/in-disk.sh")),
    ],
};

/// Returns the recipe that downloads a k3s release. `arguments` contains the version, and
/// optionally the URL of a mirror of the official releases.
pub(crate) const fn k3s_release<'a>(arguments: &'a [&'a str]) -> Recipe<'a> {
    Recipe {
        name: "k3s",
        script: include_str!("../recipes/k3s-release.sh"),
        arguments,
        files: &[],
    }
}

/// The name of the cached tree with the .deb files that [`debian_packages`] returns.
pub(crate) const DEBS: &str = "debs";

/// Returns a directory with the .deb file of every package of [`Variant::Debian13`], and with the
/// index `Packages`. Downloads the files unless they are cached.
///
/// # Errors
/// Fails if the root file system cannot be built, or if a download fails.
pub fn debian_packages() -> Result<PathBuf> {
    let root = Variant::Debian13.recipe().tree()?;
    // A rebuilt root file system has the same path, but can have newer packages.
    let status = root.join("var/lib/dpkg/status");
    let status = fs::read(&status).with_context(|| format!("cannot read {}", status.display()))?;
    let checksum = in_hex(&Sha256::digest(status));
    let root = root.to_str().context("the cache path is not UTF-8")?;
    let arguments = [root, checksum.as_str()];
    let recipe = Recipe {
        name: DEBS,
        script: include_str!("../recipes/debs.sh"),
        arguments: &arguments,
        files: &[],
    };
    recipe.tree()
}

/// Returns a root file system of the Debian release `codename` that has unattended-upgrades and
/// uses Debian's real archives. Builds the root file system unless it is cached.
///
/// # Errors
/// Fails if the root file system cannot be built.
pub fn debian_with_archives(codename: &'static str) -> Result<PathBuf> {
    let recipe = Recipe {
        name: codename,
        script: include_str!("../recipes/archive.sh"),
        arguments: &[codename],
        files: &[],
    };
    recipe.tree()
}

/// Returns the path of a tar archive with an apt repository that provides unattended-upgrades for
/// [`Variant::Debian13`]. Downloads the packages unless they are cached.
///
/// # Errors
/// Fails if a download fails.
pub fn unattended_upgrades_archive() -> Result<PathBuf> {
    let recipe = Recipe {
        name: "unattended-upgrades",
        script: include_str!("../recipes/unattended-upgrades.sh"),
        arguments: &[],
        files: &[],
    };
    Ok(recipe.tree()?.join("repository.tar"))
}

/// Returns the path of the ufw package for [`Variant::Testing`]. Downloads the package unless it is
/// cached.
///
/// # Errors
/// Fails if the download fails.
pub fn newest_ufw_package() -> Result<PathBuf> {
    let recipe = Recipe {
        name: "newest-ufw",
        script: include_str!("../recipes/newest-ufw.sh"),
        arguments: &[],
        files: &[],
    };
    Ok(recipe.tree()?.join("ufw.deb"))
}

/// Returns the recipes with these names. `fastest` stands for [`fastest_kubernetes`], and the
/// prefix `packaged-` for [`packaged`].
pub(crate) fn select(names: &[String]) -> Result<Vec<Recipe<'static>>> {
    let variants = [
        Variant::Debian13,
        Variant::Plain,
        Variant::Debian12,
        Variant::Testing,
        Variant::UbuntuLike,
        Variant::RhelLike,
    ];
    let known: Vec<_> = [KUBERNETES, KINE, IMAGES, COREDNS, VM]
        .into_iter()
        .chain(variants.map(Variant::recipe))
        .map(|recipe| (recipe.name, recipe))
        .chain([
            ("fastest", fastest_kubernetes()),
            ("packaged-kubernetes", packaged(fastest_kubernetes())),
            ("packaged-coredns", packaged(COREDNS)),
        ])
        .collect();
    let find = |name: &String| {
        known
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, recipe)| *recipe)
            .with_context(|| {
                let names: Vec<_> = known.iter().map(|(name, _)| *name).chain([DEBS]).collect();
                format!("unknown tree '{name}'; the trees are {}", names.join(", "))
            })
    };
    names.iter().map(find).collect()
}

/// Returns the trees of `recipes` in the same order. Builds uncached trees in parallel, because
/// only the Go builds use more than one CPU core.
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
    /// Returns the name of the tree's cache directory. The name contains a hash of the script, the
    /// arguments and the files.
    fn directory(&self) -> String {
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

    /// Returns the path of the tree, and builds the tree unless it is cached. Waits if another
    /// process or thread is building the same tree.
    pub(crate) fn tree(&self) -> Result<PathBuf> {
        let cache = paths::cache()?;
        let tree = cache.join(self.directory());
        if tree.exists() {
            return Ok(tree);
        }
        fs::create_dir_all(&cache)
            .with_context(|| format!("cannot create the cache {}", cache.display()))?;
        let _lock = Lock::wait(&cache.join(format!("{}.lock", self.name)))?;
        if !tree.exists() {
            self.build(&cache, &tree)
                .with_context(|| format!("cannot build the lab's {} tree", self.name))?;
        }
        Ok(tree)
    }

    fn build(&self, cache: &Path, tree: &Path) -> Result<()> {
        eprintln!(
            "lab: building the {} tree, which is then cached in {}",
            self.name,
            cache.display()
        );
        let work = tempfile::Builder::new()
            .prefix("making-")
            .tempdir_in(cache)?;
        let output = work.path().join("tree");
        fs::create_dir(&output)?;
        let script = work.path().join("recipe.sh");
        fs::write(&script, self.script)?;
        for (name, content) in self.files {
            fs::write(work.path().join(name), content)?;
        }
        let log_path = work.path().join("log");
        let log = fs::File::create(&log_path)?;
        let status = Command::new("bash")
            .arg(&script)
            .arg(&output)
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
            "the script failed with {status}:\n{}\nhint: `integration/scripts/setup lab go` installs what the scripts need",
            tail(&fs::read_to_string(&log_path).unwrap_or_default(), 20)
        );
        // The trees become a host's `/`, and sshd requires that only root can write to `/`.
        rustix::fs::chmod(&output, rustix::fs::Mode::from_raw_mode(0o755))?;
        fs::rename(&output, tree)
            .with_context(|| format!("cannot move the tree to {}", tree.display()))
    }
}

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
    fn the_cache_directory_depends_on_all_inputs() {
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
            recipe.directory(),
            Recipe {
                name: "r",
                ..recipe
            }
            .directory()
        );
        let directories: std::collections::BTreeSet<String> = others
            .iter()
            .map(Recipe::directory)
            .chain([recipe.directory()])
            .collect();
        assert_eq!(directories.len(), 5);
    }

    #[test]
    fn trees_are_selected_by_name() {
        let selected = select(&["images".into(), "debian13".into()]).unwrap();
        let names: Vec<_> = selected.iter().map(|recipe| recipe.name).collect();
        assert_eq!(names, ["images", "debian13"]);
        let refused = select(&["debian".into()]).unwrap_err().to_string();
        assert!(refused.contains("the trees are kubernetes, "), "{refused}");
    }

    #[test]
    fn tail_returns_the_last_lines() {
        assert_eq!(tail("a\nb\nc\n", 2), "b\nc");
        assert_eq!(tail("a", 5), "a");
    }
}

#[cfg(test)]
mod external {
    use super::*;

    #[test]
    #[ignore = "requires bash and curl; `make e2e` runs this test"]
    fn a_release_download_requires_a_matching_checksum() {
        let mirror = tempfile::tempdir().unwrap();
        let release = mirror.path().join("v1.37.2+k3s1");
        fs::create_dir(&release).unwrap();
        fs::write(release.join("k3s"), "a binary").unwrap();
        let url = format!("file://{}", mirror.path().display());
        let arguments = ["v1.37.2+k3s1", &url];
        let recipe = k3s_release(&arguments);
        let build = |sum: &str| {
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
                .build(cache.path(), &tree)
                .map(|()| fs::read_to_string(tree.join("usr/local/bin/k3s")).unwrap())
        };
        let refused = format!("{:#}", build(&"0".repeat(64)).unwrap_err());
        assert!(refused.contains("checksum"), "{refused}");
        assert_eq!(
            build(&in_hex(&Sha256::digest("a binary"))).unwrap(),
            "a binary"
        );
    }
}
