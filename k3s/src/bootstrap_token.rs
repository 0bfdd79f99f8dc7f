//! Tokens that let agents in for a while, and can be revoked one by one: `k3s token`.

use std::time::Duration;

use cluster::JoinToken;
use engine::{Error, Result, run_command};

use crate::host_binary;

/// Time for which a new one lets agents in, in Go's form: a day, as with kubeadm.
const LIFETIME: &str = "24h";
/// k3s asks the API, which may be on its way from one server to another.
const LIMIT: Duration = Duration::from_secs(30);

/// Has this server's k3s make a bootstrap token, in the long form. None where k3s is too old to
/// know them (before 1.24.11, 1.25.7 and 1.26.2).
///
/// # Errors
/// When the API does not take it.
pub async fn create_bootstrap_token() -> Result<Option<JoinToken>> {
    let k3s = host_binary()?;
    let args = [
        "token",
        "create",
        "--ttl",
        LIFETIME,
        "--description",
        "smartup ticket",
    ];
    let out = run_command(&k3s.to_string_lossy(), &args, LIMIT).await?;
    if out.success() {
        return Ok(Some(JoinToken::parse(&out.stdout)?));
    }
    if knows_no_tokens(&out.stdout) || knows_no_tokens(&out.stderr) {
        return Ok(None);
    }
    Err(Error::failed(format!(
        "k3s makes no token for agents: {}",
        out.last_lines(1)
    ))
    .hint("smartup status says whether the API is there"))
}

/// True if this is what k3s's command line says of a command that it does not have.
fn knows_no_tokens(said: &str) -> bool {
    said.contains("No help topic for 'token'")
}
