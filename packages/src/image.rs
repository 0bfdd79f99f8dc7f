//! Updates hosts whose operating system is a single image, which rpm-ostree or bootc replaces
//! atomically. The new image is staged next to the booted image, and a reboot activates the new
//! image.
//!
//! The image is modeled as the only package of the host, for example
//! `system-image=42.20261201.3.0+967b7b8d624e`. The version consists of the publisher's version and
//! a checksum prefix. The checksum is included only if the tool reports checksums for all images.
//! Update delays, approvals and bans therefore apply to an image as to any other package.

use std::collections::BTreeSet;

use cluster::json::{lenient, lenient_list, read_or_default, status_of};
use engine::{CommandOutput, Error, Result};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use updates::PackageName;
use updates::api::SecurityFix;

use crate::output::{check_output, command_error};
use crate::resolve::DryRun;
use crate::{HostAccess, PackageChange, PackageTransaction, PackageUpgrade};

/// The name of the pseudo-package that represents the OS image.
const IMAGE_PACKAGE_NAME: &str = "system-image";
/// The marker that precedes a diff digest in an image version. The digest identifies an update that
/// keeps the version of the booted image, such as an update of layered packages.
const DIFF_MARKER: &str = "+diff.";
/// The number of hexadecimal checksum digits that identify an image.
const CHECKSUM_DIGITS: usize = 12;
/// The exit code of `rpm-ostree upgrade --check` if no update is available.
const EXIT_UNCHANGED: i32 = 77;

/// The tool that replaces the OS image of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImageUpdater {
    /// rpm-ostree, used by Fedora `CoreOS`, Fedora Atomic Desktops and RHEL for Edge.
    RpmOstree,
    /// bootc without rpm-ostree, used by the image mode of Fedora and RHEL.
    Bootc,
}

/// An OS image, as reported by rpm-ostree or bootc.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SystemImage {
    package: PackageName,
    built: Option<Timestamp>,
    security: Option<SecurityFix>,
}

/// The booted, staged and available OS images of a host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ImageStatus {
    /// The OS image that the host is currently running.
    booted: Option<SystemImage>,
    /// The new OS image that is staged for the next boot, if any.
    staged: Option<SystemImage>,
    /// The newer OS image that the last update check found. `None` if the check found no update.
    available: Option<SystemImage>,
    /// True if a rollback is queued, so the next boot starts the previous OS image.
    rollback_queued: bool,
}

impl ImageUpdater {
    /// Checks the remote for a newer OS image. Returns at most one upgrade.
    pub(crate) async fn available(self, host: &HostAccess) -> Result<Vec<PackageUpgrade>> {
        let (argv, unchanged) = match self {
            Self::RpmOstree => (["rpm-ostree", "upgrade", "--check"], Some(EXIT_UNCHANGED)),
            Self::Bootc => (["bootc", "upgrade", "--check"], None),
        };
        let out = host.run_command(&argv).await?;
        if !out.success() && (out.code.is_none() || out.code != unchanged) {
            return Err(command_error("check for a newer OS image", &out));
        }
        let status = self.status(host).await?;
        let installed = status.booted.map(|image| image.package);
        // An image that is already staged needs only a reboot.
        let staged = status.staged.map(|image| image.package);
        let newer = status
            .available
            .filter(|image| Some(&image.package) != staged.as_ref());
        let upgrade = newer.map(|image| PackageUpgrade {
            requires: Vec::new(),
            package: image.package,
            installed,
            published: image.built,
            download: None,
            impact: None,
            security: image.security,
        });
        Ok(upgrade.into_iter().collect())
    }

    async fn status(self, host: &HostAccess) -> Result<ImageStatus> {
        let argv: &[&str] = match self {
            Self::RpmOstree => &["rpm-ostree", "status", "--json"],
            Self::Bootc => &["bootc", "status", "--format=json"],
        };
        let out = host.run_command(argv).await?;
        check_output("read the OS image status", &out)?;
        self.parse_status(&out)
    }

    fn parse_status(self, out: &CommandOutput) -> Result<ImageStatus> {
        let status: Value = serde_json::from_str(&out.stdout)
            .map_err(|e| Error::failed("cannot parse the OS image status").because(e))?;
        let parsed = match self {
            Self::RpmOstree => parse_rpm_ostree(&status),
            Self::Bootc => parse_bootc(&status),
        };
        parsed.ok_or_else(|| Error::failed("cannot determine the booted OS image"))
    }

