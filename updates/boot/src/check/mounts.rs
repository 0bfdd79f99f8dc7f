//! Finds mounts with data that the next boot would not restore.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use system::{Context as _, FileSystem, Machine, Mount, Result, if_found};

use super::BootProblem;
use super::fstab::FstabEntry;
use super::systemctl::{QUERY_TIMEOUT, active_since, is_started_by_boot, show};

/// The file systems in which the kernel mounts a nested export on the first access.
const SHARE_TYPES: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];
/// The directories whose unit files do not survive a reboot. Generators run again at boot.
const VOLATILE_UNIT_DIRECTORIES: [&str; 2] = ["/run/systemd/transient", "/run/systemd/system"];
/// The source of the mount that represents an automount unit.
const SYSTEMD_AUTOMOUNT: &str = "systemd-1";

/// Returns a finding for each mount at, above or below `directories` that the next boot would not
/// restore. Follows symbolic links in `directories`.
pub async fn temporary_mounts(
    machine: &Machine,
    directories: &[PathBuf],
) -> Result<Vec<BootProblem>> {
    if directories.is_empty() {
        return Ok(Vec::new());
    }
    let mut mounts = machine.fs.mounts()?;
    let table = mounts.clone();
    mounts.retain(|mount| mount.point != "/" && !is_bound_to_itself(mount, &table));
    // The initrd of Flatcar mounts this overlay.
    mounts.retain(|mount| mount.point != "/etc" || mount.fs_type != "overlay");
    if mounts.is_empty() {
        return Ok(Vec::new());
    }

    let fstab = FstabEntry::read_all(machine)?;
    let (files, directories) = (machine.fs.clone(), directories.to_vec());
    let resolve = move || Layout::resolve(&files, mounts, fstab, &directories);
    let layout = run_detached(QUERY_TIMEOUT, resolve).await?;

    let mut findings = Vec::new();
    for point in &layout.needed {
        if !layout.is_restored(machine, point).await? {
            findings.push(BootProblem {
                problem: format!(
                    "Kubernetes needs the mount {point}, which the next boot would not restore"
                ),
                remedy:
                    "add the mount to /etc/fstab with an existing device and without the option \
                         noauto, or enable a mount unit, and run `systemctl daemon-reload`"
                        .into(),
            });
        }
    }
    Ok(findings)
}

/// Runs `work`, which can block forever on an unreachable share. Unlike a blocking task of tokio, a
/// detached thread does not keep the process from exiting.
async fn run_detached<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    const FAILURE: &str = "cannot resolve the paths of the mounts that Kubernetes needs";

    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(work())))
        .context(FAILURE)?;
    let result = tokio::time::timeout(timeout, receiver).await;
    result.context(FAILURE)?.context(FAILURE)?
}

/// The mounts of a host and their configuration, with resolved symbolic links.
struct Layout {
    mounts: Vec<Mount>,
    /// The entries that the boot can mount.
    fstab: Vec<FstabEntry>,
    /// The mount points of the entries whose device does not exist.
    without_device: Vec<String>,
    /// The mount points that Kubernetes needs.
    needed: BTreeSet<String>,
}

impl Layout {
    fn resolve(
        files: &FileSystem,
        mounts: Vec<Mount>,
        entries: Vec<FstabEntry>,
        directories: &[PathBuf],
    ) -> Result<Self> {
        let mut needed: BTreeSet<String> = BTreeSet::new();
        for directory in directories {
            needed.extend(mount_points_above(files, &mounts, directory)?);
            if let Some(resolved) = resolve_existing(files, directory)? {
                let below = mounts
                    .iter()
                    .filter(|mount| has_data_below(mount, &resolved));
                needed.extend(below.map(|mount| mount.point.clone()));
            }
        }

        let (mut fstab, mut without_device) = (Vec::new(), Vec::new());
        for mut entry in entries {
            entry.target = canonical_name(files, &mounts, &entry.target);
            if let Some(device) = entry.device()
                && !files.exists(device)?
            {
                without_device.push(entry.target);
            } else if entry.is_activated_at_boot() {
                fstab.push(entry);
            }
        }

        // A bind mount also needs the mounts on the way to its source. A mount below the source
        // matters only through its copy below the target.
        for entry in &mut fstab {
            if is_bind(entry) && needed.contains(&entry.target) {
                needed.extend(mount_points_above(
                    files,
                    &mounts,
                    Path::new(&entry.source),
                )?);
                entry.source = canonical_name(files, &mounts, &entry.source);
            }
        }

        Ok(Self {
            mounts,
            fstab,
            without_device,
            needed,
        })
    }

