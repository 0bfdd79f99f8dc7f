//! Handles the signals that stop a command.

use std::sync::OnceLock;

use system::{Error, Result};
use tokio_util::sync::CancellationToken;

/// Returns a token that is canceled on SIGINT (Ctrl-C) or SIGTERM, so that the current step can
/// finish before the command stops.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn stop_on_signal() -> Result<CancellationToken> {
    use tokio::signal::unix::{SignalKind, signal};
    let stop = CancellationToken::new();
    let listen = |kind| {
        signal(kind).map_err(|e| Error::failed("cannot install the signal handlers").because(e))
    };
    let mut int = listen(SignalKind::interrupt())?;
    let mut term = listen(SignalKind::terminate())?;
    let token = stop.clone();

    tokio::spawn(async move {
        tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
        token.cancel();
    });
    Ok(stop)
}

/// Returns the process-wide stop token. The first Ctrl-C cancels the token and lets the current
/// steps finish. The second Ctrl-C exits immediately with code 130.
pub fn stop_twice() -> Result<CancellationToken> {
    static STOP: OnceLock<CancellationToken> = OnceLock::new();
    if let Some(stop) = STOP.get() {
        return Ok(stop.clone());
    }

    let stop = stop_on_signal()?;
    let token = stop.clone();

    tokio::spawn(async move {
        token.cancelled().await;
        anstream::eprintln!(
            "stopping after the current steps finish (press Ctrl-C again to exit immediately)"
        );
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(130);
        }
    });

    Ok(STOP.get_or_init(|| stop).clone())
}
