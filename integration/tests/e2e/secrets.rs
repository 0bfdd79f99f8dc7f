//! Checks that a compromised node does not compromise the cluster, by checking which tokens each
//! node stores and which access the tokens grant.

use anyhow::{Result, bail, ensure};
use integration::{Host, Lab, stored_secret, until};
use serde_json::Value;

use crate::common;
use crate::common::{create_join_token, create_secret, ensure_secret_readable, smartup};

/// Returns the password part of the server token in `server/token`, which grants full access to the
/// cluster.
pub fn server_token(server: &Host) -> Result<String> {
    let token = server.read("/var/lib/rancher/k3s/server/token")?;
    let (_, secret) = token.trim().rsplit_once(':').unwrap_or_default();
    ensure!(secret.len() >= 16, "{token}");
    Ok(secret.to_owned())
}

/// Returns `true` if root finds `secret` in the environment of any process on the host, or in the
/// host's config, state, home or temporary directories.
fn host_contains(host: &Host, secret: &str) -> Result<bool> {
    host.write("/run/looked-for", 0o600, secret)?;
    let search = host.exec([
        "sh",
        "-c",
        "cat /proc/[0-9]*/environ 2>/dev/null | grep -aqFf /run/looked-for && exit 0; \
         grep -rqFf /run/looked-for /etc /var/lib/smartup /var/lib/rancher/k3s/agent/etc /root /tmp /home",
    ])?;
    Ok(search.ok())
}

/// Requests `path` from the API with each credential of the agent node. Returns the HTTP status
/// codes, separated by spaces.
fn status_codes(agent: &Host, path: &str) -> Result<String> {
    agent.sh(&format!(
        r#"token=$(sed -n 's/^K3S_TOKEN=//p' /etc/k3s/k3s-agent.env); secret=${{token#*::}}
        cd /var/lib/rancher/k3s/agent
        for shown in "Authorization: Bearer $secret" "Authorization: Basic $(printf 'server:%s' "$secret" | base64 -w0)" "X-None: x"; do
            curl -sk -o /dev/null -w '%{{http_code}} ' --cert client-kubelet.crt --key client-kubelet.key \
                -H "$shown" "https://{}:9443{path}"
        done"#,
        common::VIP
    ))
}

/// Checks that the credentials of an agent node can neither read unrelated Secrets, nor change
/// other nodes, nor grant roles.
fn check_agent_permissions(agent: &Host) -> Result<()> {
    for credential in ["kubelet", "k3scontroller"] {
        for attempt in [
            "get secrets --all-namespaces",
            "get secret smartup-probe --namespace default",
            "label node h1 taken=over",
            "cordon h1",
            "delete node h1",
            "create clusterrolebinding mine --clusterrole cluster-admin --user system:k3s-controller",
        ] {
            let response = agent.sh(&format!(
                "k3s kubectl --kubeconfig /var/lib/rancher/k3s/agent/{credential}.kubeconfig {attempt} 2>&1 && echo done || true"
            ))?;
            ensure!(
                response.contains("orbidden"),
                "{credential}: {attempt}: {response}"
            );
        }
    }
    Ok(())
}

fn check_agent_restart(lab: &Lab, agent: &Host) -> Result<()> {
    agent.run(["systemctl", "restart", "k3s-agent"])?;
    let before = lab.host("h1")?.lease_renewed(agent.name())?;
    until(
        "the agent node renews its Lease",
        common::WAIT_TIMEOUT,
        || Ok((lab.host("h1")?.lease_renewed(agent.name())? > before).then_some(())),
    )
}

/// Checks that Secrets created through each server are encrypted in etcd and readable through every
/// server.
fn check_secrets_encryption(servers: &[&Host]) -> Result<()> {
    for server in servers {
        let name = format!("by-{}", server.name());
        create_secret(server, &name)?;
        let stored = stored_secret(server, &name)?;
        ensure!(stored.starts_with("k8s:enc:aescbc:v1:"), "{stored}");
        for reader in servers {
            ensure_secret_readable(reader, &name)?;
        }
        ensure!(verdict(server, "secrets-encryption")? == "ok");
    }
    Ok(())
}

