//! The binaries that the benchmarks run.

use std::ffi::OsStr;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

/// The target that `make` builds for.
pub const TARGET_TRIPLE: &str = "x86_64-unknown-linux-gnu";

/// Returns the path of the binary that `make` builds in the Cargo directory `target`.
pub fn release_binary(target: &Path) -> PathBuf {
    target.join(TARGET_TRIPLE).join("release/smartup")
}

/// Returns the path at which the build benchmark keeps the baseline binary.
pub fn baseline_path() -> Result<PathBuf> {
    Ok(target_directory()?.join("bench/baseline"))
}

fn target_directory() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot determine the path of this binary")?;
    own.ancestors()
        .nth(2)
        .map(Path::to_owned)
        .context("this binary is not in a target directory")
}

/// A static binary.
#[derive(Debug)]
pub struct Binary {
    path: PathBuf,
    /// All of it.
    pub content: Vec<u8>,
}

impl Binary {
    /// Reads the smartup binary that `make` built.
    pub fn find() -> Result<Self> {
        Self::read(&release_binary(&target_directory()?))
            .context("the release binary is missing; hint: run `make`")
    }

    /// Reads the baseline binary of the last build benchmark, if that file exists.
    pub fn find_baseline() -> Result<Option<Self>> {
        let path = baseline_path()?;
        path.exists().then(|| Self::read(&path)).transpose()
    }

    /// The binary at this path.
    pub fn read(path: &Path) -> Result<Self> {
        let content =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let path = std::path::absolute(path)?;
        Ok(Self { path, content })
    }

    /// Its command line with these arguments, for the cluster of this file.
    pub fn command<'a>(&'a self, arguments: &[&'a str], file: &'a Path) -> Vec<&'a OsStr> {
        let mut words = vec![self.path.as_os_str()];
        words.extend(arguments.iter().copied().map(OsStr::new));
        words.extend([OsStr::new("-f"), file.as_os_str()]);
        words
    }

    /// Its size as an archive, bytes.
    pub fn compressed(&self) -> Result<usize> {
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

    /// Seconds from the start to the end of `--version`, many times.
    pub fn starts(&self) -> Result<Vec<f64>> {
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