    /// Returns true if the boot restores the mount at `point`, or a mount from which the kernel
    /// derives that mount.
    async fn is_restored(&self, machine: &Machine, point: &str) -> Result<bool> {
        let mut origins = BTreeSet::from([point]);
        for mount in self.mounts.iter().filter(|mount| mount.point == point) {
            for other in &self.mounts {
                if self.is_copy(mount, other) || is_nested_export(mount, other) {
                    origins.insert(other.point.as_str());
                }
            }
        }

        for origin in origins {
            let lacks_device = self.without_device.iter().any(|target| target == origin);
            if self.fstab.iter().any(|entry| entry.target == origin)
                || has_own_mounter(&self.mounts, origin)
                || has_boot_unit(machine, origin, lacks_device).await?
                || is_from_container_manager(machine, origin).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if a bind mount has propagated one of the two mounts to the place of the other.
    fn is_copy(&self, mount: &Mount, other: &Mount) -> bool {
        let is_mirrored = |here: &str, there: &str| {
            path_below(&mount.point, here)
                .is_some_and(|path| Path::new(there).join(path) == Path::new(&other.point))
        };

        mount.source == other.source
            && self
                .fstab
                .iter()
                .filter(|entry| is_bind(entry))
                .any(|bind| {
                    is_mirrored(&bind.source, &bind.target)
                        || is_mirrored(&bind.target, &bind.source)
                })
    }
}

/// Returns true if `mount` shows the directory that it covers, and thus has no data of its own. CRI-O
/// and Docker create such mounts at each start, to change the propagation of the mounts below.
fn is_bound_to_itself(mount: &Mount, table: &[Mount]) -> bool {
    let above = (table.iter())
        .filter_map(|other| Some((other, path_below(&mount.point, &other.point)?)))
        .max_by_key(|(other, _)| other.point.len());

    above.is_some_and(|(other, path)| {
        other.source == mount.source && Path::new(&other.root).join(path) == Path::new(&mount.root)
    })
}

fn is_bind(entry: &FstabEntry) -> bool {
    entry.has_option("bind") || entry.has_option("rbind")
}

/// Returns true if `mount` has the same place below `share` on the host as on the file server.
fn is_nested_export(mount: &Mount, share: &Mount) -> bool {
    SHARE_TYPES.contains(&share.fs_type.as_str())
        && path_below(&mount.point, &share.point)
            .is_some_and(|path| Path::new(&share.source).join(path) == Path::new(&mount.source))
}

/// Returns `path` relative to `directory`, or `None` unless `path` is strictly below `directory`.
fn path_below<'a>(path: &'a str, directory: &str) -> Option<&'a Path> {
    let relative = Path::new(path).strip_prefix(directory).ok()?;
    (!relative.as_os_str().is_empty()).then_some(relative)
}

fn resolve_existing(files: &FileSystem, path: &Path) -> Result<Option<PathBuf>> {
    if_found(files.canonicalize(path)).context(format!("cannot resolve {}", path.display()))
}

/// Resolves the symbolic links in `path`, if possible. Does not access a mount point, which can
/// belong to an unrelated share that is unreachable.
fn canonical_name(files: &FileSystem, mounts: &[Mount], path: &str) -> String {
    let given = Path::new(path);
    if let Some(mount) = mounts.iter().find(|mount| Path::new(&mount.point) == given) {
        return mount.point.clone();
    }
    match files.canonicalize(given) {
        Ok(resolved) if given.is_absolute() => resolved.to_string_lossy().into_owned(),
        _ => path.to_owned(),
    }
}

/// Returns the mount points at `directory` and on the way to `directory`.
fn mount_points_above(
    files: &FileSystem,
    mounts: &[Mount],
    directory: &Path,
) -> Result<Vec<String>> {
    let mut points = Vec::new();
    // A symbolic link and its target can be on different mounts.
    for path in directory.ancestors() {
        if let Some(resolved) = resolve_existing(files, path)? {
            let above = mounts
                .iter()
                .filter(|mount| resolved.starts_with(&mount.point));
            points.extend(above.map(|mount| mount.point.clone()));
        }
    }
    Ok(points)
}

/// Returns true if `mount` is below `directory`, and belongs to neither a pod nor a container.
fn has_data_below(mount: &Mount, directory: &Path) -> bool {
    let relative = Path::new(&mount.point).strip_prefix(directory);
    let Some(parents) = relative.ok().and_then(Path::parent) else {
        return false;
    };

    let is_for_pod = parents.iter().any(|name| {
        let name = name.to_string_lossy();
        matches!(&*name, "pods" | "plugins" | "tmpmounts") || name.starts_with("io.containerd.")
    });
    let is_virtual = matches!(
        mount.fs_type.as_str(),
        "fuse.fuse-overlayfs" | "nsfs" | "overlay" | "tmpfs"
    );
    !is_for_pod && !is_virtual
}

/// Returns true if ZFS or automount(8) manages the mount. systemd has no configuration for either.
fn has_own_mounter(mounts: &[Mount], point: &str) -> bool {
    mounts.iter().any(|mount| match mount.fs_type.as_str() {
        "zfs" => mount.point == point,
        "autofs" => mount.source != SYSTEMD_AUTOMOUNT && Path::new(point).starts_with(&mount.point),
        _ => false,
    })
}

/// Returns true if the mount has a unit file that survives a reboot, and the boot starts that unit.
/// For example, `RequiresMountsFor` in an enabled service also starts a `noauto` entry.
/// `lacks_device` is true if the mount has an entry in `/etc/fstab` whose device does not exist.
async fn has_boot_unit(machine: &Machine, point: &str, lacks_device: bool) -> Result<bool> {
    let file = show(machine, "FragmentPath", &[point]).await?;
    let is_volatile = VOLATILE_UNIT_DIRECTORIES
        .iter()
        .any(|directory| Path::new(&file).starts_with(directory));
    if file.is_empty() || is_volatile {
        return Ok(false);
    }

    // systemd keeps the unit of a deleted entry until the next reload.
    if show(machine, "SourcePath", &[point]).await? == "/etc/fstab"
        && (lacks_device || show(machine, "NeedDaemonReload", &[point]).await? == "yes")
    {
        return Ok(false);
    }

    is_started_by_boot(machine, point).await
}

/// Returns true if the host is a container that already had the mount during its early boot. The
/// configuration of such a mount is outside the container.
async fn is_from_container_manager(machine: &Machine, point: &str) -> Result<bool> {
    let detection = machine
        .run("systemd-detect-virt", &["--container"], QUERY_TIMEOUT)
        .await?;
    if !detection.success() {
        return Ok(false);
    }

    Ok(active_since(machine, point).await? <= active_since(machine, "sysinit.target").await?)
}

#[cfg(test)]
mod tests;