/// Fails if a secret is in a file that an unprivileged user can read, or in the journal of the
/// host.
fn check_no_secrets_on_disk(secrets: &[String], host: &Host) -> Result<()> {
    host.write("/root/secrets", 0o600, secrets.join("\n"))?;
    // The canary proves that the search works.
    host.write("/tmp/canary", 0o644, &secrets[0])?;
    let readable = "cd /; grep -rlF -f - etc home opt root run tmp usr/local var 2> /dev/null";
    let found = host.sh(&format!(
        "su -s /bin/sh nobody -c '{readable}' < /root/secrets || true"
    ))?;
    ensure!(
        found.trim() == "tmp/canary",
        "{}: an unprivileged user can read a secret in {found}",
        host.name()
    );
    let logged = host.sh("journalctl --no-pager -o cat | grep -F -f /root/secrets || true")?;
    ensure!(
        logged.is_empty(),
        "{}: a secret in the journal: {logged}",
        host.name()
    );
    host.run(["rm", "/root/secrets", "/tmp/canary"]).map(drop)
}

/// Checks the tokens of [`common::cluster`]. The agent node is removed and joins again.
pub fn check_credentials(lab: &Lab) -> Result<()> {
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };

    let secret = server_token(h1)?;
    check_no_secrets_on_disk(std::slice::from_ref(&secret), h1)?;
    ensure!(
        host_contains(h1, &secret)?,
        "the search must find the server token on a server"
    );
    ensure!(
        !host_contains(h4, &secret)?,
        "the agent node has the server token"
    );
    for path in ["/v1-k3s/server-bootstrap", "/v1-k3s/encrypt/config"] {
        let output = status_codes(h4, path)?;
        ensure!(
            !output.contains("200") && output.trim().len() == 11,
            "{path}: {output}"
        );
    }
    ensure!(
        status_codes(h4, "/v1-k3s/config")?.contains("200"),
        "an agent node must be allowed to read the config"
    );

    h1.run([
        "k3s",
        "kubectl",
        "create",
        "secret",
        "generic",
        "smartup-probe",
        "--from-literal=a=b",
    ])?;
    check_agent_permissions(h4)?;
    check_secrets_encryption(&[h1, h2, h3])?;

    // All servers accept the same agent token, which differs from the server token.
    let agent_token = h1.read("/var/lib/rancher/k3s/server/agent-token")?;
    ensure!(
        !agent_token.contains(&secret),
        "the agent token equals the server token"
    );
    ensure!(h2.read("/var/lib/rancher/k3s/server/agent-token")? == agent_token);

    // A join token can be revoked. A node that has already joined no longer needs the join token.
    ensure!(
        !bootstrap_token_ids(h1)?.is_empty(),
        "the join tokens of agent nodes must be bootstrap tokens"
    );
    h1.sh("k3s token delete $(k3s token list | awk 'NR > 1 { print $1 }')")?;
    check_agent_restart(lab, h4)?;

    let output = h1.exec(["smartup", "token", "create", "--role", "agent"])?;
    ensure!(
        output.stderr.contains("k3s token delete"),
        "{}",
        output.stderr
    );
    let revoked = create_join_token(h1, "agent")?;
    h1.sh("k3s token delete $(k3s token list | awk 'NR > 1 { print $1 }')")?;
    h1.run(["smartup", "remove", "h4", "--yes"])?;
    h4.run(["smartup", "reset", "--yes"])?;
    let refused = common::join(h4, "agent", &revoked)?;
    ensure!(refused.code == 2, "{refused:?}");
    ensure!(refused.stderr.contains("24h"), "{}", refused.stderr);
    common::join(h4, "agent", &create_join_token(h1, "agent")?)?.checked()?;
    Ok(())
}

/// Returns the IDs of the cluster's bootstrap tokens.
fn bootstrap_token_ids(server: &Host) -> Result<Vec<String>> {
    let list = server.sh("k3s token list")?;
    let rows = list.lines().skip(1);
    Ok(rows
        .filter_map(|row| row.split_whitespace().next())
        .map(str::to_owned)
        .collect())
}

/// Runs one check of `smartup doctor` on `server`, and returns the verdict. Fails if `doctor` exits
/// with a non-zero code.
fn verdict(server: &Host, check: &str) -> Result<Value> {
    let output = smartup(server, &["doctor", "--checks", check, "-o", "json"])?.checked()?;
    let findings: Value = serde_json::from_str(&output)?;
    ensure!(findings[0]["check"] == check, "{findings}");
    Ok(findings[0]["verdict"].clone())
}
