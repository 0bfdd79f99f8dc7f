//! Injects random faults for one minute into a cluster under continuous writes. `make soak` runs
//! the same test for 20 minutes.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
fn a_minute_of_random_faults() -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_soak"))
        .args(["--minutes", "1", "--most", "10"])
        .status()?;
    ensure!(status.success(), "soak: {status}; see the errors above");
    Ok(())
}
