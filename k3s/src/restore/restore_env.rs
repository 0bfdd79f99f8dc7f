//! Updates the k3s environment file of a server for the restored cluster.

use config::{JoinToken, Role};
use system::StepPlan;

use crate::config::env_file::AGENT_TOKEN;
use crate::config_plan::HostConfig;
use crate::kept_settings::KeptValues;
use crate::{EnvFile, K3sFlags, K3sHost};

/// Returns the plan that configures a server to start the restored cluster (if `first` is true) or
/// to join the restored cluster. The first server loses `K3S_URL`, because k3s refuses to restore a
/// server that has a join address.
///
/// `token`, `agent_token` and `secrets_encryption` must match the snapshot. `None` keeps the
/// current value. If the agent token differs from the snapshot, k3s starts once and fails at every
/// later start.
///
/// On an adopted host, the plan changes only the tokens and the encryption setting. The command
/// line of the restore or of the rejoin determines whether the server joins.
pub fn restore_env_step(
    k3s: &K3sHost,
    first: bool,
    token: Option<JoinToken>,
    agent_token: Option<JoinToken>,
    secrets_encryption: Option<bool>,
) -> StepPlan {
    let values = KeptValues {
        token: token.clone(),
        agent_token: agent_token.clone(),
        secrets_encryption,
    };

    // If the config files are unreadable, k3s does not start either.
    let files = HostConfig::read(k3s, Role::Server).and_then(|host| host.file_settings());
    let files_encrypt = files.is_ok_and(|files| files.is_true("secrets-encryption"));
    let managed = EnvFile::edit_step(Role::Server, move |current| {
        restored_env(
            current.unwrap_or_default(),
            first,
            token.as_ref(),
            agent_token.as_ref(),
            secrets_encryption,
            files_encrypt,
        )
    });
    values.plan(k3s, Role::Server, managed)
}

fn restored_env(
    current: &str,
    first: bool,
    token: Option<&JoinToken>,
    agent_token: Option<&JoinToken>,
    secrets_encryption: Option<bool>,
    files_encrypt: bool,
) -> String {
    let mut env = EnvFile::parse(current);
    if let Some(token) = token {
        env.set("K3S_TOKEN", token.expose());
    }
    if let Some(agents) = agent_token {
        env.set(AGENT_TOKEN, agents.expose());
    }

    let mut flags = env.flags();
    if let Some(enabled) = secrets_encryption {
        flags.set_secrets_encryption(enabled);
        if files_encrypt && !enabled {
            flags.add("--secrets-encryption=false");
        }
    }
    if first {
        env.unset("K3S_URL");
    } else {
        flags.remove_all(&K3sFlags::parse("--cluster-init"));
    }
    env.set_flags(&flags);

    env.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_between_first_server_and_joining_server() {
        let joining_node = "K3S_TOKEN=K10x\nK3S_URL=https://10.0.0.10:9443\nK3S_EXTRA_FLAGS=\"--node-ip=10.0.0.12 --disable=traefik\"\n";
        let token = JoinToken::parse("s3cret").unwrap();
        let agents = JoinToken::parse("agents").unwrap();
        insta::assert_snapshot!(restored_env(joining_node, true, Some(&token), Some(&agents), None, false), @r#"
        K3S_TOKEN=s3cret
        K3S_EXTRA_FLAGS="--node-ip=10.0.0.12 --disable=traefik"
        K3S_AGENT_TOKEN=agents
        "#);
        insta::assert_snapshot!(restored_env("K3S_TOKEN=s3cret\nK3S_EXTRA_FLAGS=\"--cluster-init --node-ip=10.0.0.11\"\n", false, None, None, Some(true), false), @r#"
        K3S_TOKEN=s3cret
        K3S_EXTRA_FLAGS="--node-ip=10.0.0.11 --secrets-encryption"
        "#);
    }

    #[test]
    fn an_unencrypted_snapshot_overrides_the_config_file() {
        let env = restored_env("K3S_TOKEN=s3cret\n", true, None, None, Some(false), true);
        let flags = EnvFile::parse(&env).flags();
        assert_eq!(flags.secrets_encryption(), Some(false));
    }
}