    /// Returns the pseudo-packages of the booted OS image and of the staged OS image, if an image
    /// is staged.
    pub(crate) async fn installed(self, host: &HostAccess) -> Result<BTreeSet<PackageName>> {
        let status = self.status(host).await?;
        let images = [status.booted, status.staged].into_iter().flatten();
        Ok(images.map(|image| image.package).collect())
    }

    pub(crate) async fn dry_run(
        self,
        host: &HostAccess,
        requested: &BTreeSet<PackageName>,
    ) -> Result<DryRun> {
        let status = self.status(host).await?;
        let available = status.available.map(|image| image.package);
        let Some(image) = available.filter(|image| requested.iter().all(|w| w == image)) else {
            return Ok(Err(
                "the requested OS image is no longer the latest available image".into(),
            ));
        };
        let change = PackageChange {
            from: status.booted.map(|image| image.package),
            to: image,
        };
        Ok(Ok(PackageTransaction {
            wanted: requested.clone(),
            changes: [change].into(),
            removed: BTreeSet::new(),
        }))
    }

    /// Downloads the OS image and stages the image for the next boot. The running system does not
    /// change.
    pub(crate) async fn stage(
        self,
        host: &HostAccess,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let out = host.run_command(&[self.binary(), "upgrade"]).await?;
        check_output("stage the OS image", &out)?;
        let staged = self.status(host).await?.staged;
        match staged {
            Some(staged) if is_requested_image(transaction, &staged.package) => Ok(()),
            Some(other) => {
                // The unexpected image must be removed, because any reboot would activate the
                // image.
                let undeploy = ["ostree", "admin", "undeploy", "0"];
                let out = host.run_command(&undeploy).await?;
                check_output("remove the unexpected staged OS image", &out)?;
                Err(Error::refused(format!(
                    "the available OS image changed to {} after the update was planned",
                    other.package
                ))
                .hint("check for updates again with `smartup updates check`"))
            }
            None => Err(Error::failed(format!(
                "{} reported success, but no OS image is staged",
                self.binary()
            ))),
        }
    }

    /// Configures the next boot to start the previous OS image.
    pub(crate) async fn roll_back(self, host: &HostAccess) -> Result<()> {
        // `rollback` swaps the two deployments, so a second rollback would undo the first.
        if self.status(host).await?.rollback_queued {
            return Ok(());
        }
        let out = host.run_command(&[self.binary(), "rollback"]).await?;
        check_output("roll back to the previous OS image", &out)
    }

    fn binary(self) -> &'static str {
        match self {
            Self::RpmOstree => "rpm-ostree",
            Self::Bootc => "bootc",
        }
    }
}

/// Returns true if the staged image is the target of the transaction. A target with a diff digest
/// matches any staged image.
fn is_requested_image(transaction: &PackageTransaction, staged: &PackageName) -> bool {
    transaction
        .packages()
        .any(|requested| requested == staged || requested.to_string().contains(DIFF_MARKER))
}

/// Returns the pseudo-package for an image version. `suffix` distinguishes images that have the
/// same version.
fn image_package(version: Option<&str>, suffix: &str) -> Option<PackageName> {
    let version = version.unwrap_or("0");
    let mut version: String = version
        .chars()
        .map(|c| if is_version_char(c) { c } else { '.' })
        .collect();
    if !version.starts_with(|c: char| c.is_ascii_digit()) {
        version.insert_str(0, "0.");
    }
    format!("{IMAGE_PACKAGE_NAME}={version}{suffix}")
        .parse()
        .ok()
}

/// Returns true if the character is valid in a package version.
fn is_version_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || ".+~-".contains(c)
}

/// Shortens an image checksum to a version suffix such as `+967b7b8d624e`.
fn short_checksum(checksum: &str) -> String {
    let digits = checksum.strip_prefix("sha256:").unwrap_or(checksum);
    format!(
        "+{}",
        digits.chars().take(CHECKSUM_DIGITS).collect::<String>()
    )
}

/// The output of `rpm-ostree status --json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct OstreeStatus {
    #[serde(deserialize_with = "lenient_list")]
    deployments: Vec<OstreeDeployment>,
    #[serde(deserialize_with = "lenient")]
    cached_update: Option<OstreeUpdate>,
}

