//! Another secret for a running cluster.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use cluster::{JoinToken, Role, TcpPort};
use engine::{Context as _, ErrorKind, Result, StepPlan, replace_file};
use serde_json::json;

use crate::EnvFile;
use crate::kept_settings::{KeptValues, token_text};
use crate::paths;
use crate::server_api::ServerApi;
use crate::shared_files::with_agents_password;
use crate::steps::AGENT_TOKEN;

/// k3s encrypts the cluster's keys anew, and writes them to etcd.
const LIMIT: Duration = Duration::from_secs(30);

/// Has the k3s of this server, at its own address, give the cluster other secrets: the servers' and
/// the agents'. Nothing where it has the servers' already. From then on no server starts with the
/// old one.
///
/// # Errors
/// When k3s does not answer, refuses, or is too old for it.
pub async fn rotate_token(
    node_ip: IpAddr,
    port: TcpPort,
    new: &JoinToken,
    agents: &JoinToken,
) -> Result<()> {
    let k3s = ServerApi::of_this_server(node_ip, port)?;
    if k3s.token().password() == new.password() {
        return Ok(());
    }
    write_agents_password(&paths::passwd(), agents)?;
    let change = json!({ "newToken": new.password() });
    k3s.put("/v1-k3s/token", &change, LIMIT, "rotate the server token")
        .await
        .map_err(|e| {
            if e.kind == ErrorKind::Refused {
                e.hint("upgrade k3s to a release from December 2023 or later")
            } else {
                e
            }
        })
}

/// Writes the agents' secret into k3s's file of passwords, from where k3s saves it in etcd together
/// with the servers'. One that it only got to know by a flag is not saved, and at the start after
/// the next k3s ends: the file is "newer than datastore" (k3s's pkg/cluster/bootstrap.go). With the
/// time that the file had, k3s takes back what etcd has if it is started before it has saved this.
fn write_agents_password(file: &Path, agents: &JoinToken) -> Result<()> {
    let what = format!("cannot update {}", file.display());
    let before = fs::read_to_string(file).context(&what)?;
    let modified = fs::metadata(file).and_then(|m| m.modified());
    let modified = modified.context(&what)?;
    let text = with_agents_password(&before, agents.password());
    replace_file(file, 0o600, |file| {
        file.write_all(text.as_bytes())?;
        file.set_modified(modified)
    })
    .context(&what)
}

/// Returns the plan that sets the token of this host and, on a server, the agent token. k3s uses
/// the tokens after its next restart.
pub fn token_step(role: Role, token: JoinToken, agent_token: Option<JoinToken>) -> StepPlan {
    let values = KeptValues {
        token: Some(token.clone()),
        agent_token: agent_token.clone(),
        secrets_encryption: None,
    };
    let managed = EnvFile::edit_step(role, move |now| {
        with_tokens(now.unwrap_or_default(), &token, agent_token.as_ref())
    });
    values.plan(role, managed.read_by(paths::unit(role)))
}

fn with_tokens(now: &str, token: &JoinToken, agent_token: Option<&JoinToken>) -> String {
    let mut env = EnvFile::parse(now);
    // the server that started the cluster joins nobody, and has the bare secret
    let joins = env.get("K3S_URL").is_some_and(|url| !url.is_empty());
    env.set("K3S_TOKEN", token_text(token, joins));
    if let Some(agents) = agent_token {
        env.set(AGENT_TOKEN, token_text(agents, joins));
    }
    env.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_joiners_pin_the_ca() {
        let long = |user| JoinToken::parse(&format!("K10{}::{user}:new", "ab".repeat(32))).unwrap();
        let (token, agents) = (long("server"), long("node"));
        let founder = with_tokens("K3S_TOKEN=old\nA=1\n", &token, Some(&agents));
        assert_eq!(founder, "K3S_TOKEN=new\nA=1\nK3S_AGENT_TOKEN=new\n");
        let joiner = with_tokens("K3S_TOKEN=old\nK3S_URL=https://v\n", &token, None);
        assert_eq!(
            joiner,
            format!("K3S_TOKEN={}\nK3S_URL=https://v\n", token.expose())
        );
    }
}
