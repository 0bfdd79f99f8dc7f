//! Locates the binaries under test, by default next to the running binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use config::ReleaseReference;

use crate::recipe;

/// Returns Cargo's output directory for the profile of the running binary.
fn directory() -> Result<PathBuf> {
    let current_exe =
        std::env::current_exe().context("cannot determine the path of this binary")?;

    // Test binaries are in the subdirectory `build/PACKAGE/HASH/out`.
    let is_test = current_exe
        .parent()
        .is_some_and(|path| path.ends_with("out"));
    current_exe
        .ancestors()
        .nth(if is_test { 5 } else { 1 })
        .map(Path::to_owned)
        .ok_or_else(|| anyhow!("{} is not in a target directory", current_exe.display()))
}

/// Returns the path of the `lab` binary, which supervises the running hosts.
pub(crate) fn lab() -> Result<PathBuf> {
    let lab = directory()?.join("lab");
    ensure!(
        lab.exists(),
        "there is no {}; hint: cargo build -p integration",
        lab.display()
    );
    Ok(lab)
}

/// Returns the names and paths of the k3s binaries to install in a host's `/usr/local/bin`.
/// `$SMARTUP_LAB_K3S` can name a release, a file, or a directory of binaries. The default is the
/// stand-in.
pub(crate) fn k3s() -> Result<Vec<(String, PathBuf)>> {
    match k3s_from("SMARTUP_LAB_K3S")? {
        Some(binaries) => Ok(binaries),
        None => Ok(vec![("k3s".to_owned(), built("k3s", "integration-k3s")?)]),
    }
}

/// Resolves an environment variable that names a k3s release, file or directory. Returns `None` if
/// the variable is unset or empty.
pub(crate) fn k3s_from(variable: &str) -> Result<Option<Vec<(String, PathBuf)>>> {
    let Some(configured) = std::env::var_os(variable).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    // To select a file that is named like a release, write `./v1.37.2+k3s1`.
    if let Some(version) = configured
        .to_str()
        .and_then(|configured| configured.parse::<ReleaseReference>().ok())
    {
        let tree = recipe::k3s_release(&[version.to_string().as_str()]).tree()?;
        return Ok(Some(vec![(
            "k3s".to_owned(),
            tree.join("usr/local/bin/k3s"),
        )]));
    }
    let configured = fs::canonicalize(&configured)
        .with_context(|| format!("{variable}={}", configured.display()))?;
    if configured.is_file() {
        return Ok(Some(vec![("k3s".to_owned(), configured)]));
    }
    let mut binaries = Vec::new();
    for entry in fs::read_dir(&configured)
        .with_context(|| format!("cannot list {}", configured.display()))?
    {
        let entry = entry?;
        if entry.path().is_file() {
            binaries.push((
                entry.file_name().to_string_lossy().into_owned(),
                entry.path(),
            ));
        }
    }
    ensure!(
        binaries.iter().any(|(name, _)| name == "k3s"),
        "there is no k3s in {}",
        configured.display()
    );
    Ok(Some(binaries))
}

/// Returns whether `binaries` include the k3s stand-in, which runs the lab's build of Kubernetes. A
/// real k3s embeds Kubernetes.
pub(crate) fn is_stand_in(binaries: &[(String, PathBuf)]) -> Result<bool> {
    let mut grep = Command::new("grep");
    grep.args(["-qaF", "/usr/libexec/lab-kubernetes"])
        .args(binaries.iter().map(|(_, binary)| binary));
    match grep.status().context("cannot run grep")?.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => bail!("cannot search the binaries under test"),
    }
}

/// Returns the name and path of the smartup binary to install on the hosts. Uses `$SMARTUP_LAB_BIN`
/// if set, and otherwise the Cargo build.
pub(crate) fn smartup() -> Result<Vec<(String, PathBuf)>> {
    let configured = std::env::var_os("SMARTUP_LAB_BIN").filter(|value| !value.is_empty());
    let binary = match configured {
        Some(configured) => fs::canonicalize(&configured)
            .with_context(|| format!("SMARTUP_LAB_BIN={}", configured.display()))?,
        None => built("smartup", "smartup")?,
    };
    Ok(vec![("smartup".to_owned(), binary)])
}

/// Returns the path of `boot-tool`, which runs the operations of trial boots in a VM.
pub fn boot_tool() -> Result<PathBuf> {
    built("boot-tool", "integration-boot-tool")
}

/// Returns the path of a binary that Cargo built. Fails if the binary is missing or older than its
/// sources.
fn built(name: &str, package: &str) -> Result<PathBuf> {
    let binary = directory()?.join(name);
    let hint = format!("hint: cargo build -p {package}");
    let built_at = fs::metadata(&binary)
        .and_then(|meta| meta.modified())
        .map_err(|_| anyhow!("there is no {}; {hint}", binary.display()))?;
    // Cargo lists the source files in a dep-info file next to the binary.
    let sources = fs::read_to_string(binary.with_extension("d")).unwrap_or_default();
    if let Some(newer) = newer(&sources, built_at) {
        return Err(anyhow!(
            "{} is older than {newer}; {hint}",
            binary.display()
        ));
    }
    Ok(binary)
}

/// Returns the first source file in `dep_info` that was modified after `built_at`. Ignores Git's
/// `HEAD` files, so that a commit does not fail the running tests.
fn newer(dep_info: &str, built_at: SystemTime) -> Option<&str> {
    let (_, sources) = dep_info.split_once(": ")?;
    sources
        .split_whitespace()
        .filter(|s| !s.ends_with("/HEAD"))
        .find(|source| {
            fs::metadata(source)
                .and_then(|meta| meta.modified())
                .is_ok_and(|modified_at| modified_at > built_at)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn reports_a_source_that_is_newer_than_the_binary() {
        let source = tempfile::NamedTempFile::new().unwrap();
        let changed = source.as_file().metadata().unwrap().modified().unwrap();
        let info = format!(
            "/target/binary: /no/such/file {}\n",
            source.path().display()
        );
        assert_eq!(
            newer(&info, changed - Duration::from_secs(1)),
            source.path().to_str()
        );
        assert_eq!(newer(&info, changed), None);
    }
}
