//! Runs one operation of the `updates-boot` crate in the lab's VM, so that a test needs no cluster.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, bail};
use system::Machine;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let machine = &Machine::local();

    let mut message = None;
    match arguments[..] {
        ["state"] => message = Some(format!("{:?}", updates_boot::state(machine)?)),
        ["no-fallback"] => message = updates_boot::inspect(machine).await?.no_fallback(false),
        ["protect"] => updates_boot::protect(machine).await?,
        ["arm", kernel, seconds] => {
            // The timer must reboot the host even if the command hangs.
            let timeout = Duration::from_secs(seconds.parse()?);
            updates_boot::arm(machine, kernel, timeout, "/bin/sleep infinity").await?;
        }
        ["confirm"] => updates_boot::confirm(machine).await?,
        ["release"] => updates_boot::release(machine).await?,
        ["restore"] => message = updates_boot::restore(machine).await?,
        _ => bail!("unknown operation: {arguments:?}"),
    }
    Ok(write!(
        std::io::stdout(),
        "{}",
        message.unwrap_or_default()
    )?)
}
