//! Tests that `apply` adopts a cluster that was set up manually according to Virtuozzo's manual
//! (section 7.4.1).

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, k3s_flags, stored_secret, until};

use crate::common::{
    Before, Control, VIP, WAIT_TIMEOUT, create_secret, ensure_secret_readable, etcd_timing,
    longest_api_outage, outcomes, smartup, status, vip_holders, wait_for_api,
    wait_for_healthy_cluster, writes, yaml,
};

/// The command that prints the etcd members as JSON, from the endpoint that k3s serves to joining
/// servers.
const ETCD_MEMBERS: &str = "token=$(cat /var/lib/rancher/k3s/server/token); \
    curl -fsSk -u \"server:${token##*:}\" https://127.0.0.1:9443/db/info";

/// The content of the `k3s-server.service` unit of the k3s package, for a server that the test sets
/// up manually.
const UNIT: &str = "[Unit]\nDescription=k3s, packaged\n[Service]\nType=notify\nEnvironmentFile=-/etc/k3s/k3s-server.env\n\
    ExecStart=/usr/local/bin/k3s server --https-listen-port 9443 --write-kubeconfig-mode 600 $K3S_EXTRA_FLAGS\n\
    TimeoutStartSec=0\nRestart=always\nRestartSec=5s\nKillMode=process\nDelegate=yes\n[Install]\nWantedBy=multi-user.target\n";

/// The sample keepalived configuration from the Kubernetes project, with the placeholders filled
/// in.
const KEEPALIVED: &str = "! Configuration File for keepalived\nglobal_defs {\n    router_id LVS_DEVEL\n}\n\
    vrrp_script check_apiserver {\n  script \"/etc/keepalived/check_apiserver.sh\"\n  interval 3\n  weight -2\n  fall 10\n  rise 2\n}\n\
    vrrp_instance VI_1 {\n    state BACKUP\n    interface eth0\n    virtual_router_id 51\n    priority 100\n    authentication {\n        \
    auth_type PASS\n        auth_pass mypasswd\n    }\n    virtual_ipaddress {\n        10.79.0.200\n    }\n    track_script {\n        \
    check_apiserver\n    }\n}\n";
const CHECK: &str = "#!/bin/sh\ncurl --silent --max-time 2 --insecure https://localhost:9443/ -o /dev/null || exit 1\n\
    if ip addr | grep -q 10.79.0.200; then\n    curl --silent --max-time 2 --insecure https://10.79.0.200:9443/ -o /dev/null || exit 1\nfi\n";

/// Runs the steps of Virtuozzo's manual for a control plane node, with `env` appended to the
/// environment file of k3s.
///
/// `env` must add the VIP as a SAN. A real k3s adds the SAN when a client connects through the VIP,
/// but the k3s stand-in of the lab does not.
fn set_up_manually(host: &Host, env: &str) -> Result<()> {
    host.write("/usr/lib/systemd/system/k3s-server.service", 0o644, UNIT)?;
    host.write("/etc/keepalived/keepalived.conf", 0o644, KEEPALIVED)?;
    host.write("/etc/keepalived/check_apiserver.sh", 0o755, CHECK)?;
    host.sh("firewall-cmd -q --permanent --add-rich-rule='rule protocol value=\"vrrp\" accept'")?;
    host.sh("firewall-cmd -q --permanent --add-port=8472/udp --add-port=9443/tcp --add-port=2379-2380/tcp; firewall-cmd -q --reload")?;
    host.write(
        "/etc/k3s/k3s-server.env",
        0o644,
        format!("K3S_TOKEN=my_secret_token\n{env}\n"),
    )?;
    // A server that tries to join too early exits, and systemd restarts the unit.
    host.sh("systemctl daemon-reload; systemctl enable keepalived k3s-server; systemctl start --no-block keepalived k3s-server").map(drop)
}

