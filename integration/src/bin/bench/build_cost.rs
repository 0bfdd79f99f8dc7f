//! The CPU time of `make` in a fresh copy of this repository, and the size of the binary.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::report::{Table, row};

use crate::binary::{TARGET_TRIPLE, baseline_path, release_binary};
use crate::compared::{Build, Compared, run_all};
use crate::local::run;
use crate::measure::cpu_time::CpuTime;
use crate::target::{Limit, Target, Unit};

/// The Git commit of the baseline, the older smartup build that the performance targets compare
/// with.
const BASELINE_COMMIT: &str = "97ce9c63daf4caeb14556a9d8a242771ae9ed105";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The environment variables that the build benchmark unsets, because the build would otherwise
/// reuse earlier results or inherit the caller's make flags.
const UNSET_VARIABLES: [&str; 3] = ["CARGO_TARGET_DIR", "RUSTC_WRAPPER", "MAKEFLAGS"];

/// The cost of one `make` in a fresh clone: the CPU time, the elapsed time and the size of the
/// binary.
#[derive(Debug)]
pub struct BuildCost {
    cpu_time: Duration,
    elapsed: Duration,
    bytes: u32,
}

impl BuildCost {
    fn cpu_minutes(&self) -> f64 {
        self.cpu_time.as_secs_f64() / 60.0
    }

    fn megabytes(&self) -> f64 {
        f64::from(self.bytes) / 1e6
    }
}

/// Builds the baseline commit and `HEAD`, and keeps the baseline binary for the other benchmarks.
///
/// # Errors
/// Fails if a build fails, or if the clone does not contain the baseline commit.
pub fn measure(results: &mut Compared<BuildCost>) -> Result<()> {
    if run(git().args(["diff", "--quiet", "HEAD"])).is_err() {
        eprintln!("warning: the build benchmark ignores uncommitted changes");
    }
    run_all([Build::Baseline, Build::Current], |build| {
        let directory = tempfile::tempdir()?;
        let tree = directory.path();
        let commit = match build {
            Build::Baseline => BASELINE_COMMIT,
            Build::Current => "HEAD",
        };
        export(commit, tree)?;
        results.push(build, make(tree)?);
        if build == Build::Baseline {
            let binary = release_binary(&tree.join("target"));
            run(Command::new("install")
                .arg("-D")
                .arg(binary)
                .arg(baseline_path()?))?;
        }
        Ok(())
    })
}

fn git() -> Command {
    let mut command = Command::new("git");
    command.current_dir(REPOSITORY);
    command
}

fn export(commit: &str, tree: &Path) -> Result<()> {
    let archive = tempfile::NamedTempFile::new()?;
    run(git()
        .args(["archive", "--format=tar", "--output"])
        .arg(archive.path())
        .arg(commit))?;
    run(Command::new("tar")
        .arg("-xf")
        .arg(archive.path())
        .current_dir(tree))
}

fn make(tree: &Path) -> Result<BuildCost> {
    let command = |name: &str| {
        let mut command = Command::new(name);
        command.current_dir(tree);
        for variable in UNSET_VARIABLES {
            command.env_remove(variable);
        }
        command
    };
    run(command("cargo").args(["fetch", "--target", TARGET_TRIPLE]))?;
    let (start, before) = (now(), CpuTime::of_self()?);
    run(&mut command("make"))?;
    let (end, after) = (now(), CpuTime::of_self()?);
    let binary = release_binary(&tree.join("target"));
    let metadata =
        std::fs::metadata(&binary).with_context(|| format!("cannot read {}", binary.display()))?;
    Ok(BuildCost {
        cpu_time: after.children.saturating_sub(before.children),
        elapsed: end.saturating_sub(start),
        bytes: u32::try_from(metadata.len())?,
    })
}

/// Returns the performance targets for the size of the release binary and for the CPU time of
/// `make`.
pub fn targets(results: &Compared<BuildCost>) -> Vec<Target> {
    vec![
        Target::of(
            "Size of the release binary",
            Unit::Megabytes,
            Limit::TimesBaseline(0.55),
            results,
            BuildCost::megabytes,
        ),
        Target::of(
            "CPU time of `make` in a fresh clone",
            Unit::Minutes,
            Limit::TimesBaseline(0.4),
            results,
            BuildCost::cpu_minutes,
        ),
    ]
}

/// Returns the report table of the build benchmark, with the CPU time, duration and binary size of
/// each build.
pub fn table(results: &Compared<BuildCost>) -> Table {
    Table {
        title: "`make` in a fresh clone",
        head: row(["Build", "CPU time", "Duration", "Size"]),
        rows: results.rows(|cost| {
            [
                Unit::Minutes.format(Some(cost.cpu_minutes())),
                Unit::Minutes.format(Some(cost.elapsed.as_secs_f64() / 60.0)),
                Unit::Megabytes.format(Some(cost.megabytes())),
            ]
        }),
    }
}
