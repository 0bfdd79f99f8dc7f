//! The files of a host, below a root directory.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::Read as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use rustix::process::{getegid, geteuid};

use super::host_root::HostRoot;
use crate::platform::OpenMode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The access reads content, metadata or directory entries.
    Read,
    /// The access creates, modifies or removes a file or a directory.
    Change,
}

/// A function that receives the host path before each access. An error fails the access.
pub type Interceptor = Arc<dyn Fn(Access, &Path) -> io::Result<()> + Send + Sync>;

/// The files of a host. All methods take and return paths as the host sees them.
///
/// A method that returns [`io::Result`] behaves like the function of [`std::fs`] with that name.
#[derive(Clone)]
pub struct FileSystem {
    /// The root directory of the host, or `None` for the root directory of this process.
    root: Option<Arc<HostRoot>>,
    /// The real user ID and group ID that the host sees as root.
    superuser: (u32, u32),
    is_durable: bool,
    is_read_only: bool,
    interceptor: Option<Interceptor>,
}

impl fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileSystem").field(&self.root()).finish()
    }
}

impl FileSystem {
    /// Returns the files of this process. A relative path starts at the working directory.
    pub fn local() -> Self {
        Self::at("/")
    }

    /// Returns the files below `root`. Symbolic links resolve as in a chroot. Unless `root` is `/`,
    /// the user of this process is mapped to the host's root user, as in a user namespace.
    pub fn at(root: impl AsRef<Path>) -> Self {
        let root = Some(root.as_ref()).filter(|root| *root != Path::new("/"));
        let superuser = if root.is_none() || geteuid().is_root() {
            (0, 0)
        } else {
            (geteuid().as_raw(), getegid().as_raw())
        };

        Self {
            root: root.map(HostRoot::new).map(Arc::new),
            superuser,
            is_durable: true,
            is_read_only: false,
            interceptor: None,
        }
    }

    /// Sets the function that sees each access and can fail the access.
    #[must_use]
    pub fn with_interceptor(mut self, interceptor: Interceptor) -> Self {
        self.interceptor = Some(interceptor);
        self
    }

    /// Makes every change fail.
    pub(crate) fn read_only(mut self) -> Self {
        self.is_read_only = true;
        self
    }

    /// Skips fsync(2), for files that do not have to survive a power loss.
    #[must_use]
    pub fn without_sync(mut self) -> Self {
        self.is_durable = false;
        self
    }

    pub fn root(&self) -> &Path {
        self.root.as_ref().map_or(Path::new("/"), |root| &root.path)
    }

    /// Returns the real path of a file, for a library that reads the file.
    pub fn path_for_read(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.intercept(Access::Read, path.as_ref())?;
        Ok(self.real_path(path.as_ref()))
    }

    /// Returns the real path of a file, for a library that changes the file.
    pub fn path_for_write(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.intercept(Access::Change, path.as_ref())?;
        Ok(self.real_path(path.as_ref()))
    }

    /// Returns the real path for an access that does not follow a link in the last component.
    pub(super) fn entry_for(&self, access: Access, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.intercept(access, path.as_ref())?;
        Ok(self.real_entry(path.as_ref()))
    }

    pub(crate) fn intercept(&self, access: Access, path: &Path) -> io::Result<()> {
        if self.is_read_only && matches!(access, Access::Change) {
            return Err(io::Error::other("a dry run must not change files"));
        }

        match &self.interceptor {
            Some(interceptor) => interceptor(access, path),
            None => Ok(()),
        }
    }

    /// Starts a read access. Returns `None` if the caller must resolve the path.
    fn open_directly(&self, path: &Path, mode: OpenMode) -> io::Result<Option<File>> {
        self.intercept(Access::Read, path)?;
        self.root
            .as_ref()
            .and_then(|root| root.open(path, mode))
            .transpose()
    }

    fn real_path(&self, path: &Path) -> PathBuf {
        match &self.root {
            Some(root) => root.resolve(path),
            None => path.to_owned(),
        }
    }

