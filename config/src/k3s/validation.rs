//! Rejects the k3s settings that a user must not set.

use crate::InvalidInput;
use crate::k3s_keys::{canonical, owned, secret_variable, unsupported};

/// Checks that a user is allowed to set a k3s setting, as a flag or as a config key.
///
/// # Errors
/// Fails if smartup manages the key, if smartup cannot work with the value, or if the value is a
/// secret. The error never contains the value.
pub fn check_setting(key: &str, value: &str) -> Result<(), InvalidInput> {
    let refuse = |reason: String| Err(InvalidInput::new("k3s setting", canonical(key), reason));
    if let Some(reason) = owned(key).or_else(|| unsupported(key, value)) {
        return refuse(reason.to_owned());
    }
    match secret_variable(key) {
        Some(variable) => refuse(format!(
            "the value is a secret; store the value in a file, and set `env: {{{variable}: \
             {{file: PATH}}}}` in cluster.yaml"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_never_contains_the_value() {
        for key in ["t", "agent-token", "datastore-endpoint", "vpn-auth"] {
            let message = check_setting(key, "s3cret").unwrap_err().to_string();
            assert!(!message.contains("s3cret"), "{message}");
        }
    }
}
