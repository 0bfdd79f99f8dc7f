//! The binaries that the benchmarks run.

use std::ffi::OsStr;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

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
    /// The content of the binary file.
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

    /// Reads the binary at `path`.
    pub fn read(path: &Path) -> Result<Self> {
        let content =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let path = std::path::absolute(path)?;
        Ok(Self { path, content })
    }

    /// Returns the command line that runs the binary with `arguments` and the cluster config
    /// `file`.
    pub fn command<'a>(&'a self, arguments: &[&'a str], file: &'a Path) -> Vec<&'a OsStr> {
        let mut words = vec![self.path.as_os_str()];
        words.extend(arguments.iter().copied().map(OsStr::new));
        words.extend([OsStr::new("-f"), file.as_os_str()]);
        words
    }

    /// Returns the size of the binary in bytes after compression with `xz -9e`.
    pub fn compressed_size(&self) -> Result<usize> {
        let mut xz = Command::new("xz")
            .args(["-9e", "-c"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run xz")?;
        let mut stdin = xz.stdin.take().context("no pipe to xz")?;
        let output = std::thread::scope(|scope| {
            scope.spawn(move || stdin.write_all(&self.content));
            xz.wait_with_output()
        })?;
        ensure!(output.status.success(), "xz: {}", output.status);
        Ok(output.stdout.len())
    }

    /// Runs the binary with `--version` 51 times, and returns the duration of each run in seconds.
    pub fn startup_times(&self) -> Result<Vec<f64>> {
        let start = || {
            let start = Instant::now();
            let status = Command::new(&self.path)
                .arg("--version")
                .stdout(Stdio::null())
                .status()?;
            ensure!(
                status.success(),
                "{} --version: {status}",
                self.path.display()
            );
            Ok(start.elapsed().as_secs_f64())
        };
        (0..51).map(|_| start()).collect()
    }
}
