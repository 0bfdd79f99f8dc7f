//! Checks that the k3s stand-in of the lab behaves like a real k3s. These tests also pass with
//! `SMARTUP_LAB_K3S`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, etcdctl, k3s_flags, until, wait_for_readyz};

const SECRET: &str = "a-lab-secret";
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const EXIT_TIMEOUT: Duration = Duration::from_secs(150);

fn lab(hosts: u8) -> Result<Lab> {
    let lab = Lab::up(&LabSpec::hosts(hosts).without_smartup())?;
    for host in lab.hosts() {
        host.sh("firewall-cmd -q --add-port=9443/tcp --add-port=2379-2380/tcp --add-port=10250/tcp --add-port=8472/udp
             firewall-cmd -q --zone=trusted --add-source=10.42.0.0/16 --add-source=10.43.0.0/16")?;
    }
    Ok(lab)
}

/// Installs the upstream systemd unit of k3s, with the flags and secrets in an environment file.
fn install(host: &Host, role: &str, environment: &str, flags: &str) -> Result<()> {
    let unit = format!(
        "[Unit]\nAfter=network-online.target\n[Service]\nType=notify\nEnvironmentFile=/etc/k3s/k3s-{role}.env\nKillMode=process\n\
         Delegate=yes\nLimitNOFILE=1048576\nTimeoutStartSec=0\nRestart=always\nRestartSec=5s\n\
         ExecStart=/usr/local/bin/k3s {role} $K3S_EXTRA_FLAGS\n[Install]\nWantedBy=multi-user.target\n"
    );
    let file = format!(
        "{environment}\nK3S_EXTRA_FLAGS={flags} --node-ip {} --flannel-iface eth0 {}\n",
        host.ipv4(),
        k3s_flags().join(" ")
    );
    host.write(&format!("/etc/k3s/k3s-{role}.env"), 0o600, file)?;
    host.write(
        &format!("/etc/systemd/system/k3s-{role}.service"),
        0o644,
        unit,
    )?;
    host.run(["systemctl", "daemon-reload"]).map(drop)
}

const SERVER: &str = "--https-listen-port 9443 --tls-san 10.79.0.200";

fn start_first_server(host: &Host) -> Result<()> {
    install(
        host,
        "server",
        &format!("K3S_TOKEN={SECRET}"),
        &format!("--cluster-init {SERVER}"),
    )?;
    start(host, "server")
}

fn start(host: &Host, role: &str) -> Result<()> {
    let started = host.exec([
        "timeout",
        "120",
        "systemctl",
        "start",
        &format!("k3s-{role}"),
    ])?;
    ensure!(
        started.ok(),
        "{}: {}{}",
        host.name(),
        started.stderr,
        log(host)?
    );
    Ok(())
}

fn log(host: &Host) -> Result<String> {
    host.sh("journalctl --no-pager -o cat -u k3s-server -u k3s-agent | tail -n 60")
}

fn token(server: &Host) -> Result<String> {
    Ok(server
        .read("/var/lib/rancher/k3s/server/node-token")?
        .trim()
        .to_owned())
}

fn url(server: &Host) -> String {
    format!("https://{}:9443", server.ipv4())
}

fn install_joining_node(host: &Host, server: &Host, role: &str) -> Result<()> {
    let environment = format!("K3S_TOKEN={}\nK3S_URL={}", token(server)?, url(server));
    install(
        host,
        role,
        &environment,
        if role == "server" { SERVER } else { "" },
    )
}

fn kubectl(host: &Host, line: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl {line}"))
}

fn ready(server: &Host, node: &str) -> Result<()> {
    let path = r"{.status.conditions[?(@.type=='Ready')].status}";
    let line = format!("get node {node} -o jsonpath=\"{path}\"");
    until(&format!("{node} is Ready"), WAIT_TIMEOUT, || {
        Ok((kubectl(server, &line)? == "True").then_some(()))
    })
}

/// Returns the name of each etcd member and whether the member is a learner, as reported by etcd on
/// the host.
fn members(host: &Host) -> Result<Vec<(String, bool)>> {
    let text = etcdctl(host, "member list")?;
    text.lines()
        .map(|line| {
            let fields: Vec<&str> = line.split(", ").collect();
            Ok((
                (*fields.get(2).context("no name")?).to_owned(),
                fields.last() == Some(&"true"),
            ))
        })
        .collect()
}

fn http(lab: &Lab, server: &Host, path: &str, more: &[&str]) -> Result<String> {
    let (url, probe) = (format!("{}{path}", url(server)), lab.probe());
    let argv = [
        &[
            "curl",
            "-sk",
            "--max-time",
            "5",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            &url,
        ],
        more,
    ]
    .concat();
    Ok(probe.exec(argv)?.stdout)
}

/// Runs `k3s` without systemd, and returns the outcome and the elapsed time. Kills the process
/// after `EXIT_TIMEOUT`.
fn run(host: &Host, environment: &[&str], line: &[&str]) -> Result<(Outcome, Duration)> {
    let timeout = EXIT_TIMEOUT.as_secs().to_string();
    let argv = [
        &["timeout", "-s", "KILL", &timeout, "env"],
        environment,
        &["k3s"],
        line,
    ]
    .concat();
    let started_at = Instant::now();
    Ok((host.exec(argv)?, started_at.elapsed()))
}

fn expect_fatal(
    host: &Host,
    environment: &[&str],
    args: &[&str],
    message: &str,
) -> Result<Duration> {
    let (outcome, took) = run(host, environment, args)?;
    ensure!(
        outcome.code == 1,
        "exit code {}: {}",
        outcome.code,
        outcome.stderr
    );
    let fatal = outcome
        .stderr
        .lines()
        .any(|l| l.contains("level=fatal") && l.contains(message));
    ensure!(fatal, "no fatal {message:?} in:\n{}", outcome.stderr);
    Ok(took)
}

#[test]
fn three_servers_and_an_agent() -> Result<()> {
    let lab = lab(4)?;
    let [h1, h2, h3, h4] = lab.hosts() else {
        unreachable!()
    };

    // A joining server exits instead of waiting if the first server does not listen yet.
    let early = format!("K3S_URL={}", url(h1));
    let flags = [
        "server",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.12",
    ];
    expect_fatal(
        h2,
        &["K3S_TOKEN=x", &early],
        &flags,
        "failed to get CA certs: ",
    )?;

    start_first_server(h1)?;
    wait_for_readyz(h1)?;
    assert_eq!(http(&lab, h1, "/ping", &[])?, "200");
    assert_eq!(http(&lab, h1, "/cacerts", &[])?, "200");
    for path in ["/readyz", "/livez", "/api"] {
        assert_eq!(http(&lab, h1, path, &[])?, "401", "{path}");
    }
    for path in ["/v1-k3s/server-bootstrap", "/db/info"] {
        assert_eq!(http(&lab, h1, path, &[])?, "403", "{path}");
    }
    let user = format!("server:{SECRET}");
    assert_eq!(
        http(&lab, h1, "/v1-k3s/server-bootstrap", &["-u", &user])?,
        "200"
    );
    assert_eq!(
        http(
            &lab,
            h1,
            "/v1-k3s/server-bootstrap",
            &["-u", &format!("node:{SECRET}")]
        )?,
        "403"
    );
    assert_eq!(
        http(
            &lab,
            h1,
            "/v1-k3s/server-bootstrap",
            &["-u", "server:wrong"]
        )?,
        "401"
    );
    assert_eq!(
        http(
            &lab,
            h1,
            "/v1-k3s/config",
            &["-u", &format!("node:{SECRET}")]
        )?,
        "200"
    );
    let head = lab
        .probe()
        .exec(["curl", "-skI", &format!("{}/readyz", url(h1))])?
        .stdout
        .to_lowercase();
    assert!(head.contains("\ndate: "), "{head}");

    // Check the token that pins the CA, the file modes and the SANs.
    let hash = h1.sh("curl -sk https://127.0.0.1:9443/cacerts | sha256sum | cut -d' ' -f1")?;
    assert_eq!(token(h1)?, format!("K10{}::server:{SECRET}", hash.trim()));
    assert_eq!(
        h1.sh("stat -c %a /etc/rancher/k3s/k3s.yaml /var/lib/rancher/k3s/server/token")?,
        "600\n600\n"
    );
    let sans = h1.sh("openssl s_client -connect 127.0.0.1:9443 </dev/null 2>/dev/null | openssl x509 -noout -ext subjectAltName")?;
    for san in [
        "10.79.0.200",
        "10.79.0.11",
        "127.0.0.1",
        "10.43.0.1",
        "kubernetes.default.svc",
    ] {
        assert!(sans.contains(san), "{san} not in {sans}");
    }

    // A refused join must not prevent a later valid join.
    let wrong = token(h1)?.replace(SECRET, "wrong");
    let url_variable = format!("K3S_URL={}", url(h1));
    let took = expect_fatal(
        h2,
        &[&format!("K3S_TOKEN={wrong}"), &url_variable],
        &flags,
        "/v1-k3s/server-bootstrap: 401 Unauthorized",
    )?;
    assert!(took < Duration::from_secs(5), "{took:?}");
    let foreign = format!("K3S_TOKEN=K10{}::server:{SECRET}", "0".repeat(64));
    expect_fatal(
        h2,
        &[&foreign, &url_variable],
        &flags,
        "token CA hash does not match",
    )?;
    assert!(
        !h2.exec([
            "test",
            "-e",
            "/var/lib/rancher/k3s/server/tls/server-ca.crt"
        ])?
        .ok(),
        "only empty directories may remain"
    );

    let good = format!("K3S_TOKEN={}", token(h1)?);
    let duplicate_name = [&flags[..], &["--node-name", "h1"]].concat();
    expect_fatal(
        h2,
        &[&good, &url_variable],
        &duplicate_name,
        "duplicate node name found, please use a unique name for this node",
    )?;

    // If two servers join at the same time, etcd refuses one server, which retries automatically.
    for host in [h2, h3] {
        install_joining_node(host, h1, "server")?;
        host.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    }
    // An agent retries indefinitely, and logs the reason.
    for (environment, level, message) in [
        (
            format!("K3S_TOKEN={wrong}"),
            "level=info",
            "/v1-k3s/config: 401 Unauthorized",
        ),
        (foreign, "level=error", "token CA hash does not match"),
    ] {
        let argv = [
            "timeout",
            "-s",
            "KILL",
            "8",
            "env",
            &environment,
            &url_variable,
            "k3s",
            "agent",
            "--node-ip",
            "10.79.0.14",
        ];
        let outcome = h4.exec(argv)?;
        assert_eq!(outcome.code, 137, "{outcome:?}");
        assert!(
            outcome
                .stderr
                .lines()
                .any(|l| l.contains(level) && l.contains(message)),
            "{}",
            outcome.stderr
        );
    }
    install_joining_node(h4, h1, "agent")?;
    start(h4, "agent")?;
    let imported = "journalctl -o cat -u k3s-agent | grep 'Imported images from /var/lib/rancher/k3s/agent/images/lab.tar'";
    h4.sh(imported)?;
    for host in [h2, h3] {
        until("active", WAIT_TIMEOUT, || {
            Ok((host
                .exec(["systemctl", "is-active", "-q", "k3s-server"])?
                .ok())
            .then_some(()))
        })?;
        wait_for_readyz(host)?;
    }
    // Servers that join at the same time wait for each other.
    let waited = "journalctl --no-pager -o cat -u k3s-server | grep 'Waiting for other members to finish joining' || true";
    let logs = format!("{}{}", h2.sh(waited)?, h3.sh(waited)?);
    let refusals = [
        "etcdserver: too many learner members in cluster",
        "etcdserver: unhealthy cluster",
    ];
    assert!(
        refusals.iter().any(|message| logs.contains(message)),
        "{logs}"
    );
    let found = members(h1)?;
    assert_eq!(found.len(), 3);
    assert!(found.iter().all(|(_, learner)| !learner), "{found:?}");
    for host in lab.hosts() {
        ready(h1, host.name()).with_context(|| log(host).unwrap_or_default())?;
    }
    let roles = kubectl(
        h1,
        "get nodes -l node-role.kubernetes.io/etcd=true,node-role.kubernetes.io/control-plane=true -o name",
    )?;
    assert_eq!(roles, "node/h1\nnode/h2\nnode/h3\n");
    until("three endpoints", WAIT_TIMEOUT, || {
        let text = kubectl(
            h1,
            "get endpoints kubernetes -o jsonpath='{.subsets[*].addresses[*].ip}:{.subsets[*].ports[*].port}'",
        )?;
        Ok((text == "10.79.0.11 10.79.0.12 10.79.0.13:9443").then_some(()))
    })?;
    check_pods(h1, h4)?;
    check_faults(h1, h3, h4)?;
    lab.down()
}

/// Checks that a manifest in the auto-deploy directory creates pods on all nodes. The pods must be
/// reachable from other nodes and through a Service.
fn check_pods(h1: &Host, h4: &Host) -> Result<()> {
    let manifest = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: docker.io/library/busybox:test
        imagePullPolicy: Never
        command: [sh, -c, "while :; do (printf 'HTTP/1.0 200 OK\r\n\r\n'; hostname) | nc -l -p 80; done"]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
"#;
    h1.write(
        "/var/lib/rancher/k3s/server/manifests/web.yaml",
        0o600,
        manifest,
    )?;
    until("four pods run", WAIT_TIMEOUT, || {
        let ready = kubectl(h1, "get daemonset web -o jsonpath='{.status.numberReady}'")?;
        Ok((ready == "4").then_some(()))
    })?;
    let addresses = kubectl(
        h1,
        "get pods -l app=web -o jsonpath='{.items[*].status.podIP}'",
    )?;
    for address in addresses.split_whitespace() {
        let responds = |host: &Host| {
            Ok(host
                .exec([
                    "curl",
                    "-sf",
                    "--max-time",
                    "2",
                    &format!("http://{address}/"),
                ])?
                .ok()
                .then_some(()))
        };
        until(&format!("{address} responds to h1"), WAIT_TIMEOUT, || {
            responds(h1)
        })?;
        until(&format!("{address} responds to h4"), WAIT_TIMEOUT, || {
            responds(h4)
        })?;
    }
    let service = kubectl(h1, "get service web -o jsonpath='{.spec.clusterIP}'")?;
    let pod = kubectl(
        h1,
        "get pods -l app=web --field-selector spec.nodeName=h4 -o name",
    )?;
    // The wget of a static busybox can crash on a name lookup.
    let line = format!(
        r#"exec {} -- sh -c "printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 2 {service} 80""#,
        pod.trim()
    );
    until("the service responds to a pod", WAIT_TIMEOUT, || {
        Ok(kubectl(h1, &line)?.contains("200 OK").then_some(()))
    })?;

    let line = format!(
        "exec {} -- nslookup -type=a web.default.svc.cluster.local",
        pod.trim()
    );
    until("the cluster DNS resolves the service", WAIT_TIMEOUT, || {
        Ok(kubectl(h1, &line)?
            .contains(&format!("Address: {service}\n"))
            .then_some(()))
    })
}

fn check_faults(h1: &Host, h3: &Host, h4: &Host) -> Result<()> {
    // Pods keep running if k3s is stopped. If k3s is killed, all components except the pods exit.
    let shims = || h4.sh("pgrep -fc [c]ontainerd-shim-runc-v2");
    let before = shims()?;
    h4.run(["systemctl", "stop", "k3s-agent"])?;
    assert_eq!(shims()?, before);
    start(h4, "agent")?;
    let id = h3.run([
        "systemctl",
        "show",
        "-p",
        "MainPID",
        "--value",
        "k3s-server",
    ])?;
    h3.run(["kill", "-9", id.trim()])?;
    until("the k3s components exit", Duration::from_secs(2), || {
        Ok((!h3.exec(["sh", "-c", "ps -eo stat,comm | grep -E '^[^Z].*(etcd|kube-apiserver|kubelet|kube-proxy|containerd$)'"])?.ok())
            .then_some(()))
    })?;
    until("k3s is active again", WAIT_TIMEOUT, || {
        Ok(h3
            .exec(["systemctl", "is-active", "-q", "k3s-server"])?
            .ok()
            .then_some(()))
    })?;
    wait_for_readyz(h3)?;

    // A restart does not need another server, so an unreachable `K3S_URL` does no harm.
    h3.sh("sed -i 's#^K3S_URL=.*#K3S_URL=https://10.79.0.99:9443#' /etc/k3s/k3s-server.env; systemctl stop k3s-server")?;
    start(h3, "server")?;
    wait_for_readyz(h3)?;
    assert_eq!(members(h3)?.len(), 3);

    // Save a snapshot, and then delete a node.
    expect_fatal(
        h3,
        &[],
        &["etcd-snapshot", "save"],
        "failed to get CA certs: ",
    )?;
    h3.run([
        "k3s",
        "etcd-snapshot",
        "save",
        "--etcd-server",
        "https://127.0.0.1:9443",
    ])?;
    assert!(
        h3.run(["k3s", "etcd-snapshot", "ls"])?
            .contains("on-demand-h3-")
    );
    h3.run(["systemctl", "stop", "k3s-server"])?;
    kubectl(h1, "delete node h3")?;
    until("the etcd member of h3 is removed", WAIT_TIMEOUT, || {
        Ok((members(h1)?.len() == 2).then_some(()))
    })?;
    h3.sh("rm -rf /var/lib/rancher/k3s/server/db; sed -i 's#^K3S_URL=.*#K3S_URL=https://10.79.0.11:9443#' /etc/k3s/k3s-server.env")?;
    // etcd accepts a new member only after all other members have been connected for 5 s. systemd
    // retries the start.
    h3.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    until("h3 has rejoined", WAIT_TIMEOUT, || {
        Ok((h3
            .exec(["systemctl", "is-active", "-q", "k3s-server"])?
            .ok())
        .then_some(()))
    })?;
    assert_eq!(members(h1)?.len(), 3);
    Ok(())
}

#[test]
fn a_url_without_a_token_creates_a_new_cluster() -> Result<()> {
    let lab = lab(2)?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    start_first_server(h2)?;
    install(h1, "server", &format!("K3S_URL={}", url(h2)), SERVER)?;
    start(h1, "server")?;
    wait_for_readyz(h1)?;
    h1.run(["test", "-e", "/var/lib/rancher/k3s/server/db/state.db"])?;
    assert!(
        !h1.exec(["test", "-e", "/var/lib/rancher/k3s/server/db/etcd"])?
            .ok()
    );
    // The leftover data belongs to another cluster, so a valid join now fails.
    h1.run(["systemctl", "stop", "k3s-server"])?;
    let (good, url) = (
        format!("K3S_TOKEN={}", token(h2)?),
        format!("K3S_URL={}", url(h2)),
    );
    let flags = [
        "server",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.11",
        "--flannel-iface",
        "eth0",
    ];
    let (outcome, _) = run(h1, &[&good, &url], &flags)?;
    assert!(
        outcome
            .stderr
            .contains("x509: certificate signed by unknown authority"),
        "{}",
        outcome.stderr
    );
    assert_eq!(members(h2)?.len(), 1);
    lab.down()
}

/// The flags that point `k3s` subcommands at the local server.
const LOCAL_SERVER_FLAGS: [&str; 2] = ["--server", "https://127.0.0.1:9443"];

#[test]
fn token_deletion_rotation_and_restore() -> Result<()> {
    let lab = lab(2)?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    start_first_server(h1)?;
    wait_for_readyz(h1)?;

    // A join token admits an agent node, but not a server. An agent node that has joined no longer
    // needs the token.
    let join_token = h1
        .run([
            "k3s",
            "token",
            "create",
            "--ttl",
            "1h",
            "--description",
            "for-h2",
        ])?
        .trim()
        .to_owned();
    let list = h1.run(["k3s", "token", "list"])?;
    assert!(list.contains("for-h2"), "{list}");
    let environment = [
        format!("K3S_TOKEN={join_token}"),
        format!("K3S_URL={}", url(h1)),
    ];
    let flags = [
        "server",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.12",
    ];
    expect_fatal(
        h2,
        &[&environment[0], &environment[1]],
        &flags,
        "/v1-k3s/server-bootstrap: 403 Forbidden",
    )?;
    h2.sh("rm -rf /var/lib/rancher/k3s/server")?;
    install(h2, "agent", &environment.join("\n"), "")?;
    start(h2, "agent")?;
    ready(h1, "h2")?;
    let id = join_token
        .rsplit("::")
        .next()
        .and_then(|token| token.split('.').next())
        .context("the join token has no ID")?;
    h1.run(["k3s", "token", "delete", id])?;
    h2.run(["systemctl", "stop", "k3s-agent"])?;
    start(h2, "agent")?;

    kubectl(h1, "create namespace before")?;
    h1.run([
        "k3s",
        "etcd-snapshot",
        "save",
        "--name",
        "keep",
        "--etcd-server",
        "https://127.0.0.1:9443",
    ])?;
    kubectl(h1, "create namespace after")?;

    // After a rotation, the new server token is valid immediately. The old token is rejected, even
    // on a server that used the old token.
    h1.run(
        [
            &["k3s", "token", "rotate", "--new-token", "another"][..],
            &LOCAL_SERVER_FLAGS,
        ]
        .concat(),
    )?;
    assert!(token(h1)?.ends_with("::server:another"));
    assert_eq!(
        http(
            &lab,
            h1,
            "/v1-k3s/server-bootstrap",
            &["-u", &format!("server:{SECRET}")]
        )?,
        "401"
    );
    assert_eq!(
        http(
            &lab,
            h1,
            "/v1-k3s/server-bootstrap",
            &["-u", "server:another"]
        )?,
        "200"
    );
    h1.run(["systemctl", "stop", "k3s-server"])?;
    let own = [
        "server",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.11",
        "--flannel-iface",
        "eth0",
    ];
    let old = format!("K3S_TOKEN={SECRET}");
    expect_fatal(
        h1,
        &[&old],
        &own,
        "bootstrap data already found and encrypted with different token",
    )?;

    // Restoring a snapshot requires the token that was valid when the snapshot was saved.
    let snapshot = h1.sh("ls /var/lib/rancher/k3s/server/db/snapshots/keep-h1-*")?;
    let restore = format!("--cluster-reset-restore-path={}", snapshot.trim());
    let (outcome, _) = run(
        h1,
        &[&old],
        &[&own[..], &["--cluster-reset", &restore]].concat(),
    )?;
    ensure!(
        outcome.ok()
            && outcome
                .stderr
                .contains("restart without --cluster-reset flag now"),
        "{outcome:?}"
    );
    start(h1, "server")?;
    wait_for_readyz(h1)?;
    let names = kubectl(h1, "get namespaces -o name")?;
    assert!(
        names.contains("namespace/before") && !names.contains("namespace/after"),
        "{names}"
    );
    lab.down()
}

#[test]
fn command_line_matches_k3s() -> Result<()> {
    let lab = lab(1)?;
    let h1 = lab.host("h1")?;
    let (version, _) = run(h1, &[], &["--version"])?;
    let mut lines = version.stdout.lines();
    assert!(
        lines
            .next()
            .is_some_and(|l| l.starts_with("k3s version v1.") && l.contains("+k3s")),
        "{version:?}"
    );
    assert!(
        lines.next().is_some_and(|l| l.starts_with("go version go")),
        "{version:?}"
    );
    expect_fatal(
        h1,
        &[],
        &["server", "--no-such-flag"],
        "flag provided but not defined: -no-such-flag",
    )?;
    expect_fatal(
        h1,
        &[],
        &["agent", "--disable=traefik"],
        "flag provided but not defined: -disable",
    )?;
    for (command, accepts_disable) in [("server", true), ("agent", false)] {
        let (help, _) = run(h1, &[], &[command, "--help"])?;
        ensure!(
            help.ok()
                && help.stdout.contains("--disable value") == accepts_disable
                && help.stdout.contains("--node-ip value"),
            "{help:?}"
        );
    }
    expect_fatal(h1, &[], &["agent"], "--token is required")?;
    expect_fatal(h1, &["K3S_TOKEN=x"], &["agent"], "--server is required")?;
    h1.write(
        "/etc/rancher/k3s/config.yaml",
        0o600,
        "flannel-iface: none9\n",
    )?;
    expect_fatal(h1, &[], &["server"], "no such network interface")?;
    h1.sh("rm -r /etc/rancher; ip route del default; ip -6 route del default || true")?;
    expect_fatal(h1, &[], &["server"], "no default routes found")?;
    let taken = [
        "python3",
        "-c",
        "import socket,time\ns=socket.socket(); s.bind(('', 9443)); s.listen(); print(flush=True); time.sleep(600)",
    ];
    let mut holder = h1.spawn(taken)?;
    holder.line()?;
    let args = [
        "server",
        "--cluster-init",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.11",
        "--flannel-iface",
        "eth0",
    ];
    expect_fatal(
        h1,
        &[],
        &args,
        "listen tcp :9443: bind: address already in use",
    )?;
    drop(holder);
    expect_fatal(
        h1,
        &[],
        &[&args[..], &["--docker"]].concat(),
        "failed to start container runtime",
    )?;
    lab.down()
}
