//! Rotates the server token and the agent token of a running cluster.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use cluster::{JoinToken, Role, TcpPort};
use engine::{Context as _, ErrorKind, Result, StepPlan, replace_file};
use serde_json::json;

use crate::EnvFile;
use crate::paths;
use crate::secrets::server_api::ServerApi;
use crate::secrets::shared_files::with_agent_password;
use crate::settings::env_file::AGENT_TOKEN;
use crate::settings::kept_settings::{KeptValues, token_text};

/// The timeout for the request that rotates the server token. During the request, k3s re-encrypts
/// the cluster's keys and writes the keys to etcd.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Rotates the server token to `new` and the agent token to `agent_token` through the local k3s
/// server at `node_ip`. Does nothing if the server token is already `new`. After the rotation, no
/// server can start with the old token.
///
/// # Errors
/// Fails if k3s is unreachable, rejects the request, or is too old to support token rotation.
pub async fn rotate_token(
    node_ip: IpAddr,
    port: TcpPort,
    new: &JoinToken,
    agent_token: &JoinToken,
) -> Result<()> {
    let k3s = ServerApi::of_this_server(node_ip, port)?;
    if k3s.token().password() == new.password() {
        return Ok(());
    }
    write_agents_password(&paths::passwd(), agent_token)?;
    let change = json!({ "newToken": new.password() });
    k3s.put(
        "/v1-k3s/token",
        &change,
        ROTATION_TIMEOUT,
        "rotate the server token",
    )
    .await
    .map_err(|e| {
        if e.kind == ErrorKind::Refused {
            e.hint("upgrade k3s to a release from December 2023 or later")
        } else {
            e
        }
    })
}

/// Writes the agent token to the k3s password file, which k3s saves to etcd together with the
/// server token.
///
/// k3s does not save an agent token that is only passed as a flag. k3s then exits at the second
/// restart, because the file is "newer than datastore" (`pkg/cluster/bootstrap.go` in k3s). The
/// file keeps its modification time, so k3s restores the version from etcd if k3s restarts before
/// saving the change.
fn write_agents_password(file: &Path, agent_token: &JoinToken) -> Result<()> {
    let context = format!("cannot update {}", file.display());
    let before = fs::read_to_string(file).context(&context)?;
    let modified = fs::metadata(file).and_then(|m| m.modified());
    let modified = modified.context(&context)?;
    let text = with_agent_password(&before, agent_token.password());
    replace_file(file, 0o600, |file| {
        file.write_all(text.as_bytes())?;
        file.set_modified(modified)
    })
    .context(&context)
}

/// Returns the plan that sets the token of this host and, on a server, the agent token. k3s uses
/// the tokens after its next restart.
pub fn token_step(role: Role, token: JoinToken, agent_token: Option<JoinToken>) -> StepPlan {
    let values = KeptValues {
        token: Some(token.clone()),
        agent_token: agent_token.clone(),
        secrets_encryption: None,
    };
    let managed = EnvFile::edit_step(role, move |current| {
        with_tokens(current.unwrap_or_default(), &token, agent_token.as_ref())
    });
    values.plan(role, managed.read_by(paths::unit(role)))
}

fn with_tokens(current: &str, token: &JoinToken, agent_token: Option<&JoinToken>) -> String {
    let mut env = EnvFile::parse(current);
    // The first server has no `K3S_URL` and stores only the password, without the CA hash.
    let joins = env.get("K3S_URL").is_some_and(|url| !url.is_empty());
    env.set("K3S_TOKEN", token_text(token, joins));
    if let Some(agent_token) = agent_token {
        env.set(AGENT_TOKEN, token_text(agent_token, joins));
    }
    env.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_joining_nodes_pin_the_ca() {
        let long = |user| JoinToken::parse(&format!("K10{}::{user}:new", "ab".repeat(32))).unwrap();
        let (token, agent_token) = (long("server"), long("node"));
        let first_server = with_tokens("K3S_TOKEN=old\nA=1\n", &token, Some(&agent_token));
        assert_eq!(first_server, "K3S_TOKEN=new\nA=1\nK3S_AGENT_TOKEN=new\n");
        let joining_node = with_tokens("K3S_TOKEN=old\nK3S_URL=https://v\n", &token, None);
        assert_eq!(
            joining_node,
            format!("K3S_TOKEN={}\nK3S_URL=https://v\n", token.expose())
        );
    }
}
