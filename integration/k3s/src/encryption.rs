//! Secrets encryption: the `EncryptionConfiguration` that all servers share.

use crate::layout::{Layout, write};
use crate::options::cli::Parsed;
use crate::security::token::hash;
use anyhow::{Result, anyhow, bail};
use base64::Engine as _;
use serde_json::json;

/// Writes an encryption configuration with a new key, and a state file with the key rotation stage
/// and the hash of the configuration.
fn generate_config(layout: &Layout, provider: &str) -> Result<()> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(|e| anyhow!("cannot get randomness: {e}"))?;
    let secret = base64::engine::general_purpose::STANDARD.encode(key);
    let keys = json!([{"name": format!("{provider}key"), "secret": secret}]);

    let text = json!({
        "kind": "EncryptionConfiguration",
        "apiVersion": "apiserver.config.k8s.io/v1",
        "resources": [{
            "resources": ["secrets"],
            "providers": [{provider: {"keys": keys}}, {"identity": {}}],
        }],
    })
    .to_string();
    let state = format!("start-{}", hash(text.as_bytes()));

    write(
        &layout.cred("encryption-config.json"),
        text.as_bytes(),
        0o600,
    )?;
    write(
        &layout.cred("encryption-state.json"),
        state.as_bytes(),
        0o600,
    )
}

/// Returns the kube-apiserver arguments for `--secrets-encryption`, or no arguments if the flag is
/// not set. Generates a key at the first start.
///
/// # Errors
/// Fails if the provider is unknown or a file cannot be written.
pub fn arguments(layout: &Layout, flags: &Parsed) -> Result<Vec<String>> {
    if !flags.is("secrets-encryption") {
        return Ok(Vec::new());
    }
    let provider = flags.one("secrets-encryption-provider").unwrap_or_default();
    if !["aescbc", "secretbox"].contains(&provider) {
        bail!("unsupported secrets-encryption-provider {provider}");
    }

    let path = layout.cred("encryption-config.json");
    if !path.exists() {
        generate_config(layout, provider)?;
    }
    Ok(vec![
        format!("encryption-provider-config={}", path.display()),
        "encryption-provider-config-automatic-reload=true".to_owned(),
    ])
}
