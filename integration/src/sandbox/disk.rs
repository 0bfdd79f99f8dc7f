//! The disk of a host. A disk consists of an overlay mount on the trees that all hosts share, and
//! of plain directories for data that cannot be stored on an overlay.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use system::{FileSystem, unescape_mount_field};

use crate::layout::{HostPlan, LabLayout, MAX_HOSTS, Segment};
use crate::util::random;
use crate::util::run::{feed, run};

/// The directories in a host's `/var/lib` that are bind-mounted from the machine's file system.
/// Containers use overlays too, and the upper directory of an overlay cannot be on another overlay.
pub(crate) const DIRECT: [&str; 4] = ["containerd", "kubelet", "etcd", "rancher"];

/// The directories of a host's disk that contain all data that the host has written.
pub(crate) const PARTS: [&str; 2] = ["upper", "direct"];

/// Returns the mount point of the host's root file system on the machine.
pub(crate) fn root(layout: &LabLayout, host: &str) -> PathBuf {
    layout.host(host).join("root")
}

/// Returns the directory on the machine that is mounted at `/var/lib/NAME` on the host.
pub(crate) fn direct(layout: &LabLayout, host: &str, name: &str) -> PathBuf {
    layout.host(host).join("direct").join(name)
}

/// Returns the upper directory of the host's overlay, which contains all differences from the
/// shared trees.
pub(crate) fn upper(layout: &LabLayout, host: &str) -> PathBuf {
    layout.host(host).join("upper")
}

/// Fails unless the file system of the lab has room for the disks of the hosts. `make` runs the
/// same check before the builds, which can use up that room.
pub(crate) fn check_space(layout: &LabLayout) -> Result<()> {
    let output = feed(
        Command::new("bash")
            .args(["-s", "--"])
            .arg(&layout.directory),
        include_bytes!("../../scripts/check-space"),
    )?;
    ensure!(
        output.status.success(),
        "{}; hint: free up space, or set SMARTUP_LAB_STATE to a directory on another file system",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Mounts the host's disk unless the disk is already mounted. Creates the disk if necessary.
pub(crate) fn mount(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let name = host.name();
    let root = root(layout, &name);
    if !root.exists() {
        create(layout, host).with_context(|| format!("cannot create the disk of {name}"))?;
    }
    if mounts_below(&root)?.is_empty() {
        let layers: Vec<String> = host
            .layers
            .iter()
            .map(|layer| layer.display().to_string())
            .collect();
        let (upper, work) = (upper(layout, &name), layout.host(&name).join("work"));
        let options = format!(
            "lowerdir={},upperdir={},workdir={}",
            layers.join(":"),
            upper.display(),
            work.display()
        );
        run(Command::new("mount")
            .args(["-t", "overlay", "overlay", "-o", &options])
            .arg(&root))?;
    }
    let k3s = direct(layout, &name, "rancher");
    if let Some(size) = host.k3s_disk
        && mounts_below(&k3s).is_ok_and(|mounts| mounts.is_empty())
    {
        run(Command::new("mount")
            .args([
                "-t",
                "tmpfs",
                "rancher",
                "-o",
                &format!("size={size}m,mode=755"),
            ])
            .arg(&k3s))?;
        fill_data_directory(layout, host)?;
    }
    Ok(())
}

/// Adds the files that pods need in the lab to the k3s data directory.
fn fill_data_directory(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    if host.real_k3s {
        restrict_oom_score(layout, host)?;
    }
    copy_images(layout, host)
}

/// Sets `restrict_oom_score_adj` for the containerd of a real k3s, as the stand-in does. The
/// machine can lack `CAP_SYS_RESOURCE`, in which case OOM scores cannot be lowered and no pod would
/// start.
fn restrict_oom_score(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let directory = "k3s/agent/etc/containerd/config-v3.toml.d";
    let directory = direct(layout, &host.name(), "rancher").join(directory);
    fs::create_dir_all(&directory)?;
    let drop_in = "[plugins.'io.containerd.cri.v1.runtime']\nrestrict_oom_score_adj = true\n";
    fs::write(directory.join("lab.toml"), drop_in).context("cannot write containerd's drop-in")
}

/// Copies the images of the lab's pods to the directory from which k3s imports images at startup.
/// The hosts cannot reach a registry.
fn copy_images(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let directory = direct(layout, &host.name(), "rancher").join("k3s/agent/images");
    for (source, target) in [("images.tar", "lab.tar"), ("coredns.tar", "coredns.tar")] {
        let in_layer = |layer: &PathBuf| layer.join("usr/share/lab").join(source);
        let Some(archive) = host.layers.iter().map(in_layer).find(|file| file.exists()) else {
            continue;
        };

        // Prefer a hard link, because a lab can have 100 hosts. A copy onto an existing link would
        // truncate the cached archive.
        let target = directory.join(target);
        fs::create_dir_all(&directory)?;
        if !target.exists() && fs::hard_link(&archive, &target).is_err() {
            fs::copy(&archive, &target)
                .with_context(|| format!("cannot copy {}", archive.display()))?;
        }

        // If this file exists, k3s imports only the images that have changed.
        fs::File::create(directory.join(".cache.json"))?;
    }
    Ok(())
}

pub(crate) fn wipe(layout: &LabLayout, host: &str) -> Result<()> {
    unmount(&layout.host(host))?;
    remove(&layout.host(host))
}

/// Unmounts every mount at or below `directory`.
pub(crate) fn unmount(directory: &Path) -> Result<()> {
    let mut mounts = mounts_below(directory)?;
    mounts.reverse();
    mounts
        .iter()
        .try_for_each(|mount| run(Command::new("umount").arg(mount)).map(drop))
}

/// Removes a directory recursively. Succeeds if the directory does not exist.
pub(crate) fn remove(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", directory.display()))
        }
        _ => Ok(()),
    }
}

