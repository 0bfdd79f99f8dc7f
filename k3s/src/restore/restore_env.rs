//! The environment of a server in the restored cluster.

use cluster::{JoinToken, Role};
use engine::StepPlan;

use crate::kept_settings::KeptValues;
use crate::steps::AGENT_TOKEN;
use crate::{EnvFile, K3sFlags};

/// A server's place in the restored cluster: it starts it, or joins it. With the token, and the
/// agents', where they are others than before: a k3s that knows another secret of the agents' than
/// the snapshot starts once, and then never again. k3s refuses to restore a server that has an
/// address to join. Secrets are encrypted there or not, as they are in the snapshot; None = as
/// before.
///
/// On an adopted host, the plan changes only the tokens and the encryption setting. The command
/// line of the restore or of the rejoin determines whether the server joins.
pub fn restore_env_step(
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
    let managed = EnvFile::edit_step(Role::Server, move |now| {
        restored_env(
            now.unwrap_or_default(),
            first,
            token.as_ref(),
            agent_token.as_ref(),
            secrets_encryption,
        )
    });
    values.plan(Role::Server, managed)
}

fn restored_env(
    now: &str,
    first: bool,
    token: Option<&JoinToken>,
    agent_token: Option<&JoinToken>,
    secrets_encryption: Option<bool>,
) -> String {
    let mut env = EnvFile::parse(now);
    if let Some(token) = token {
        env.set("K3S_TOKEN", token.expose());
    }
    if let Some(agents) = agent_token {
        env.set(AGENT_TOKEN, agents.expose());
    }
    let mut flags = env.flags();
    if let Some(on) = secrets_encryption {
        flags.set_secrets_encryption(on);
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
    fn a_joiner_becomes_the_first_and_the_first_a_joiner() {
        let joiner = "K3S_TOKEN=K10x\nK3S_URL=https://10.0.0.10:9443\nK3S_EXTRA_FLAGS=\"--node-ip=10.0.0.12 --disable=traefik\"\n";
        let token = JoinToken::parse("s3cret").unwrap();
        let agents = JoinToken::parse("agents").unwrap();
        insta::assert_snapshot!(restored_env(joiner, true, Some(&token), Some(&agents), None), @r#"
        K3S_TOKEN=s3cret
        K3S_EXTRA_FLAGS="--node-ip=10.0.0.12 --disable=traefik"
        K3S_AGENT_TOKEN=agents
        "#);
        insta::assert_snapshot!(restored_env("K3S_TOKEN=s3cret\nK3S_EXTRA_FLAGS=\"--cluster-init --node-ip=10.0.0.11\"\n", false, None, None, Some(true)), @r#"
        K3S_TOKEN=s3cret
        K3S_EXTRA_FLAGS="--node-ip=10.0.0.11 --secrets-encryption"
        "#);
    }
}