    fn real_entry(&self, path: &Path) -> PathBuf {
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => self.real_path(parent).join(name),
            _ => self.real_path(path),
        }
    }

    /// Returns the user ID and the group ID of a file, as the host sees them.
    pub fn owner(&self, metadata: &Metadata) -> (u32, u32) {
        self.map_owner((metadata.uid(), metadata.gid()))
    }

    /// Converts an owner between real IDs and the host's IDs, in either direction.
    pub(super) fn map_owner(&self, (uid, gid): (u32, u32)) -> (u32, u32) {
        let swap = |id, superuser| match id {
            0 => superuser,
            _ if id == superuser => 0,
            _ => id,
        };
        (swap(uid, self.superuser.0), swap(gid, self.superuser.1))
    }

    /// Makes the content and the metadata of an open file durable.
    pub fn sync(&self, file: &File) -> io::Result<()> {
        if self.is_durable {
            file.sync_all()?;
        }
        Ok(())
    }

    /// Makes the creation, renaming or removal of `path` durable.
    pub fn sync_parent(&self, path: impl AsRef<Path>) -> io::Result<()> {
        if !self.is_durable {
            return Ok(());
        }

        // The parent of a bare file name is the empty path.
        let parent = Path::new(".").join(path.as_ref().parent().unwrap_or(Path::new("/")));
        File::open(self.real_path(&parent))?.sync_all()
    }

    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open(path)?.read_to_end(&mut content)?;
        Ok(content)
    }

    pub fn read_to_string(&self, path: impl AsRef<Path>) -> io::Result<String> {
        let mut text = String::new();
        self.open(path)?.read_to_string(&mut text)?;
        Ok(text)
    }

    /// Writes a file in place. The write is neither atomic nor durable.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
        fs::write(self.path_for_write(path)?, content)
    }

    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        let path = path.as_ref();
        self.open_directly(path, OpenMode::Read)?
            .map_or_else(|| File::open(self.real_path(path)), Ok)
    }

    /// Opens a file that the caller creates or changes.
    pub fn open_with(&self, path: impl AsRef<Path>, options: &OpenOptions) -> io::Result<File> {
        options.open(self.path_for_write(path)?)
    }

    /// Returns the metadata of a file. Use [`Self::owner`] to read the owner from the result.
    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        match self.open_directly(path.as_ref(), OpenMode::Path)? {
            Some(file) => file.metadata(),
            None => fs::metadata(self.real_path(path.as_ref())),
        }
    }

    /// Returns the metadata of a file, without following a link in the last component.
    pub fn symlink_metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        match self.open_directly(path.as_ref(), OpenMode::Path)? {
            Some(file) => file.metadata(),
            None => fs::symlink_metadata(self.real_entry(path.as_ref())),
        }
    }

    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        fs::read_link(self.entry_for(Access::Read, path)?)
    }

    /// Returns the absolute path of an existing file, with all symbolic links resolved.
    pub fn canonicalize(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let real = self.path_for_read(path)?;
        let Some(root) = &self.root else {
            return fs::canonicalize(real);
        };

        fs::metadata(&real)?;
        let inside = real.strip_prefix(&root.path).map_err(io::Error::other)?;
        Ok(Path::new("/").join(inside))
    }

    /// Creates a directory whose parent exists.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        fs::create_dir(self.entry_for(Access::Change, path)?)
    }

    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        fs::create_dir_all(self.path_for_write(path)?)
    }

    /// Creates a directory and its missing parents with mode 0700.
    pub fn create_private_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let real = self.path_for_write(path)?;
        DirBuilder::new().recursive(true).mode(0o700).create(real)
    }

    pub fn remove_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        fs::remove_dir(self.entry_for(Access::Change, path)?)
    }

    /// Removes a directory with its content. Unlike [`Self::remove_tree`], crosses mount points.
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        fs::remove_dir_all(self.entry_for(Access::Change, path)?)
    }

    /// Renames a file or a directory. The interceptor sees a change of `from`.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        fs::rename(
            self.entry_for(Access::Change, from)?,
            self.real_entry(to.as_ref()),
        )
    }

    /// Copies the content and the mode of a file. Returns the number of bytes.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
        fs::copy(self.path_for_read(from)?, self.path_for_write(to)?)
    }

    /// Creates `link` as another name of the file `original`. Fails on a host with SELinux, because
    /// a relabeling would give both paths the label of either path.
    pub fn hard_link(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        if self
            .exists("/sys/fs/selinux/enforce")
            .map_err(|e| io::Error::other(e.chain()))?
        {
            return Err(io::ErrorKind::Unsupported.into());
        }

        fs::hard_link(
            self.real_entry(original.as_ref()),
            self.entry_for(Access::Change, link)?,
        )
    }

    pub fn symlink(&self, target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        std::os::unix::fs::symlink(target, self.entry_for(Access::Change, link)?)
    }

    pub fn set_permissions(&self, path: impl AsRef<Path>, mode: Permissions) -> io::Result<()> {
        fs::set_permissions(self.path_for_write(path)?, mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_parent_components_stay_below_the_root() {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path());
        fs.create_dir_all("/disk/data").unwrap();
        fs.symlink("/disk", "/absolute").unwrap();
        fs.symlink("../../absolute/data", "/relative").unwrap();

        fs.write("/../relative/file", "x").unwrap();

        assert!(root.path().join("disk/data/file").exists());
        assert_eq!(
            fs.canonicalize("/relative").unwrap(),
            Path::new("/disk/data")
        );
        assert_eq!(
            fs.entries("/relative").unwrap(),
            [Path::new("/relative/file")]
        );
        fs.remove_file("/absolute").unwrap();
        assert!(fs.is_dir("/disk").unwrap());
    }

    #[test]
    fn the_user_of_this_process_is_root_below_another_root() {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path());
        fs.write("/file", "").unwrap();

        assert_eq!(fs.owner(&fs.metadata("/file").unwrap()), (0, 0));
    }

    #[test]
    fn a_failed_read_is_not_a_missing_file() {
        let fs =
            FileSystem::local().with_interceptor(Arc::new(|_, _| Err(io::Error::other("EIO"))));

        assert!(fs.exists("/none").is_err());
        assert!(fs.entries("/none").is_err());
        assert!(fs.read_text("/none").is_err());
        assert!(fs.read_optional("/none").is_err());
    }

    #[test]
    fn no_hard_link_is_created_if_the_state_of_selinux_is_unknown() {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path()).with_interceptor(Arc::new(|_, path| {
            if path.starts_with("/sys") {
                return Err(io::Error::other("EIO"));
            }
            Ok(())
        }));
        fs.write("/original", "").unwrap();

        fs.hard_link("/original", "/link").unwrap_err();
    }
}
