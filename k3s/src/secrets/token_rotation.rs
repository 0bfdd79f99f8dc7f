//! Rotates the server token and the agent token of a running cluster.

use std::io::Write as _;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use config::{JoinToken, Role, TcpPort};
use serde_json::json;
use system::{Context as _, ErrorKind, Host, ProbeResult, Result, StepPlan, run_plans};

use crate::config::env_file::AGENT_TOKEN;
use crate::etcd::shared_files::with_password;
use crate::kept_settings::{KeptValues, is_same_token, token_text};
use crate::paths;
use crate::secrets::server_api::ServerApi;
use crate::{EnvFile, K3sHost, effective_settings};

/// The timeout for the request that rotates the server token. During the request, k3s re-encrypts
/// the cluster's keys and writes the keys to etcd.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The error with which k3s exits if the datastore uses another token (`pkg/cluster/storage.go`).
const WRONG_TOKEN: &str = "encrypted with different token";
/// The number of log lines that are searched for [`WRONG_TOKEN`].
const LOG_LINES: usize = 200;

/// Rotates the server token from `old` to `new`, and the agent token to `agent_token`, through the
/// local k3s server at `node_ip`. After the rotation, no server can start with the old token.
///
/// k3s writes its token file before it updates the datastore (`pkg/server/handlers/token.go`), so
/// only a successful response proves the rotation. Repeat the call after a failure.
///
/// # Errors
/// Fails if k3s is unreachable, rejects the request, or is too old to support token rotation.
pub async fn rotate_token(
    k3s: &K3sHost,
    node_ip: IpAddr,
    port: TcpPort,
    old: &JoinToken,
    new: &JoinToken,
    agent_token: &JoinToken,
) -> Result<()> {
    let change = json!({ "newToken": new.password() });
    let request = async |credential| {
        write_passwords(k3s, old, agent_token)?;
        ServerApi::with_token(node_ip, port, credential)
            .put(
                k3s,
                "/v1-k3s/token",
                &change,
                ROTATION_TIMEOUT,
                "rotate the server token",
            )
            .await
    };

    // k3s accepts the token with which it started, and can have restarted after an earlier attempt.
    let result = match request(old).await {
        Err(error) => request(new).await.map_err(|_| error),
        done => done,
    };
    result.map_err(|e| {
        if e.kind == ErrorKind::Refused {
            e.hint("upgrade k3s to a release from December 2023 or later")
        } else {
            e
        }
    })
}

/// Starts a k3s server that stopped during a token rotation, to determine whether the datastore
/// still uses `token`. Returns true if k3s becomes ready, and false if k3s rejects the token.
///
/// # Errors
/// Fails if k3s does neither before the deadline of `host`.
pub async fn starts_with_token(k3s: &K3sHost, host: &Host, token: &JoinToken) -> Result<bool> {
    let unit = paths::unit(k3s, Role::Server);

    // k3s exits if this file is newer than the datastore, and restores the file if it is older.
    let path = &paths::passwd(k3s);
    if let Some(passwd) = k3s.fs.read_optional(path)? {
        k3s.fs
            .replace_file(path, 0o600, |file| {
                file.write_all(&passwd.content)?;
                file.set_modified(UNIX_EPOCH)
            })
            .context(format!("cannot update {}", path.display()))?;
    }

    // Without a configured token, k3s reads the token file that the rotation has changed.
    let configured = effective_settings(k3s, Role::Server)?.token(k3s)?;
    if !configured.is_some_and(|text| is_same_token(&text, token)) {
        host.systemd.stop_unit(&unit).await?;
        let plan = token_step(k3s, Role::Server, token.clone(), None);
        run_plans(host, &[&plan]).await?;
    }

    // The log is filtered by whole seconds, and the error of an earlier start must not count.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let since = k3s.now();
    host.systemd.start_unit(&unit).await?;

    let awaited = "k3s to accept or reject the old server token";
    host.wait_for("server token", awaited, async || {
        if host.systemd.is_active(&unit).await? {
            return Ok(ProbeResult::Done(true));
        }

        let log = system::last_lines(k3s, &unit, LOG_LINES, Some(since)).await;
        Ok(if log.iter().any(|line| line.contains(WRONG_TOKEN)) {
            ProbeResult::Done(false)
        } else {
            ProbeResult::still_missing(format!("k3s is not ready (see `journalctl -u {unit}`)"))
        })
    })
    .await
}

/// Writes the agent token to the k3s password file, which k3s saves to etcd together with the
/// server token. Also restores the `old` server token, with which k3s finds the data to re-encrypt.
///
/// k3s does not save an agent token that is only passed as a flag. k3s then exits at the second
/// restart, because the file is "newer than datastore" (`pkg/cluster/bootstrap.go` in k3s). The
/// file keeps its modification time, so k3s restores the version from etcd if k3s restarts before
/// saving the change.
fn write_passwords(k3s: &K3sHost, old: &JoinToken, agent_token: &JoinToken) -> Result<()> {
    let file = &paths::passwd(k3s);
    let context = format!("cannot update {}", file.display());
    let before = k3s.fs.read_to_string(file).context(&context)?;
    let modified = k3s
        .fs
        .metadata(file)
        .and_then(|m| m.modified())
        .context(&context)?;

    let text = with_password(&before, "server", old.password());
    let text = with_password(&text, "node", agent_token.password());
    k3s.fs
        .replace_file(file, 0o600, |file| {
            file.write_all(text.as_bytes())?;
            file.set_modified(modified)
        })
        .context(&context)
}

/// Returns the plan that sets the token of this host and, on a server, the agent token. k3s uses
/// the tokens after its next restart.
pub fn token_step(
    k3s: &K3sHost,
    role: Role,
    token: JoinToken,
    agent_token: Option<JoinToken>,
) -> StepPlan {
    let values = KeptValues {
        token: Some(token.clone()),
        agent_token: agent_token.clone(),
        secrets_encryption: None,
    };
    let managed = EnvFile::edit_step(role, move |current| {
        with_tokens(current.unwrap_or_default(), &token, agent_token.as_ref())
    });
    values.plan(k3s, role, managed.read_by(paths::unit(k3s, role)))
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
