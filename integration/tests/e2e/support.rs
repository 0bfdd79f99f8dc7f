//! Tests that support bundles contain diagnostics but no secrets, for both healthy and broken
//! hosts.

use anyhow::{Result, bail, ensure};
use integration::{Host, Lab, LabSpec, until};

use crate::common;
use crate::common::reader::PageReader;
use crate::common::{Control, WAIT_TIMEOUT, create_join_token, create_secret, smartup_ok, yaml};

/// A string that is part of every secret that the test plants. The string must not appear in a
/// support bundle.
const MARKER: &str = "XYZZY";

const REGISTRIES: &str = "\
configs:
  registry.example.com:
    auth:
      username: puller # before: XYZZY-comment
      password: registry XYZZY phrase
";

/// A shell script that plants secrets in the places where administrators usually store secrets.
const PLANT: &str = r"
cat >> /etc/k3s/k3s-server.env << END
# it was XYZZY-old
HTTPS_PROXY=http://office:XYZZY-proxy@proxy.example.com:3128
AWS_SECRET_ACCESS_KEY=XYZZY-aws
END
mkdir -p /etc/smartup /etc/rancher/k3s/config.yaml.d
echo id:XYZZY-store > /etc/smartup/snapshot-target-0.key
echo 'etcd-s3-secret-key: XYZZY-s3' > /etc/rancher/k3s/config.yaml.d/s3.yaml
echo 'token: [XYZZY-damaged' > /etc/rancher/k3s/config.yaml.d/damaged.yaml
k3s kubectl annotate node h1 example.com/login=XYZZY-annotation
k3s kubectl -n kube-system run job --image none --env WORD=XYZZY-env -- XYZZY-argument
";

/// Returns the secrets that k3s and smartup have generated.
fn generated_secrets(server: &Host) -> Result<Vec<String>> {
    let found = server.sh("cd /var/lib/rancher/k3s/server
        cut -d , -f 1 cred/passwd
        awk 1 /etc/rancher/node/password
        jq -r '.. | .secret? // empty' cred/encryption-config.json
        sed -n 's/.*client-key-data: //p' /etc/rancher/k3s/k3s.yaml
        k3s kubectl create token default")?;
    let mut secrets: Vec<_> = found.lines().map(str::to_owned).collect();
    secrets.extend([
        create_join_token(server, "server")?,
        create_join_token(server, "agent")?,
    ]);
    ensure!(secrets.len() >= 8, "{secrets:?}");
    Ok(secrets)
}

/// Writes `secrets` to a journal that the support bundle includes, as a careless process would.
fn leak(host: &Host, secrets: &[String]) -> Result<()> {
    let lines: String = secrets
        .iter()
        .flat_map(|secret| ["careless ", secret, "\n"])
        .collect();
    host.exec_with(["systemd-cat", "-t", "smartup"], lines.as_bytes())?
        .checked()?;
    until("the journal contains the secrets", WAIT_TIMEOUT, || {
        Ok(host
            .sh("journalctl -t smartup -o cat")?
            .contains(&lines)
            .then_some(()))
    })
}

/// Returns every line of the files in `archive`, prefixed with the file name. Fails if a line
/// contains a secret.
fn unpack_without(host: &Host, archive: &str, secrets: &[String]) -> Result<String> {
    ensure!(host.run(["stat", "-c", "%a", archive])? == "600\n");
    let all = host.sh(&format!(
        "cd $(mktemp -d); tar -xf {archive}; cd smartup-support; grep -r ''"
    ))?;
    for secret in secrets
        .iter()
        .map(String::as_str)
        .chain([MARKER, "plain-text"])
    {
        let found = all.lines().find(|line| line.contains(secret));
        ensure!(found.is_none(), "{secret} is in {found:?}");
    }
    Ok(all)
}

fn has_line(all: &str, file: &str, expected: &str) -> Result<()> {
    let lines: Vec<_> = all.lines().filter(|line| line.starts_with(file)).collect();
    ensure!(
        lines.iter().any(|line| line.contains(expected)),
        "no '{expected}' in {file}: {lines:#?}"
    );
    Ok(())
}

#[test]
fn bundle_has_diagnostics_but_no_secrets() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, laptop] = lab.hosts() else {
        bail!("there are three hosts")
    };
    laptop.sh("cd; umask 077; echo XYZZY-token-of-the-cluster > token; echo XYZZYvrp > pass")?;
    laptop.write("/root/registries.yaml", 0o600, REGISTRIES)?;
    let top =
        "tokenFile: token # XYZZY-note\nvrrp: {authPassFile: pass}\nregistries: registries.yaml";
    let control = Control::on(
        &lab,
        "h3",
        &yaml(top, &["h1, role: server", "h2, role: agent"]),
    )?;
    control.apply_ok(&[])?;
    until("the default service accounts exist", WAIT_TIMEOUT, || {
        h1.sh("k3s kubectl get sa default; k3s kubectl -n kube-system get sa default")
            .map(Some)
    })?;
    create_secret(h1, "users")?;
    let mut secrets = generated_secrets(h1)?;
    h1.sh(PLANT)?;
    secrets.extend(
        [
            "XYZZYvrp",
            "registry XYZZY phrase",
            "XYZZY-proxy",
            "XYZZY-aws",
            "XYZZY-store",
            "XYZZY-s3",
        ]
        .map(String::from),
    );
    secrets.push(h1.sh("printf XYZZY-aws | base64 -w 0")?);
    leak(h1, &secrets)?;

    PageReader::on(&lab, laptop).run_page(include_str!(
        "../../../docs/guides/operations/support-bundle.md"
    ))?;
    let all = unpack_without(laptop, "/root/outage.tar.gz", &secrets)?;
    ensure!(all.matches("careless (redacted)\n").count() == secrets.len());
    for (file, expected) in [
        ("cluster.yaml", common::VIP),
        ("h1/status.json", "\"reachable\": true"),
        ("h1/doctor.json", "etcd-members"),
        ("h1/keepalived.log", "MASTER"),
        ("h1/etc_k3s_k3s-server.env", "@proxy.example.com"),
        ("h1/api-system-pods.json", "\"job\""),
        ("h1/missing.txt", "damaged.yaml"),
        ("h2/k3s.log", "k3s-agent"),
        ("h2/etc_rancher_k3s_registries.yaml", "puller"),
    ] {
        has_line(&all, file, expected)?;
    }
    ensure!(
        control.run("support", &["/root/outage.tar.gz"])?.code == 2,
        "an existing bundle must not be overwritten"
    );

    // Simulate an outage with an unreachable host, a stopped k3s and a corrupt state file.
    h2.power_cut()?;
    h1.sh("systemctl stop k3s-server; echo damaged >> /var/lib/smartup/membership.json")?;
    control.run("support", &["/root/worst.tar.gz"])?.checked()?;
    let all = unpack_without(laptop, "/root/worst.tar.gz", &secrets)?;
    has_line(&all, "h2/missing.txt", "h2")?;
    has_line(&all, "h1/missing.txt", "api-nodes.json")?;
    h1.sh("mkdir /etc/smartup/unreadable.key; smartup support --local /root/little.tar.gz; rmdir /etc/smartup/unreadable.key")?;
    has_line(
        &unpack_without(h1, "/root/little.tar.gz", &secrets)?,
        "h1/missing.txt",
        "unreadable.key",
    )?;
    smartup_ok(h1, &["support", "--local", "/root/own.tar.gz"])?;
    has_line(
        &unpack_without(h1, "/root/own.tar.gz", &secrets)?,
        "h1/k3s.log",
        "Stopped",
    )
}
