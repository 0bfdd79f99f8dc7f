//! Runs one operation of the `boot` crate in the lab's VM, so that a test needs no cluster.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, bail};
use engine::Machine;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let machine = &Machine::local();

    let mut message = None;
    match arguments[..] {
        ["state"] => message = Some(format!("{:?}", boot::state(machine)?)),
        ["no-fallback"] => message = boot::inspect(machine).await?.no_fallback(false),
        ["protect"] => boot::protect(machine).await?,
        ["arm", kernel, seconds] => {
            boot::arm(machine, kernel, Duration::from_secs(seconds.parse()?)).await?;
        }
        ["confirm"] => boot::confirm(machine).await?,
        ["release"] => boot::release(machine).await?,
        ["restore"] => message = boot::restore(machine).await?,
        _ => bail!("unknown operation: {arguments:?}"),
    }
    Ok(write!(
        std::io::stdout(),
        "{}",
        message.unwrap_or_default()
    )?)
}