/// An image that rpm-ostree has installed. `timestamp` is the build time in Unix seconds.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct OstreeDeployment {
    #[serde(deserialize_with = "lenient")]
    booted: bool,
    #[serde(deserialize_with = "lenient")]
    staged: bool,
    #[serde(deserialize_with = "lenient")]
    version: Option<String>,
    #[serde(deserialize_with = "lenient")]
    checksum: Option<String>,
    #[serde(deserialize_with = "lenient")]
    base_checksum: Option<String>,
    #[serde(deserialize_with = "lenient")]
    container_image_reference: Option<String>,
    #[serde(deserialize_with = "lenient")]
    timestamp: Option<i64>,
}

/// The result of the last update check of rpm-ostree. Each advisory is an array that starts with
/// the ID and the kind, and that has the details at index 4.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct OstreeUpdate {
    #[serde(deserialize_with = "lenient")]
    ref_has_new_commit: bool,
    #[serde(deserialize_with = "lenient")]
    version: Option<String>,
    #[serde(deserialize_with = "lenient")]
    checksum: Option<String>,
    #[serde(deserialize_with = "lenient")]
    timestamp: Option<i64>,
    rpm_diff: Value,
    added_size: Value,
    #[serde(deserialize_with = "lenient_list")]
    advisories: Vec<Value>,
}

/// The details of an rpm-ostree advisory. Each reference is an array of a URL and a title.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AdvisoryDetails {
    #[serde(deserialize_with = "lenient_list")]
    cve_references: Vec<Value>,
}

/// Parses the output of `rpm-ostree status --json`.
fn parse_rpm_ostree(status: &Value) -> Option<ImageStatus> {
    let status: OstreeStatus = read_or_default(status);
    let deployments = &status.deployments;
    let booted = deployments.iter().find(|d| d.booted)?;
    let update = status.cached_update.as_ref();
    Some(ImageStatus {
        booted: ostree_image(booted),
        staged: deployments.iter().find(|d| d.staged).and_then(ostree_image),
        available: update.and_then(|update| cached_update(update, booted)),
        // rpm-ostree lists the deployments in boot order.
        rollback_queued: deployments
            .first()
            .is_some_and(|next| !next.booted && !next.staged),
    })
}

/// Returns the image of an rpm-ostree deployment. An image from a container registry gets no
/// checksum suffix, because rpm-ostree reports only the version of an available update for such
/// images.
fn ostree_image(deployment: &OstreeDeployment) -> Option<SystemImage> {
    let base_checksum = deployment.base_checksum.as_deref();
    let checksum = base_checksum.or(deployment.checksum.as_deref())?;
    let suffix = match deployment.container_image_reference {
        Some(_) => String::new(),
        None => short_checksum(checksum),
    };
    Some(SystemImage {
        package: image_package(deployment.version.as_deref(), &suffix)?,
        built: deployment
            .timestamp
            .and_then(|seconds| Timestamp::from_second(seconds).ok()),
        security: None,
    })
}

/// Returns the image that the last update check of rpm-ostree found. The format is `CachedUpdate`
/// from the D-Bus interface of rpm-ostree.
fn cached_update(update: &OstreeUpdate, booted: &OstreeDeployment) -> Option<SystemImage> {
    let (version, security) = (update.version.as_deref(), security_fix(update));
    if update.ref_has_new_commit {
        let checksum = short_checksum(update.checksum.as_deref()?);
        return Some(SystemImage {
            package: image_package(version, &checksum)?,
            built: update
                .timestamp
                .and_then(|seconds| Timestamp::from_second(seconds).ok()),
            security,
        });
    }
    // Without a new commit, the checksum and the timestamp in the update describe the booted image.
    let from_registry = booted.container_image_reference.is_some();
    let suffix = if from_registry && version != booted.version.as_deref() {
        String::new()
    } else {
        let diff = format!("{}{}", update.rpm_diff, update.added_size);
        let digest = Sha256::digest(diff.as_bytes());
        let digits: String = digest
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .take(6)
            .collect();
        format!("{DIFF_MARKER}{digits}")
    };
    Some(SystemImage {
        package: image_package(version, &suffix)?,
        built: None,
        security,
    })
}

