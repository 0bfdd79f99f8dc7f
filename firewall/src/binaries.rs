//! Locates and runs the firewall binaries.

use std::path::Path;
use std::time::Duration;

use engine::{CommandOutput, Error, Result, run_command};

/// The path of `nft` on all supported distributions. The node filter's unit names this path, also
/// before the package is installed.
pub(crate) const NFT: &str = "/usr/sbin/nft";
/// The directories that are searched for firewall binaries. A user's `PATH` may lack these
/// directories.
const DIRECTORIES: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/usr/local/sbin"];
const NFT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path of a firewall binary in the standard system directories, or `None` if the
/// binary is not installed there. Ignores `PATH`.
pub(crate) fn find_binary(name: &str) -> Option<String> {
    DIRECTORIES
        .iter()
        .map(|directory| format!("{directory}/{name}"))
        .find(|path| Path::new(path).exists())
}

/// Returns true if the binary [`NFT`] exists.
pub(crate) fn has_nft() -> bool {
    Path::new(NFT).exists()
}

/// Runs `nft`, and returns its output.
///
/// # Errors
/// Fails if `nft` is missing, or does not exit with 0 within 10 s.
pub(crate) async fn run_nft(args: &[&str]) -> Result<String> {
    let output = run_command(NFT, args, NFT_TIMEOUT).await?;
    if output.success() {
        Ok(output.stdout)
    } else {
        Err(command_error("nft", args, &output))
    }
}

/// Returns the output of `nft list table` for an nftables table of the family `inet`, or `None` if
/// the kernel has no such table.
///
/// # Errors
/// Fails if `nft` is missing, or cannot read the ruleset.
pub(crate) async fn list_table(table: &str) -> Result<Option<String>> {
    let args = ["list", "table", "inet", table];
    let output = run_command(NFT, &args, NFT_TIMEOUT).await?;
    if output.success() {
        Ok(Some(output.stdout))
    } else if output.stderr.contains("No such file or directory") {
        // nft exits with 1 after every error. Only the text identifies ENOENT.
        Ok(None)
    } else {
        Err(command_error("nft", &args, &output))
    }
}

/// Returns the error for a command that did not exit with 0.
pub(crate) fn command_error(binary: &str, args: &[&str], output: &CommandOutput) -> Error {
    Error::failed(format!(
        "`{binary} {}` failed: {}",
        args.join(" "),
        output.last_lines(3)
    ))
}