fn mounts_below(directory: &Path) -> Result<Vec<PathBuf>> {
    // The kernel lists mount points without symbolic links, and with escaped spaces.
    let directory = match directory.canonicalize() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        resolved => resolved.with_context(|| format!("cannot resolve {}", directory.display()))?,
    };

    let mounts =
        fs::read_to_string("/proc/self/mountinfo").context("cannot read the machine's mounts")?;
    Ok(mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(|point| PathBuf::from(unescape_mount_field(point)))
        .filter(|point| point.starts_with(&directory))
        .collect())
}

fn create(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let name = host.name();
    let directory = layout.host(&name);
    let upper = upper(layout, &name);
    fs::create_dir_all(directory.join("work"))?;
    if upper.exists() {
        // The disk was copied from a template.
        return Ok(fs::create_dir(directory.join("root"))?);
    }
    fs::create_dir_all(&upper)?;
    for part in DIRECT {
        fs::create_dir_all(direct(layout, &name, part))?;
    }
    fill_data_directory(layout, host)?;
    write_file(&upper, "etc/hostname", 0o644, &format!("{name}\n"))?;
    write_file(
        &upper,
        "etc/machine-id",
        0o444,
        &format!("{}\n", random::hex::<16>()?),
    )?;
    ssh_key(&upper.join("etc/ssh/ssh_host_ed25519_key"), &name)?;
    // The root directory is created last, because its existence marks the disk as complete.
    fs::create_dir(directory.join("root"))?;
    Ok(())
}

/// Creates the overlay file system layer that all hosts of a lab share. The layer contains the
/// binaries under test and the lab's configuration files.
pub(crate) fn create_layer(
    layout: &LabLayout,
    hosts: &[HostPlan],
    binaries: &[(String, PathBuf)],
) -> Result<()> {
    let layer = layout.layer();
    fs::create_dir_all(&layer)?;
    ssh_key(&layout.key(), "lab")?;
    let (private, public) = (
        fs::read_to_string(layout.key())?,
        fs::read_to_string(layout.key().with_extension("pub"))?,
    );
    fs::create_dir_all(layer.join("root/.ssh"))?;
    write_file(&layer, "root/.ssh/authorized_keys", 0o600, &public)?;
    write_file(&layer, "root/.ssh/id_ed25519", 0o600, &private)?;
    write_file(&layer, "root/.ssh/id_ed25519.pub", 0o644, &public)?;
    write_file(
        &layer,
        "root/.ssh/config",
        0o600,
        "StrictHostKeyChecking accept-new\n",
    )?;
    for directory in ["root", "root/.ssh"] {
        fs::set_permissions(layer.join(directory), fs::Permissions::from_mode(0o700))?;
    }
    write_file(
        &layer,
        "etc/ssh/sshd_config.d/lab.conf",
        0o644,
        "UseDNS no\n",
    )?;
    write_file(
        &layer,
        "usr/lib/systemd/system/keepalived.service.d/lab.conf",
        0o644,
        &real_time_drop_in(),
    )?;
    write_file(&layer, "etc/hosts", 0o644, &hosts_file(hosts))?;
    write_file(
        &layer,
        "usr/lib/lab/init",
        0o755,
        include_str!("../init.sh"),
    )?;
    fs::create_dir_all(layer.join("usr/local/bin"))?;
    for (name, binary) in binaries {
        let target = layer.join("usr/local/bin").join(name);
        // Prefer a hard link, because a debug build is large. A link keeps the owner, and root must
        // own the binaries of a host.
        let belongs_to_root = fs::metadata(binary).is_ok_and(|meta| meta.uid() == 0);
        if !belongs_to_root || fs::hard_link(binary, &target).is_err() {
            let copy =
                |to: &mut fs::File| std::io::copy(&mut fs::File::open(binary)?, to).map(drop);
            FileSystem::local()
                .without_sync()
                .replace_file(&target, 0o755, copy)
                .with_context(|| format!("cannot copy {}", binary.display()))?;
        }
    }
    for part in DIRECT {
        fs::create_dir_all(layer.join("var/lib").join(part))?;
    }
    Ok(())
}

/// Returns a systemd drop-in that passes the host's real-time runtime on to keepalived. systemd
/// does not assign that runtime on cgroup v1 with real-time group scheduling.
fn real_time_drop_in() -> String {
    let groups = "for g in system.slice system.slice/%n";
    let grant =
        "cat /sys/fs/cgroup/cpu/cpu.rt_runtime_us >/sys/fs/cgroup/cpu/$$g/cpu.rt_runtime_us";
    format!("[Service]\nExecStartPre=+-/bin/sh -c '{groups}; do {grant}; done 2>/dev/null'\n")
}

fn hosts_file(hosts: &[HostPlan]) -> String {
    let mut text = String::from("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n");
    for number in 1..=MAX_HOSTS {
        let address = hosts
            .iter()
            .find(|host| host.number == number)
            .map_or(Segment::Main.host(number), HostPlan::address);
        text.extend([
            format!("{} h{number}\n", address.v4),
            format!("{} h{number}\n", address.v6),
        ]);
    }
    text
}

fn ssh_key(file: &Path, comment: &str) -> Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    run(Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", comment, "-f"])
        .arg(file))
    .map(drop)
}

fn write_file(tree: &Path, path: &str, mode: u32, content: &str) -> Result<()> {
    let file = tree.join(path);
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    let files = FileSystem::local().without_sync();
    Ok(files.write_atomically(&file, content.as_bytes(), mode)?)
}