/// Returns the security fixes in a cached rpm-ostree update. Security advisories have kind 1
/// (libdnf, `DnfAdvisoryKind`).
fn security_fix(update: &OstreeUpdate) -> Option<SecurityFix> {
    let security: Vec<_> = update.advisories.iter().filter(|a| a[1] == 1).collect();
    if security.is_empty() {
        return None;
    }
    let names = security.iter().flat_map(|advisory| {
        let details: AdvisoryDetails = read_or_default(&advisory[4]);
        let titles = details.cve_references.iter().filter_map(|r| r[1].as_str());
        let cves: BTreeSet<_> = titles
            .flat_map(str::split_whitespace)
            .filter(|word| word.starts_with("CVE-"))
            .map(str::to_owned)
            .collect();
        if cves.is_empty() {
            advisory[0]
                .as_str()
                .map(str::to_owned)
                .into_iter()
                .collect()
        } else {
            cves
        }
    });
    Some(SecurityFix::named(names))
}

/// The `status` in the output of `bootc status --format=json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BootcStatus {
    #[serde(deserialize_with = "lenient")]
    booted: BootEntry,
    #[serde(deserialize_with = "lenient")]
    staged: BootEntry,
    #[serde(deserialize_with = "lenient")]
    rollback_queued: bool,
}

/// An image that bootc has installed, and the last update that bootc found for that image.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BootEntry {
    #[serde(deserialize_with = "lenient")]
    image: BootcImage,
    #[serde(deserialize_with = "lenient")]
    cached_update: BootcImage,
}

/// A container image that bootc reports. `timestamp` is the build time in RFC 3339 format.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BootcImage {
    #[serde(deserialize_with = "lenient")]
    image_digest: Option<String>,
    #[serde(deserialize_with = "lenient")]
    version: Option<String>,
    #[serde(deserialize_with = "lenient")]
    timestamp: Option<String>,
}

/// Parses the output of `bootc status --format=json`.
fn parse_bootc(status: &Value) -> Option<ImageStatus> {
    let status: BootcStatus = status_of(status);
    let booted = &status.booted;
    let running = bootc_image(&booted.image)?;
    let is_newer = booted.cached_update.image_digest != booted.image.image_digest;
    let available = bootc_image(&booted.cached_update).filter(|_| is_newer);
    Some(ImageStatus {
        booted: Some(running),
        staged: bootc_image(&status.staged.image),
        available,
        rollback_queued: status.rollback_queued,
    })
}

