//! Runs the tools of the boot loaders.

use std::path::Path;
use std::time::Duration;

use system::{Error, Machine, Result};

/// A sync of the root file system after a large installation can take minutes.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the trimmed output of a command. Fails on a non-zero exit code.
pub(super) async fn run(machine: &Machine, binary: &str, args: &[&str]) -> Result<String> {
    let out = machine.run(binary, args, TIMEOUT).await?;
    if !out.success() {
        return Err(Error::failed(format!(
            "`{binary} {}` failed: {}",
            args.join(" "),
            out.last_lines(3)
        )));
    }
    Ok(out.stdout.trim().to_owned())
}

/// Writes out the file system of `path`. fsync(2) can leave a change in the journal, which a boot
/// loader does not read.
pub(super) async fn flush(machine: &Machine, path: &Path) -> Result<()> {
    run(machine, "sync", &["-f", &path.to_string_lossy()])
        .await
        .map(drop)
}

pub(crate) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
