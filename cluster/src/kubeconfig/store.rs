//! Writes a kubeconfig under the same lock as kubectl, and keeps backups of the previous content.

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};

use system::{Context as _, Error, FileState, FileSystem, Result};

use super::admin::AdminAccess;
use super::merge::{MergeChange, MergeResult, merge_kubeconfig};

/// The maximum number of backups that are kept next to the kubeconfig.
const BACKUPS: usize = 3;

/// The result of merging the admin credentials into a kubeconfig file.
#[derive(Debug)]
pub struct StoreResult {
    /// The change to the cluster, user and context entries that smartup manages.
    pub change: MergeChange,
    /// The `current-context` of the file after the merge, if set.
    pub current: Option<String>,
    /// The path of the backup of the previous content. `None` if the file is new or unchanged.
    pub backup: Option<PathBuf>,
}

/// Merges `ours` into the kubeconfig at `path`, and creates the file if necessary. Follows symbolic
/// links. Writes nothing if the merge changes nothing.
///
/// The previous content is first saved as `<path>.smartup-backup` with mode 0600, because a merge
/// drops comments and formatting.
///
/// The file is replaced atomically, keeps its owner, and gets mode 0600. If the process runs as
/// root, a new file or directory gets the owner of its parent directory, so that sudo leaves no
/// root-owned files in a home directory.
///
/// # Errors
/// Fails if [`merge_kubeconfig`] fails, if the file cannot be read or written, or if another
/// process holds the lock. The file is unchanged after a failure.
pub fn store_kubeconfig(path: &Path, ours: &AdminAccess, use_context: bool) -> Result<StoreResult> {
    let (_, merged) = plan_merge(path, ours, use_context)?;
    if merged.change == MergeChange::None {
        return Ok(StoreResult {
            change: merged.change,
            current: merged.current,
            backup: None,
        });
    }

    create_directories(directory_of(path))?;
    let _lock = KubeconfigLock::acquire(path)?;

    // Merge again, because the file may have changed before the lock was acquired.
    let (
        old,
        MergeResult {
            text,
            change,
            current,
        },
    ) = plan_merge(path, ours, use_context)?;
    if change == MergeChange::None {
        return Ok(StoreResult {
            change,
            current,
            backup: None,
        });
    }

    let owner = match &old {
        Some(file) => Some((file.uid, file.gid)),
        None => owner_for_new(directory_of(path))?,
    };
    let mut real = path.to_owned();
    let mut backup = None;
    if let Some(file) = &old {
        real = fs::canonicalize(path).context(format!("cannot resolve {}", path.display()))?;
        backup = Some(write_backup(path, &file.content, owner)?);
    }

    replace_file(&real, text.as_bytes(), owner)?;
    Ok(StoreResult {
        change,
        current,
        backup,
    })
}

/// Returns the change that [`store_kubeconfig`] would make. Writes nothing.
///
/// # Errors
/// Fails if the file cannot be read or merged.
pub fn preview_store(path: &Path, ours: &AdminAccess, use_context: bool) -> Result<MergeChange> {
    Ok(plan_merge(path, ours, use_context)?.1.change)
}

/// Reads the kubeconfig and merges `ours` in memory. Returns the existing file, if any, and the
/// merge result.
fn plan_merge(
    path: &Path,
    ours: &AdminAccess,
    use_context: bool,
) -> Result<(Option<FileState>, MergeResult)> {
    let shown = path.display();

    match (fs::metadata(path), fs::symlink_metadata(path)) {
        (Ok(meta), _) if !meta.is_file() => {
            return Err(Error::invalid(format!("{shown} is not a regular file")));
        }
        (Ok(meta), _) => system::user_input::check_size(meta.len())
            .map_err(|e| Error::invalid(format!("cannot read {shown}")).because(e))?,
        (Err(e), Ok(link)) if e.kind() == ErrorKind::NotFound && link.is_symlink() => {
            return Err(
                Error::invalid(format!("{shown} is a broken symbolic link")).hint(
                    "delete the link, or create an empty file at the path that the link points \
                    to",
                ),
            );
        }
        _ => {}
    }

    let file = FileSystem::local().read_optional(path)?;
    let text = match &file {
        Some(f) => Some(
            std::str::from_utf8(&f.content)
                .map_err(|_| Error::invalid(format!("{shown} is not valid UTF-8")))?,
        ),
        None => None,
    };

    let merged = merge_kubeconfig(text, ours, use_context).map_err(|mut e| {
        e.message = format!("{shown}: {}", e.message);
        e
    })?;
    Ok((file, merged))
}

/// Rotates the existing backups, writes a new backup, and returns its path. If `path` is a symbolic
/// link, the backup is stored next to the link.
fn write_backup(path: &Path, content: &[u8], owner: Option<(u32, u32)>) -> Result<PathBuf> {
    for n in (1..BACKUPS).rev() {
        match fs::rename(backup_path(path, n - 1), backup_path(path, n)) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                return Err(e).context(format!(
                    "cannot rename {}",
                    backup_path(path, n - 1).display()
                ));
            }
            _ => {}
        }
    }
    replace_file(&backup_path(path, 0), content, owner)?;
    Ok(backup_path(path, 0))
}

