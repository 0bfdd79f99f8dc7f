//! Applies live patches to the running kernel with Virtuozzo's `readykernel`.
//!
//! RHEL ships live patches as regular packages named `kpatch-patch-…`, whose scripts load the
//! patch. [`PackageManager`](crate::PackageManager) lists and installs the RHEL patches.

use std::collections::BTreeSet;
use std::path::Path;

use system::{Error, Machine, Result};
use updates_api::PatchName;

use crate::output::{check_output, command_error, unexpected_output};

/// The installer for Virtuozzo live patches. Patches are named X-Y-rZ, and each patch includes all
/// earlier patches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadyKernel;

impl ReadyKernel {
    /// Returns `Some` if the `readykernel` binary is installed on the host.
    pub fn detect(host: &Machine) -> Option<Self> {
        ["/usr/bin", "/usr/sbin"]
            .into_iter()
            .any(|directory| {
                host.fs
                    .symlink_metadata(Path::new(directory).join("readykernel"))
                    .is_ok()
            })
            .then_some(Self)
    }

    /// Returns the available patches for the running kernel that are newer than every loaded patch.
    ///
    /// # Errors
    /// Fails if `readykernel` or the patch server fails.
    pub async fn available(self, host: &Machine) -> Result<BTreeSet<PatchName>> {
        let out = host.run_monitored(&["readykernel", "check-update"]).await?;
        // Exit code 100 means that an update is available, as with `yum check-update`.
        if !matches!(out.code, Some(0 | 100)) {
            return Err(command_error("check for live patches", &out));
        }
        let offered = parse_patches(&out.stdout);
        if offered.is_empty() && out.code == Some(100) {
            let subject = "the output of `readykernel check-update`";
            return Err(unexpected_output(subject, &out.last_lines(2)));
        }

        let loaded = loaded_patches(host).await?;
        let newest = loaded.last().copied();
        Ok(offered
            .into_iter()
            .filter(|patch| newest.is_none_or(|newest| *patch > newest))
            .collect())
    }

    /// Installs and loads a live patch. `readykernel` can install only the newest patch.
    ///
    /// # Errors
    /// Returns `Refused` and changes nothing if `patch` is not the newest available patch, or if
    /// the check for patches fails. Returns `Failed` if the installation fails or the patch is not
    /// loaded afterwards.
    pub async fn install(self, host: &Machine, patch: PatchName) -> Result<()> {
        let available = self.available(host).await.map_err(|e| {
            Error::refused("cannot verify which live patch would be installed").because(e)
        })?;
        if available.last() != Some(&patch) {
            let newest = available
                .last()
                .map_or("none".to_owned(), ToString::to_string);
            return Err(Error::refused(format!(
                "cannot install live patch {patch}: ReadyKernel installs only the latest patch, \
                 which is now {newest}"
            )));
        }

        check_output(
            "install a live patch",
            &host.run_monitored(&["readykernel", "update"]).await?,
        )?;

        if loaded_patches(host).await?.contains(&patch) {
            return Ok(());
        }
        Err(Error::failed(format!(
            "readykernel reported success, but live patch {patch} is not loaded"
        )))
    }
}

/// Returns the loaded ReadyKernel patches. The kernel modules are named `kpatch_cumulative_X_Y_rZ`.
async fn loaded_patches(host: &Machine) -> Result<BTreeSet<PatchName>> {
    let modules = host.fs.entries("/sys/kernel/livepatch").unwrap_or_default();
    let names = modules.iter().filter_map(|path| path.file_name()?.to_str());
    let list = host.run_monitored(&["kpatch", "list"]).await?;
    let (loaded, _) = list
        .stdout
        .split_once("Installed patch modules")
        .unwrap_or((&list.stdout, ""));
    Ok(names
        .flat_map(parse_patches)
        .chain(parse_patches(loaded))
        .collect())
}

/// Returns every live patch that occurs in a text, either as X-Y-rZ or as part of a module name.
fn parse_patches(text: &str) -> BTreeSet<PatchName> {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || "-_.".contains(c)))
        .filter_map(parse_patch_name)
        .collect()
}

/// Extracts the live patch name from the name of a kernel module or package.
fn parse_patch_name(word: &str) -> Option<PatchName> {
    let word = word.replace('_', "-");
    let parts: Vec<&str> = word.split('-').collect();
    // The patch name is three consecutive parts of a word such as `kpatch-cumulative-123-4-r5` or
    // `readykernel-patch-123-4-r5.vl7`.
    parts
        .windows(3)
        .find_map(|three| three.join("-").split('.').next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::scripted::scripted;

    #[test]
    fn finds_patch_names_in_text() {
        let found = |text: &str| {
            parse_patches(text)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        };
        insta::assert_snapshot!(found("Available: 123-4-r5\n"), @"123-4-r5");
        insta::assert_snapshot!(found("Loaded patch modules:\nkpatch_cumulative_14_1_r1 [enabled]\n"), @"14-1-r1");
        insta::assert_snapshot!(found("readykernel-patch-30.15-28.1-1.vl7.x86_64 3.10.0-1160.21.1.vz7.174.10"), @"");
        insta::assert_snapshot!(found(""), @"");
    }

    #[tokio::test]
    async fn installs_only_the_planned_patch() {
        let root = tempfile::tempdir().unwrap();
        let scripts = [
            (
                "kpatch",
                "echo Loaded patch modules:; cat loaded 2> /dev/null; printf 'Installed patch modules:\\nkpatch_cumulative_12_0_r1\\n'",
            ),
            (
                "readykernel",
                "case $1 in check-update) cat new; exit 100;; update) echo kpatch_cumulative_123_4_r5 '[enabled]' > loaded;; esac",
            ),
        ];
        let host = scripted(root.path(), &scripts);
        fs::write(root.path().join("new"), "123-4-r5 is available\n").unwrap();
        let ready = ReadyKernel;
        let patch: PatchName = "123-4-r5".parse().unwrap();
        assert_eq!(ready.available(&host).await.unwrap(), [patch].into());
        let other = ready
            .install(&host, "123-4-r4".parse().unwrap())
            .await
            .unwrap_err();
        assert_eq!(
            (other.kind, other.message.as_str()),
            (
                system::ErrorKind::Refused,
                "cannot install live patch 123-4-r4: ReadyKernel installs only the latest patch, \
                 which is now 123-4-r5"
            )
        );
        ready.install(&host, patch).await.unwrap();
        assert!(ready.available(&host).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn an_update_without_a_recognized_patch_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let scripts = [("readykernel", "echo 'patch 7 is available'; exit 100")];
        let host = crate::scripted::scripted(root.path(), &scripts);
        assert!(ReadyKernel.available(&host).await.is_err());
    }
}