#[test]
fn adopts_a_manually_built_cluster() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(6))?;
    let [h1, h2, h3, h4, h5] =
        ["h1", "h2", "h3", "h4", "h5"].map(|h| lab.host(h).expect("there are six hosts"));
    let servers = [h1, h2, h3];
    let flags = k3s_flags().join(" ");
    set_up_manually(
        h1,
        &format!("K3S_EXTRA_FLAGS=\"--cluster-init --tls-san {VIP} {flags}\""),
    )?;
    wait_for_api(&lab)?;
    for host in [h2, h3] {
        set_up_manually(
            host,
            &format!("K3S_URL=https://{VIP}:9443\nK3S_EXTRA_FLAGS=\"--tls-san {VIP} {flags}\""),
        )?;
        let ready = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
        let get = ["k3s", "kubectl", "get", "node", host.name(), "-o", ready];
        until("the server is Ready", WAIT_TIMEOUT, || {
            Ok((host.exec(get)?.stdout == "True").then_some(()))
        })?;
        // While this server is a learner, etcd would refuse the next server. After a restart, etcd
        // would then dial that server forever.
        until("the server is a voting member", WAIT_TIMEOUT, || {
            let members = h1.sh(ETCD_MEMBERS)?;
            let is_voter = members.contains(&format!("\"{}-", host.name()))
                && !members.contains("\"isLearner\":true");
            Ok(is_voter.then_some(()))
        })?;
    }
    until("exactly one server holds the VIP", WAIT_TIMEOUT, || {
        Ok((vip_holders(&servers)?.len() == 1).then_some(()))
    })?;
    let server_ca = h1.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")?;

    // `plan` recognizes the cluster and shows the remaining changes. The VRRP password of the
    // servers is not in the cluster config, and must not be printed.
    let listed = ["h1, role: server", "h2, role: server", "h3, role: server"];
    let control = Control::on(&lab, "h6", &yaml("", &listed))?;
    let before = servers.map(|h| {
        Before::of(h).map(|b| {
            b.excluding(&[
                "/var/lib/rancher",
                "/var/lib/kubelet",
                "/var/lib/containerd",
                "/var/lib/cni",
            ])
        })
    });
    let plan = control.plan(&["-v"])?;
    ensure!(
        plan.code == 3 && plan.stdout.contains("3 would change"),
        "{}{}",
        plan.stdout,
        plan.stderr
    );
    ensure!(
        plan.stdout.contains("/etc/k3s/k3s-server.env") && !plan.stdout.contains("mypasswd"),
        "{}",
        plan.stdout
    );
    ensure!(!plan.stdout.contains("my_secret_token"), "{}", plan.stdout);
    for (host, before) in servers.iter().zip(before) {
        before?.unchanged(host)?;
    }

    // Adopt the running cluster, one server at a time.
    let writes = writes(&lab, h1)?;
    let (apply_output, downtime) = longest_api_outage(&lab, || control.apply_ok(&["-o", "json"]))?;
    eprintln!("the API was unavailable for {downtime:?}");
    ensure!(
        downtime < Duration::from_secs(5),
        "the API was unavailable through {VIP} for {downtime:?}: {apply_output}"
    );
    wait_for_healthy_cluster(&servers, &[])?;
    ensure!(
        h2.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")? == server_ca,
        "the cluster CA changed"
    );
    writes.verify_persisted(h1)?;
    drop(writes);
    for host in servers {
        ensure!(
            etcd_timing(host)? == etcd_timing(h1)?,
            "{}: the etcd timing differs",
            host.name()
        );
        let conf = host.read("/etc/keepalived/keepalived.conf")?;
        ensure!(
            conf.contains("virtual_router_id 51") && conf.contains("auth_pass mypasswd"),
            "{}:\n{conf}",
            host.name()
        );
        ensure!(
            host.read("/etc/k3s/k3s-server.env")?
                .contains("K3S_TOKEN=my_secret_token")
        );
        // The drop-ins must be loaded, although the units started before the drop-in directories
        // existed.
        let drop_ins = host.run([
            "systemctl",
            "show",
            "-P",
            "DropInPaths",
            "keepalived",
            "k3s-server",
        ])?;
        ensure!(
            drop_ins.contains("10-smartup.conf") && drop_ins.contains("10-smartup-vip.conf"),
            "{}: {drop_ins}",
            host.name()
        );
    }
    ensure!(status(h1)?["host"]["role"] == "server");
    control.ensure_converged()?;
    check_enabling_encryption(&control, &servers, &listed)?;

    // The adopted cluster can grow like a cluster that smartup created.
    control.write_config(&yaml(
        "",
        &[&listed[..], &["h4, role: server", "h5, role: agent"]].concat(),
    ))?;
    let results = outcomes(&control.apply(&["-o", "json"])?.checked()?)?;
    ensure!(
        results["h4"] == "changed" && results["h5"] == "changed" && results["h1"] == "unchanged",
        "{results:?}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3, h4], &[h5])?;
    ensure_secret_readable(h4, "before")?;
    control.ensure_converged()
}