fn bootc_image(image: &BootcImage) -> Option<SystemImage> {
    let digest = short_checksum(image.image_digest.as_deref()?);
    Some(SystemImage {
        package: image_package(image.version.as_deref(), &digest)?,
        built: image.timestamp.as_deref().and_then(|at| at.parse().ok()),
        security: None,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::host_access::tests::scripted;

    /// Returns a deployment in the JSON format of rpm-ostree 2026, reduced to the fields that
    /// identify an image.
    fn deployment(version: &str, checksum: &str, extra_fields: &Value) -> Value {
        let mut all = json!({
            "id": format!("fedora-coreos-{checksum}.0"), "osname": "fedora-coreos", "serial": 0, "booted": false, "staged": false,
            "version": version, "checksum": checksum, "timestamp": 1_764_547_200, "origin": "fedora:fedora/x86_64/coreos/stable",
            "requested-packages": [], "packages": [], "pinned": false, "unlocked": "none", "gpg-enabled": true,
        });
        all.as_object_mut()
            .unwrap()
            .extend(extra_fields.as_object().unwrap().clone());
        all
    }

    const OLD: &str = "01f074cc6cd88d8d2b43f821da692f2367c101eb4377802cb35092bde0ef02f7";
    const NEW: &str = "967b7b8d624e6d10ff51c2e81ef198fae966c567ac2e9b479771c693d0987949";

    fn rpm_ostree(deployments: &[&Value], cached: &Value) -> Value {
        json!({ "deployments": deployments, "transaction": null, "cached-update": cached, "update-driver": null })
    }

    /// Returns a fake host on which rpm-ostree and bootc print `status` as their status.
    fn host(root: &std::path::Path, status: &Value) -> HostAccess {
        fs::write(root.join("status.json"), status.to_string()).unwrap();
        let script = r#"echo "$(basename "$0") $*" >> calls
case "$*" in
  status*) cat status.json ;;
  "upgrade --check") exit $(cat code 2>/dev/null || echo 0) ;;
  upgrade) [ ! -e next.json ] || mv next.json status.json ;;
esac"#;
        scripted(
            root,
            &[
                ("rpm-ostree", script),
                ("bootc", script),
                ("ostree", script),
            ],
        )
    }

    fn calls(root: &std::path::Path) -> String {
        fs::read_to_string(root.join("calls")).unwrap_or_default()
    }

    #[test]
    fn parses_rpm_ostree_and_bootc_status() {
        let booted = deployment("42.20261101.3.0", OLD, &json!({ "booted": true }));
        let staged = deployment("42.20261201.3.0", NEW, &json!({ "staged": true }));
        let commit = json!({
            "osname": "fedora-coreos", "checksum": NEW, "version": "42.20261201.3.0", "timestamp": 1_764_547_200, "ref-has-new-commit": true,
            "advisories": [
                ["FEDORA-2026-1", 1, 3, ["openssl-3.5.5-1.fc42.x86_64"], { "cve_references": [["https://example.com/1", "CVE-2026-1234 openssl: a flaw"]] }],
                ["FEDORA-2026-2", 2, 0, ["bash-5.3-2.fc42.x86_64"], {}],
                ["FEDORA-2026-3", 1, 0, ["curl-8.17-2.fc42.x86_64"], {}],
            ],
        });
        let from_registry = json!({ "booted": true, "container-image-reference": "ostree-image-signed:docker://quay.io/fedora/fedora-coreos:stable" });
        let registry = deployment("42.20261101.3.0", OLD, &from_registry);
        let newer = |version: &str| json!({ "checksum": OLD, "version": version, "ref-has-new-commit": false, "added-size": 7 });
        let layered = json!({ "checksum": OLD, "version": "42.20261101.3.0", "ref-has-new-commit": false, "rpm-diff": { "upgraded": [] } });
        let bootc = |staged: &Value, cached: &Value, queued: bool| {
            let image = json!({
                "image": { "image": "quay.io/example/os:latest", "transport": "registry" }, "architecture": "amd64", "version": "stream10.20261101.0",
                "timestamp": "2026-11-01T12:00:00Z", "imageDigest": format!("sha256:{OLD}"),
            });
            json!({
                "apiVersion": "org.containers.bootc/v1", "kind": "BootcHost", "metadata": { "name": "host" },
                "status": { "staged": staged, "booted": { "image": image, "cachedUpdate": cached }, "rollback": null, "rollbackQueued": queued, "type": "bootcHost" },
            })
        };
        let update = json!({ "version": "stream10.20261201.0", "timestamp": "2026-12-01T12:00:00Z", "imageDigest": format!("sha256:{NEW}") });
        let same =
            json!({ "version": null, "timestamp": null, "imageDigest": format!("sha256:{OLD}") });
        let describe = |name: &str, status: Option<ImageStatus>| {
            let status = status.unwrap();
            let image = |image: Option<SystemImage>| {
                image.map_or("-".to_owned(), |i| {
                    let fixes = i.security.map(|fix| fix.names.join(" "));
                    format!(
                        "{}{}",
                        i.package,
                        fixes.map_or(String::new(), |f| format!(" ({f})"))
                    )
                })
            };
            let rollback = if status.rollback_queued {
                ", rollback queued"
            } else {
                ""
            };
            format!(
                "{name}: {}, staged {}, available {}{rollback}",
                image(status.booted),
                image(status.staged),
                image(status.available)
            )
        };
        let ostree = |name: &str, deployments: &[&Value], cached: &Value| {
            describe(name, parse_rpm_ostree(&rpm_ostree(deployments, cached)))
        };
        let all = [
            ostree("current", &[&booted], &Value::Null),
            ostree("newer", &[&booted], &commit),
            ostree("staged", &[&staged, &booted], &commit),
            ostree("layered", &[&booted], &layered),
            ostree("registry", &[&registry], &newer("42.20261201.3.0")),
            ostree(
                "registry, same version",
                &[&registry],
                &newer("42.20261101.3.0"),
            ),
            ostree(
                "rolled back",
                &[&deployment("41", NEW, &json!({})), &booted],
                &Value::Null,
            ),
            describe("bootc", parse_bootc(&bootc(&Value::Null, &same, false))),
            describe(
                "bootc newer",
                parse_bootc(&bootc(&Value::Null, &update, false)),
            ),
            describe(
                "bootc staged",
                parse_bootc(&bootc(&json!({ "image": update }), &update, false)),
            ),
            describe(
                "bootc rolled back",
                parse_bootc(&bootc(&Value::Null, &Value::Null, true)),
            ),
        ];
        insta::assert_snapshot!(all.join("\n"), @r"
        current: system-image=42.20261101.3.0+01f074cc6cd8, staged -, available -
        newer: system-image=42.20261101.3.0+01f074cc6cd8, staged -, available system-image=42.20261201.3.0+967b7b8d624e (CVE-2026-1234 FEDORA-2026-3)
        staged: system-image=42.20261101.3.0+01f074cc6cd8, staged system-image=42.20261201.3.0+967b7b8d624e, available system-image=42.20261201.3.0+967b7b8d624e (CVE-2026-1234 FEDORA-2026-3)
        layered: system-image=42.20261101.3.0+01f074cc6cd8, staged -, available system-image=42.20261101.3.0+diff.ecda85858fdf
        registry: system-image=42.20261101.3.0, staged -, available system-image=42.20261201.3.0
        registry, same version: system-image=42.20261101.3.0, staged -, available system-image=42.20261101.3.0+diff.ed05343aa8bb
        rolled back: system-image=42.20261101.3.0+01f074cc6cd8, staged -, available -, rollback queued
        bootc: system-image=0.stream10.20261101.0+01f074cc6cd8, staged -, available -
        bootc newer: system-image=0.stream10.20261101.0+01f074cc6cd8, staged -, available system-image=0.stream10.20261201.0+967b7b8d624e
        bootc staged: system-image=0.stream10.20261101.0+01f074cc6cd8, staged system-image=0.stream10.20261201.0+967b7b8d624e, available system-image=0.stream10.20261201.0+967b7b8d624e
        bootc rolled back: system-image=0.stream10.20261101.0+01f074cc6cd8, staged -, available -, rollback queued
        ");
        assert_eq!(parse_rpm_ostree(&json!({})), None);
        assert_eq!(
            parse_bootc(&json!({ "status": { "booted": null } })),
            None,
            "the host does not run an image"
        );
    }

    #[tokio::test]
    async fn stages_only_the_planned_image() {
        let root = tempfile::tempdir().unwrap();
        let updater = ImageUpdater::RpmOstree;
        let booted = deployment("42.1", OLD, &json!({ "booted": true }));
        let cached = json!({ "checksum": NEW, "version": "42.2", "ref-has-new-commit": true, "timestamp": 1_764_547_200 });
        let host = host(root.path(), &rpm_ostree(&[&booted], &cached));
        let found = updater.available(&host).await.unwrap();
        assert_eq!(found.len(), 1);
        let requested: BTreeSet<_> = found.into_iter().map(|upgrade| upgrade.package).collect();
        let transaction = updater.dry_run(&host, &requested).await.unwrap().unwrap();
        let stage = async |version: &str, checksum: &str| {
            let staged = deployment(version, checksum, &json!({ "staged": true }));
            let next = rpm_ostree(&[&staged, &booted], &Value::Null);
            fs::write(root.path().join("next.json"), next.to_string()).unwrap();
            updater.stage(&host, &transaction).await
        };
        stage("42.2", NEW).await.unwrap();
        assert!(
            updater
                .installed(&host)
                .await
                .unwrap()
                .is_superset(&requested)
        );
        assert!(!calls(root.path()).contains("undeploy"));
        let other = "aa11".repeat(16);
        let refused = stage("42.3", &other).await.unwrap_err();
        assert_eq!(refused.kind, engine::ErrorKind::Refused);
        assert!(calls(root.path()).contains("ostree admin undeploy 0"));
        assert!(updater.dry_run(&host, &requested).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn image_rollback_is_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let old = deployment("42.1", OLD, &json!({}));
        let booted = deployment("42.2", NEW, &json!({ "booted": true }));
        let status = |all: &[&Value]| rpm_ostree(all, &Value::Null);
        let access = host(root.path(), &status(&[&booted, &old]));
        ImageUpdater::RpmOstree.roll_back(&access).await.unwrap();
        assert_eq!(calls(root.path()).matches("rollback").count(), 1);
        host(root.path(), &status(&[&old, &booted]));
        ImageUpdater::RpmOstree.roll_back(&access).await.unwrap();
        assert_eq!(calls(root.path()).matches("rollback").count(), 1);
    }

    #[tokio::test]
    async fn no_available_image_is_not_an_error() {
        let root = tempfile::tempdir().unwrap();
        let booted = deployment("42.1", OLD, &json!({ "booted": true }));
        let host = host(root.path(), &rpm_ostree(&[&booted], &Value::Null));
        let check = async || ImageUpdater::RpmOstree.available(&host).await;
        fs::write(root.path().join("code"), "77").unwrap();
        assert!(check().await.unwrap().is_empty());
        fs::write(root.path().join("code"), "1").unwrap();
        assert!(check().await.is_err(), "exit code 1, e.g. under zincati");
    }
}
