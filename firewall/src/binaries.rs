//! Locates and runs the firewall binaries.

use std::time::Duration;

use system::{CommandOutput, Error, Machine, Result};

/// The path of `nft` on all supported distributions. The node daemon's unit names this path, also
/// before the package is installed.
pub const NFT: &str = "/usr/sbin/nft";
/// The directories that are searched for firewall binaries. A user's `PATH` may lack these
/// directories.
const DIRECTORIES: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/usr/local/sbin"];
/// The errors of `nft` for a missing table, and for a kernel without nftables. `nft` exits with 1
/// after every error, so only the text identifies the cause.
const NO_TABLE_ERRORS: [&str; 3] = [
    "No such file or directory",
    "not supported",
    "cache initialization failed: Invalid argument",
];
const NFT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path of a firewall binary in the standard system directories, or `None` if the
/// binary is not installed there. Ignores `PATH`.
pub(crate) fn find_binary(machine: &Machine, name: &str) -> Result<Option<String>> {
    for path in DIRECTORIES.map(|directory| format!("{directory}/{name}")) {
        if machine.fs.exists(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

pub(crate) fn has_nft(machine: &Machine) -> Result<bool> {
    machine.fs.exists(NFT)
}

/// Runs `nft`, and returns its output.
///
/// # Errors
/// Fails if `nft` is missing, or does not exit with 0 within 10 s.
pub(crate) async fn run_nft(machine: &Machine, args: &[&str]) -> Result<String> {
    let output = machine.run(NFT, args, NFT_TIMEOUT).await?;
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
pub(crate) async fn list_table(machine: &Machine, table: &str) -> Result<Option<String>> {
    let args = ["list", "table", "inet", table];
    let output = machine.run(NFT, &args, NFT_TIMEOUT).await?;
    if output.success() {
        Ok(Some(output.stdout))
    } else if NO_TABLE_ERRORS
        .iter()
        .any(|text| output.stderr.contains(text))
    {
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