/// Returns the path of backup number `n` of a file. Backup 0 is the newest.
fn backup_path(path: &Path, n: usize) -> PathBuf {
    match n {
        0 => sibling_path(path, ".smartup-backup"),
        _ => sibling_path(path, &format!(".smartup-backup.{n}")),
    }
}

fn sibling_path(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The kubeconfig lock that kubectl also uses (client-go, `clientcmd/config.go`). The lock is an
/// exclusively created `.lock` file next to the kubeconfig.
struct KubeconfigLock(PathBuf);

impl KubeconfigLock {
    fn acquire(path: &Path) -> Result<Self> {
        let lock = sibling_path(path, ".lock");
        match File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&lock)
        {
            Ok(_) => Ok(Self(lock)),
            Err(e) if e.kind() == ErrorKind::AlreadyExists => Err(Error::failed(format!(
                "{} is locked by another process: {} exists",
                path.display(),
                lock.display()
            ))
            .hint(
                "wait until the other process has finished, or delete the lock file if neither \
                 kubectl nor smartup is running. Then run the command again",
            )),
            Err(e) => Err(e).context(format!("cannot create {}", lock.display())),
        }
    }
}

impl Drop for KubeconfigLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Creates a directory and any missing parent directories with mode 0700.
fn create_directories(directory: &Path) -> Result<()> {
    let missing: Vec<&Path> = directory
        .ancestors()
        .take_while(|f| !f.as_os_str().is_empty() && !f.exists())
        .collect();
    for new in missing.into_iter().rev() {
        let owner = owner_for_new(directory_of(new))?;
        DirBuilder::new()
            .mode(0o700)
            .create(new)
            .and_then(|()| owner.map_or(Ok(()), |(uid, gid)| lchown(new, Some(uid), Some(gid))))
            .context(format!("cannot create directory {}", new.display()))?;
    }
    Ok(())
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Returns the UID and GID for a new entry in `directory`. If the process runs as root, the entry
/// gets the owner of the directory. Otherwise, returns `None`, and the entry belongs to the current
/// user.
fn owner_for_new(directory: &Path) -> Result<Option<(u32, u32)>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let meta = fs::metadata(directory).context(format!("cannot access {}", directory.display()))?;
    Ok(Some((meta.uid(), meta.gid())))
}

