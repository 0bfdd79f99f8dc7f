//! Runs the contract of the simulated hosts on a lab host, so that the models match the real software.

#[path = "../../simulation/tests/scenarios/contract/checks.rs"]
mod checks;

use anyhow::{Result, ensure};
use k3s::K3sHost;

use crate::common::cluster;

/// The path of the test binary on the lab host.
const COPY: &str = "/root/smartup-contract";

#[test]
fn a_lab_server_meets_the_contract() -> Result<()> {
    // The checks act on the local host, so the test runs a copy of itself on a server.
    let binary = std::env::current_exe()?;
    if binary.as_os_str() == COPY {
        kubernetes::install_tls_provider();
        let checks = async { checks::check_server(&K3sHost::local().await?).await };
        return Ok(tokio::runtime::Runtime::new()?.block_on(Box::pin(checks))?);
    }

    let lab = cluster()?;
    let server = lab.host("h2")?;
    server.write(COPY, 0o755, std::fs::read(binary)?)?;
    let output = server.run([COPY, "--nocapture", "a_lab_server_meets_the_contract"])?;
    ensure!(output.contains(" 1 passed"), "{output}");
    Ok(())
}
