//! The binaries that the benchmarks run.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// The path of the binary that `make` builds, relative to the Cargo directory `target`.
const RELEASE_BINARY: &str = "x86_64-unknown-linux-gnu/release/smartup";

fn target_directory() -> Result<PathBuf> {
    let executable = std::env::current_exe().context("cannot determine the path of this binary")?;
    executable
        .ancestors()
        .nth(2)
        .map(Path::to_owned)
        .context("this binary is not in a target directory")
}

/// The path and content of a statically linked executable that a benchmark runs, such as smartup or
/// kured.
#[derive(Debug)]
pub struct Binary {
    path: PathBuf,
    pub content: Vec<u8>,
}

impl Binary {
    /// Reads the smartup binary in `$SMARTUP_LAB_BIN`, or by default the result of `make`.
    pub fn find() -> Result<Self> {
        if let Some(path) = std::env::var_os("SMARTUP_LAB_BIN").filter(|path| !path.is_empty()) {
            return Self::read(Path::new(&path));
        }

        Self::read(&target_directory()?.join(RELEASE_BINARY))
            .context("the binary is missing; hint: run `make`")
    }

    pub fn read(path: &Path) -> Result<Self> {
        let content =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let path = std::path::absolute(path)?;
        Ok(Self { path, content })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the command line that runs the binary with `arguments` and the cluster config
    /// `file`.
    pub fn command<'a>(&'a self, arguments: &[&'a str], file: &'a Path) -> Vec<&'a OsStr> {
        let mut words = vec![self.path.as_os_str()];
        words.extend(arguments.iter().copied().map(OsStr::new));
        words.extend([OsStr::new("-f"), file.as_os_str()]);
        words
    }
}