/// Atomically writes and syncs a file with mode 0600. The caller must hold the kubeconfig lock,
/// because the temporary file has a fixed name.
fn replace_file(path: &Path, content: &[u8], owner: Option<(u32, u32)>) -> Result<()> {
    FileSystem::local()
        .replace_file(path, 0o600, |file| {
            let meta = file.metadata()?;
            if let Some((uid, gid)) = owner
                && (meta.uid(), meta.gid()) != (uid, gid)
            {
                fchown(&*file, Some(uid), Some(gid))?;
            }
            file.write_all(content)
        })
        .context(format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::kubeconfig::EntryName;

    fn admin(ca_data: &str) -> AdminAccess {
        let text = format!(
            "clusters: [{{name: a, cluster: {{server: x, certificate-authority-data: {ca_data}}}}}]\nusers: [{{name: a, user: {{client-certificate-data: AAAA, \
             client-key-data: AAAA}}}}]\ncontexts: [{{name: a, context: {{cluster: a, user: a}}}}]\ncurrent-context: a\n"
        );
        AdminAccess::parse(
            &text,
            "https://10.0.0.10:9443".into(),
            EntryName::of_host(&"10.0.0.10".parse().unwrap()),
        )
        .map_err(|e| e.chain())
        .unwrap()
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<_> = directory
            .read_dir()
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_preview_writes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(".kube/config");
        let change = preview_store(&path, &admin("AAA1"), true).unwrap();
        assert_eq!(change, MergeChange::Added);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn creates_a_private_kubeconfig_without_leftover_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("home/.kube/config");
        let stored = store_kubeconfig(&path, &admin("AAA1"), false).unwrap();
        assert_eq!((stored.change, stored.backup), (MergeChange::Added, None));
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(names(path.parent().unwrap()), ["config"]);
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            admin("AAA1").expose().unwrap()
        );
    }

    #[test]
    fn rotates_backups_and_skips_an_unchanged_kubeconfig() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        fs::write(&path, "# zero\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let mut before = Vec::new();
        for ca_data in ["AAA1", "AAA2", "AAA3", "AAA4"] {
            before.push(fs::read_to_string(&path).unwrap());
            let stored = store_kubeconfig(&path, &admin(ca_data), false).unwrap();
            assert_eq!(
                stored.backup.as_deref(),
                Some(dir.path().join("config.smartup-backup").as_path())
            );
        }
        let all = [
            "config",
            "config.smartup-backup",
            "config.smartup-backup.1",
            "config.smartup-backup.2",
        ];
        assert_eq!(names(dir.path()), all);
        for (name, text) in all[1..].iter().zip(before.iter().rev()) {
            assert_eq!(
                (
                    fs::read_to_string(dir.path().join(name)).unwrap(),
                    mode(&dir.path().join(name))
                ),
                (text.clone(), 0o600)
            );
        }
        let inodes = || all.map(|name| fs::metadata(dir.path().join(name)).unwrap().ino());
        let inodes_before = inodes();
        let repeated = store_kubeconfig(&path, &admin("AAA4"), false).unwrap();
        assert_eq!(
            (repeated.change, repeated.backup),
            (MergeChange::None, None)
        );
        assert_eq!((inodes(), names(dir.path()).len()), (inodes_before, 4));
    }

    #[test]
    fn follows_symlinks_and_writes_nothing_on_error() {
        let dir = tempfile::tempdir().unwrap();
        let (path, real) = (dir.path().join("config"), dir.path().join("dotfiles/kube"));
        fs::create_dir(dir.path().join("dotfiles")).unwrap();
        symlink("dotfiles/kube", &path).unwrap();
        assert!(
            store_kubeconfig(&path, &admin("AAA1"), false)
                .unwrap_err()
                .chain()
                .contains("symbolic link")
        );
        fs::write(&real, "kind: Pod\n").unwrap();
        assert!(store_kubeconfig(&path, &admin("AAA1"), false).is_err());
        fs::write(&real, b"\xff").unwrap();
        assert!(store_kubeconfig(&path, &admin("AAA1"), false).is_err());
        assert_eq!(
            (names(dir.path()), names(real.parent().unwrap())),
            (
                vec!["config".to_owned(), "dotfiles".to_owned()],
                vec!["kube".to_owned()]
            )
        );
        fs::write(&real, "x: 1\nkind: Config\n").unwrap();
        store_kubeconfig(&path, &admin("AAA1"), false).unwrap();
        assert!(path.is_symlink() && fs::read_to_string(&real).unwrap().contains("\nx: 1\n"));
        assert_eq!(
            (mode(&real), names(real.parent().unwrap())),
            (0o600, vec!["kube".to_owned()])
        );
        assert_eq!(
            fs::read_to_string(dir.path().join("config.smartup-backup")).unwrap(),
            "x: 1\nkind: Config\n"
        );
        assert!(
            store_kubeconfig(dir.path(), &admin("AAA1"), false)
                .unwrap_err()
                .chain()
                .contains("is not a regular file")
        );
    }

    #[test]
    fn respects_and_releases_the_kubectl_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        fs::write(dir.path().join("config.lock"), "").unwrap();
        let e = store_kubeconfig(&path, &admin("AAA1"), false).unwrap_err();
        assert!(e.chain().contains("config.lock") && !path.exists());
        fs::remove_file(dir.path().join("config.lock")).unwrap();
        store_kubeconfig(&path, &admin("AAA1"), false).unwrap();
        assert_eq!(names(dir.path()), ["config"]);
    }

    #[test]
    fn a_broken_link_is_deleted_or_gets_an_empty_target() {
        for (keeps_link, remedy) in [(false, "delete the link"), (true, "create an empty file")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("config");
            symlink("target", &path).unwrap();
            let store = || store_kubeconfig(&path, &admin("AAA1"), false);
            assert!(store().unwrap_err().hint.unwrap().contains(remedy));

            if keeps_link {
                fs::write(dir.path().join("target"), "").unwrap();
            } else {
                fs::remove_file(&path).unwrap();
            }
            store().unwrap();

            assert_eq!(path.is_symlink(), keeps_link);
            assert!(fs::read_to_string(&path).unwrap().contains("AAA1"));
        }
    }

    mod external {
        use super::*;

        #[test]
        #[ignore = "requires root; `make e2e` runs this test"]
        fn root_preserves_file_owner_and_inherits_directory_owner() {
            let dir = tempfile::tempdir().unwrap();
            let owner = |path: &Path| fs::metadata(path).map(|m| (m.uid(), m.gid())).unwrap();
            std::os::unix::fs::chown(dir.path(), Some(1234), Some(1235)).unwrap();
            let path = dir.path().join(".kube/config");
            store_kubeconfig(&path, &admin("AAA1"), false).unwrap();
            assert_eq!(
                (owner(path.parent().unwrap()), owner(&path)),
                ((1234, 1235), (1234, 1235))
            );

            std::os::unix::fs::chown(&path, Some(77), Some(78)).unwrap();
            let backup = store_kubeconfig(&path, &admin("AAA2"), false)
                .unwrap()
                .backup
                .unwrap();
            assert_eq!((owner(&path), owner(&backup)), ((77, 78), (77, 78)));
        }
    }
}