/// A script that reads a Secret in a loop and logs decryption errors to `/run/unread`. The script
/// ignores that the API server is unavailable during a restart.
const READER: &str = "while sleep 0.3; do k3s kubectl get secret before 2>&1 >/dev/null | \
    grep -i -e decrypt -e transform >> /run/unread; done";

/// Enables `secretsEncryption` on a running cluster. Checks that every server can read the Secrets
/// at all times, and that the Secrets are encrypted afterwards.
fn check_enabling_encryption(
    control: &Control<'_>,
    servers: &[&Host],
    listed: &[&str],
) -> Result<()> {
    let first = servers[0];
    create_secret(first, "before")?;
    ensure!(
        stored_secret(first, "before")?.contains("plain-text"),
        "the adoption must not enable encryption"
    );
    let doctor = |host: &Host| {
        let check = ["doctor", "--checks", "secrets-encryption", "-o", "json"];
        smartup(host, &check)?.checked()
    };
    ensure!(doctor(first)?.contains("\"warn\""));
    let readers = servers
        .iter()
        .map(|server| server.spawn(["sh", "-c", READER]))
        .collect::<Result<Vec<_>>>()?;

    control.write_config(&yaml("secretsEncryption: true", listed))?;
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 3 && plan.stdout.contains("encrypt all Secrets"),
        "{}{}",
        plan.stdout,
        plan.stderr
    );
    // Interrupt `apply` while only some servers have the key, and then run `apply` again.
    let mut run = control.start(&[])?;
    until("a server is restarted with the key", WAIT_TIMEOUT, || {
        let restarted = servers.iter().any(|server| {
            let config = "grep -q -- --secrets-encryption /etc/k3s/k3s-server.env && \
                test \"$(systemctl show -P ActiveState k3s-server)\" != active";
            server
                .exec(["sh", "-c", config])
                .is_ok_and(|output| output.ok())
        });
        Ok(restarted.then_some(()))
    })?;
    run.kill()?;
    for server in servers {
        until("the lock is free", WAIT_TIMEOUT, || {
            let free = server.exec(["flock", "-n", "/run/smartup.lock", "true"])?;
            Ok(free.ok().then_some(()))
        })?;
    }
    control.apply_ok(&[])?;

    for mut reader in readers {
        reader.kill()?;
    }
    for server in servers {
        let read_errors = server.sh("cat /run/unread 2>/dev/null || true")?;
        ensure!(read_errors.is_empty(), "{}: {read_errors}", server.name());
        let name = format!("by-{}", server.name());
        create_secret(server, &name)?;
        for reader in servers {
            ensure_secret_readable(reader, &name)?;
            ensure_secret_readable(reader, "before")?;
        }
        let output = doctor(server)?;
        ensure!(output.contains("\"ok\""), "{output}");
        server.run(["test", "!", "-e", "/var/lib/smartup/secrets-encryption"])?;
    }
    ensure!(stored_secret(first, "before")?.starts_with("k8s:enc:"));
    control.ensure_converged()
}
