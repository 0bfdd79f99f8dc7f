use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use insta::assert_snapshot;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{ContainerRuntime, FirewallMode, K3sSource, PreflightCheck, TcpPort, Timeout};

fn parse(text: &str) -> Result<ClusterSpec, FileProblems> {
    let env = |name: &str| match name {
        "PORT" => Some("6443".into()),
        "USER" => Some("admin".into()),
        "YAML" => Some("server, role: agent\nport: 1".into()),
        _ => None,
    };
    ClusterSpec::parse_with_updates(text, env, &rules())
}

/// Returns a small test substitute for the schema and the validation of the `UpdateManager` spec.
fn rules() -> UpdatesRules {
    let text = json!({ "type": "string" });
    let window = json!({
        "type": "object",
        "required": ["schedule"],
        "properties": { "schedule": text, "duration": text, "timeZone": text },
    });
    let properties = json!({
        "maintenanceWindows": { "type": "array", "maxItems": 2, "items": window },
        "maxUnavailable": { "x-kubernetes-int-or-string": true },
        "days": { "type": "integer", "minimum": 1.0, "maximum": 9.0 },
        "suspend": { "type": "boolean" },
        "selector": { "type": "object", "additionalProperties": text },
        "notify": { "type": "object", "properties": { "template": text } },
    });
    UpdatesRules {
        schema: json!({ "type": "object", "properties": properties }),
        validate: |spec| {
            if spec["maxUnavailable"] == "all" {
                Err("must be a number or a percentage".to_owned())
            } else {
                Ok(())
            }
        },
    }
}

/// Returns the errors of a config. Shortens the lists of valid keys, which change with each new key.
fn error_text(text: &str) -> String {
    let shorten = |line: &str| match line.split_once(", ") {
        Some((start, _)) if start.contains("valid keys: ") => format!("{start}, …\n"),
        _ => format!("{line}\n"),
    };

    let report = parse(text).unwrap_err().to_text("f");
    report.lines().map(shorten).collect()
}

/// A cluster.yaml for tests that sets keys at all levels.
const ALL: &str = r#"
apiVersion: smartup/v1alpha1
name: office
updates: {anyTime: true}
vip: 10.0.0.10/24
dnsName: k8s.example.org
port: 6443
tokenFile: secrets/token
vrrp: {authPassFile: pass, routerId: 51, unicast: true}
secretsEncryption: true
availability: {scaleDns: true, withdrawDeadNodes: false}
snapshots:
  recipients: [age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y]
  every: 6h
  keep: 12
  targets:
  - {url: "s3://s3.example.com/backups/office", keyFile: s3.key, region: eu-1}
  - {url: "ssh://backup@nas/srv", keyFile: backup, hostKey: "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU"}
interface: eth0
runtime: containerd
firewall: {mode: none, allow: [{port: 9100/tcp, from: anywhere}]}
k3s: {version: v1.31.2+k3s1, mirror: "https://mirror.example.org/k3s/"}
images: [k3s-airgap-images-amd64.tar.zst]
registries: registries.yaml
k3sArgs: [--disable=traefik]
env: {HTTPS_PROXY: "http://proxy:3128"}
files: [{source: a, path: /etc/a, owner: "root:adm", mode: "0640", secret: true}]
manifests: [cilium.yaml]
roles:
  server: {k3s: {config: {}}, env: {AWS_SECRET_ACCESS_KEY: {file: s3}}, files: []}
  agent: {k3s: {config: {debug: true}}}
labels: {disk: hdd, site: 7}
taints: ["dedicated=db:NoSchedule"]
ignore: [clock]
timeout: 5m
ssh: {user: admin, port: 2222, identityFiles: [~/.ssh/a, b], jump: "me@bastion:22, 10.0.0.1", sudoPasswordFile: sudo}
hosts:
  - host: node1
    role: server
    nodeIp: 10.0.0.11
    hostKey: SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU
    interface: eth1
    runtime: containerd
    firewall: firewalld
    k3s: {path: ./k3s}
    images: [~/more.tar]
    registries: ~/registries.yaml
    k3sArgs: [--kubelet-arg=max-pods=200]
    env: {GOGC: 50}
    files: [{source: b, path: /etc/b}]
    labels: {disk: ssd, gpu: true}
    taints: ["dedicated:NoSchedule"]
    ignore: [memory]
    timeout: 1h
    ssh: {user: root, port: 22, identityFiles: [], jump: none, sudoPasswordFile: own}
  - {host: 10.0.0.12, role: agent}
  - {host: 10.0.0.13, role: agent, runtime: docker}
"#;

#[test]
fn host_settings_override_top_level_settings() {
    let cluster = parse(ALL).unwrap();
    assert_eq!(
        (cluster.api.to_string(), cluster.port.map(TcpPort::get)),
        ("10.0.0.10/24".into(), Some(6443))
    );
    assert_eq!(
        (cluster.token_file, cluster.auth_pass_file),
        (Some("secrets/token".into()), Some("pass".into()))
    );
    assert_eq!(cluster.unicast, ["10.0.0.11".parse::<IpAddr>().unwrap()]);
    let [own, common, docker] = cluster.hosts.as_slice() else {
        panic!()
    };

    assert_eq!(
        (
            own.settings.interface.as_ref().unwrap().as_str(),
            common.settings.interface.as_ref().unwrap().as_str()
        ),
        ("eth1", "eth0")
    );
    assert_eq!(
        (common.settings.runtime, docker.settings.runtime),
        (
            Some(ContainerRuntime::Containerd),
            Some(ContainerRuntime::Docker)
        )
    );
    assert_eq!(
        (own.images.len(), common.images.len(), docker.images.len()),
        (2, 1, 0)
    );
    assert_eq!(
        (own.registries.clone(), docker.registries.clone()),
        (Some("~/registries.yaml".into()), None)
    );
    assert_eq!(
        (
            own.settings.firewall.mode(),
            common.settings.firewall.mode()
        ),
        (FirewallMode::Firewalld, FirewallMode::None)
    );
    assert_eq!(
        (own.timeout.get(), common.timeout.get()),
        (Duration::from_secs(3600), Duration::from_secs(300))
    );
    assert_eq!(own.k3s, K3sSource::File("./k3s".into()));
    let mirror = Some("https://mirror.example.org/k3s".to_owned());
    assert_eq!(
        common.k3s,
        K3sSource::Release {
            version: "v1.31.2+k3s1".parse().unwrap(),
            mirror
        }
    );
    assert_eq!(
        own.ssh,
        SshSpec {
            user: Some("root".parse().unwrap()),
            port: Some("22".parse().unwrap()),
            identity_files: Some(vec![]),
            jump: Some(vec![]),
            sudo_password_file: Some("own".into())
        }
    );
    assert_eq!(common.ssh.sudo_password_file, Some("sudo".into()));
    assert_eq!(
        common.ssh.jump,
        Some(vec![
            "me@bastion:22".parse().unwrap(),
            "10.0.0.1".parse().unwrap()
        ])
    );
    assert_eq!(
        common.ssh.identity_files,
        Some(vec!["~/.ssh/a".into(), "b".into()])
    );
    assert_eq!(common.addr(), Some("10.0.0.12".parse().unwrap()));

    // These settings of a host are merged with the top-level settings instead of replacing them.
    assert_eq!(
        own.k3s_config.to_flags(),
        ["--disable=traefik", "--kubelet-arg=max-pods=200"]
    );
    assert_eq!(
        serde_json::to_value(&own.attributes).unwrap(),
        json!({ "labels": { "disk": "ssd", "gpu": "true", "site": "7" }, "taints": ["dedicated:NoSchedule"] })
    );
    assert_eq!(
        (own.ignore.as_slice(), common.ignore.as_slice()),
        (
            [PreflightCheck::Clock, PreflightCheck::Memory].as_slice(),
            [PreflightCheck::Clock].as_slice()
        )
    );
}

#[test]
fn the_spec_contains_the_cluster_wide_keys() {
    let cluster = parse(ALL).unwrap();
    assert_eq!(cluster.router_id, "51".parse().ok());
    assert_eq!(cluster.secrets_encryption, Some(true));
    assert_eq!(cluster.availability.scale_dns, Some(true));
    assert_eq!(cluster.availability.withdraw_dead_nodes, Some(false));
    assert!(cluster.hosts[0].host_key.is_some());

    let written: Value = serde_saphyr::from_str(ALL).unwrap();
    let schedule = cluster.snapshot_schedule.unwrap();
    assert_eq!(schedule.recipients, cluster.snapshot_recipients);
    assert_eq!(
        (schedule.every.get(), schedule.keep),
        (Duration::from_hours(6), 12)
    );
    assert_eq!(json!(schedule.targets), written["snapshots"]["targets"]);
}

#[test]
fn a_number_beyond_64_bits_keeps_its_text() {
    for name in ["123456789012345678901234567890", "0x1234567890abcdef1234"] {
        let text = format!("vip: fd00::10\nhosts: [{{host: {name}, role: server}}]");
        assert_eq!(parse(&text).unwrap().hosts[0].host.as_str(), name);
    }
}

#[test]
fn accepts_a_minimal_config() {
    let cluster =
        parse("vip: fd00::10\nhosts: [{host: 12e4, role: server}, {host: 010, role: agent}]")
            .unwrap();
    assert_eq!(cluster.port, None);
    assert_eq!(cluster.hosts[0].timeout, Timeout::READY);
    // Hostnames that look like YAML numbers keep their original text.
    assert_eq!(
        (
            cluster.hosts[0].host.as_str(),
            cluster.hosts[1].host.as_str()
        ),
        ("12e4", "010")
    );
}

#[test]
fn warns_about_an_even_number_of_servers() {
    let servers = |n: usize| {
        let hosts: Vec<_> = (0..n)
            .map(|i| format!("{{host: h{i}, role: server}}"))
            .collect();
        parse(&format!("vip: 10.0.0.10\nhosts: [{}]", hosts.join(", ")))
            .unwrap()
            .warnings()
    };
    assert!(servers(1).is_empty() && servers(3).is_empty());
    assert_snapshot!([servers(2), servers(4)].concat().join("\n"), @"
    2 servers cannot tolerate a failure; add a third server or a witness (etcd-only server)
    4 etcd members tolerate no more failures than 3 members; use an odd number of servers, including witnesses (etcd-only servers)
    ");
}

#[test]
fn the_example_and_its_commented_keys_are_valid() {
    let cluster = parse(EXAMPLE).unwrap();
    assert_eq!((cluster.servers().count(), cluster.hosts.len()), (3, 4));

    let lines: Vec<&str> = EXAMPLE.lines().collect();
    // Returns the indentation if the line is a commented-out key.
    let key = |line: &str| {
        let indent = line.len() - line.trim_start().len();
        let word = line.trim_start().strip_prefix("# ")?.split(':').next()?;
        (line.contains(':') && !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric()))
            .then_some(indent)
    };
    let mut documented = BTreeSet::new();
    for (at, indent) in lines
        .iter()
        .enumerate()
        .filter_map(|(at, line)| Some((at, key(line)?)))
    {
        let mut text = String::new();
        let mut in_block = false;
        for (i, line) in lines.iter().enumerate() {
            in_block = i == at || in_block && line.starts_with("#   ");
            text.push_str(&if in_block {
                line.replacen("# ", "", 1)
            } else {
                (*line).to_owned()
            });
            text.push('\n');
        }
        // Unicast requires IP addresses, but the example specifies only hostnames.
        let text = text.replace("unicast: true ", "unicast: false");
        // An endpoint excludes the VIP.
        let text = if text.contains("\nendpoint:") {
            text.replace("\nvip:", "\n# vip:")
        } else {
            text
        };
        if let Err(e) = parse(&text) {
            panic!("{e}");
        }
        let word = lines[at]
            .trim_start_matches([' ', '#'])
            .split(':')
            .next()
            .unwrap();
        documented.insert((indent > 0, word));
    }

    let schema = json_schema(&rules());
    for key in schema["properties"].as_object().unwrap().keys() {
        let is_set = EXAMPLE.contains(&format!("\n{key}:"));
        let is_commented = documented.contains(&(false, key.as_str()));
        assert!(is_set || is_commented, "example.yaml lacks the key {key}");
    }
}

#[test]
fn variables_are_expanded_only_in_values() {
    let text = "vip: 10.0.0.10 # ${NOT_READ}\nport: ${PORT}\ntokenFile: '$${PORT}/${USER}$USER'\nhosts: [{host: a, role: server}]";
    let cluster = parse(text).unwrap();
    assert_eq!(cluster.port.unwrap().get(), 6443);
    assert_eq!(cluster.token_file, Some("${PORT}/admin$USER".into()));
    assert_snapshot!(error_text("vip: ${VIP}\nport: \"1${PORTS}\"\n${USER}: x\nhosts:\n  - host: a\n    role: ${YAML}\n  - {host: b, role: ${USER}}"), @r#"
    f:7:22: invalid YAML: while parsing a flow mapping, did not find expected ',' or '}'
       7 |   - {host: b, role: ${USER}}
         |                      ^
           hint: quote variables inside [ ] and { }: "${NAME}"
    "#);
    assert_snapshot!(error_text("vip: ${VIP}\nport: \"1${PORTS}\"\n${USER}: x\ntokenFile: ${A:-b}\nhosts:\n  - host: a\n    role: ${YAML}"), @r#"
    f:1:6: environment variable VIP is not set
       1 | vip: ${VIP}
         |      ^^^^^^
           hint: export VIP before you run smartup
    f:2:9: environment variable PORTS is not set
       2 | port: "1${PORTS}"
         |         ^^^^^^^^
           hint: export PORTS before you run smartup
    f:3:1: unknown key '${USER}' in the config
       3 | ${USER}: x
         | ^^^^^^^
           hint: valid keys: apiVersion, …
    f:4:12: invalid variable reference '${A:-b}': expected ${NAME}
       4 | tokenFile: ${A:-b}
         |            ^^^^^^^
           hint: write `$${` for a literal `${`
    f:7:11: invalid role 'server, role: agent\nport: 1': must be server, agent or witness
       7 |     role: ${YAML}
         |           ^^^^^^^
    "#);
}

#[test]
fn anchors_aliases_and_merge_keys() {
    let cluster = parse(
        "vip: &vip 10.0.0.10\nhosts:\n- &first {host: a, role: server, ssh: &ssh {user: x}}\n- {<<: *first, host: b}\n- {host: c, role: agent, ssh: *ssh}",
    )
    .unwrap();
    assert_eq!(cluster.servers().count(), 2);
    assert!(
        cluster
            .hosts
            .iter()
            .all(|h| h.ssh.user.as_ref().unwrap().as_str() == "x")
    );
    assert_snapshot!(error_text("vip: 10.0.0.10\nhosts:\n- &a {host: a, role: server, rank: 1}\n- {<<: *a, host: b}\n- *a\n- *a"), @"
    f:3:13: duplicate host 'a' (first defined on line 3)
       3 | - &a {host: a, role: server, rank: 1}
         |             ^
           hint: if several hosts share an SSH address, define an alias for each host in ~/.ssh/config
    f:3:30: unknown key 'rank' in the host entry
       3 | - &a {host: a, role: server, rank: 1}
         |                              ^^^^
           hint: valid keys: host, …
    ");
    assert_snapshot!(error_text("vip: 10.0.0.10\nhosts: *all"), @"
    f:2:8: the alias refers to an undefined anchor
       2 | hosts: *all
         |        ^
    ");
    assert_snapshot!(error_text("vip: &a [*a]"), @"
    f:1:10: invalid YAML: Recursive reference not allowed here
       1 | vip: &a [*a]
         |          ^^
    ");
    let level = |n: i32| {
        format!(
            "a{n}: &a{n} [{}]",
            vec![
                if n == 0 {
                    "x".into()
                } else {
                    format!("*a{}", n - 1)
                };
                10
            ]
            .join(", ")
        )
    };
    let bomb = (0..10).map(level).collect::<Vec<_>>().join("\n");
    assert_snapshot!(error_text(&bomb), @"
    f:5:45: the document exceeds a limit: 500,000 values, 100,000 values from aliases, or 32 levels
       5 | a4: &a4 [*a3, *a3, *a3, *a3, *a3, *a3, *a3, *a3, *a3, *a3]
         |                                             ^^^
    ");
}

#[test]
fn requires_exactly_one_yaml_document() {
    assert!(
        parse("---\n# nothing\n---\nvip: 10.0.0.10\nhosts: [{host: a, role: server}]\n...\n---\n")
            .is_ok()
    );
    assert_snapshot!(error_text("vip: 10.0.0.10\nhosts: [{host: a, role: server}]\n---\n# another\nvip: 10.0.0.11"), @"
    f:5:1: multiple YAML documents are not supported
       5 | vip: 10.0.0.11
         | ^
           hint: keep one document per file; each `---` starts a new document
    ");
    for empty in ["", "\n", "# nothing\n", "---\n---\n", "null"] {
        assert!(error_text(empty).contains("the file is empty"), "{empty}");
    }
    assert_snapshot!(error_text(""), @"
    f:1:1: the file is empty
           hint: run `smartup config example` to print an example config
    ");
    assert_snapshot!(error_text("10.0.0.10"), @"
    f:1:1: the config must be a mapping
       1 | 10.0.0.10
         | ^^^^^^^^^
           hint: set a value such as `vip: 10.0.0.10`
    ");
}

#[test]
fn reports_invalid_yaml() {
    assert_snapshot!(error_text("vip: 10.0.0.10\nvip: 10.0.0.11\n"), @"
    f:2:1: duplicate key 'vip'
       2 | vip: 10.0.0.11
         | ^^^
    ");
    assert_snapshot!(error_text("vip: 10.0.0.10\nhosts:\n\t- {host: a, role: server}\n"), @"
    f:3:2: invalid YAML: tabs disallowed within this context (block indentation)
       3 |  - {host: a, role: server}
         |  ^
           hint: indent with spaces instead of tabs
    ");
    assert_snapshot!(error_text("hosts:\n  - host: a\n   role: server\n"), @"
    f:3:4: invalid YAML: while parsing a block collection, did not find expected '-' indicator
       3 |    role: server
         |    ^
    ");
    assert_snapshot!(error_text("hosts: [{host: a, role: server]\n"), @"
    f:1:9: invalid YAML: mismatched bracket '{' closed by ']'
       1 | hosts: [{host: a, role: server]
         |         ^
    ");
    assert_snapshot!(error_text("vip: \"10.0.0.10\nhosts: []\n"), @r#"
    f:1:6: invalid YAML: unclosed quote
       1 | vip: "10.0.0.10
         |      ^
    "#);
    assert_snapshot!(error_text("vip: !!python/object:x 10.0.0.10\n"), @"
    f:1:24: invalid YAML: unsupported tag `!!python/object:x`
       1 | vip: !!python/object:x 10.0.0.10
         |                        ^^^^^^^^^
    ");
    assert_snapshot!(error_text("? [a, b]\n: c\n"), @"
    f:1:3: invalid YAML: expected string scalar
       1 | ? [a, b]
         |   ^
    ");
}

#[test]
fn unknown_keys() {
    assert_snapshot!(
        error_text("vip: 10.0.0.10\nprot: 9443\nhosts:\n- {host: a, role: server, intreface: eth0}\n- {host: b, role: agent, rank: 1, node_ip: 10.0.0.12}\nvrrp: {unicats: true}"),
        @"
    f:2:1: unknown key 'prot' in the config
       2 | prot: 9443
         | ^^^^
           hint: did you mean 'port'?
    f:4:27: unknown key 'intreface' in the host entry
       4 | - {host: a, role: server, intreface: eth0}
         |                           ^^^^^^^^^
           hint: did you mean 'interface'?
    f:5:26: unknown key 'rank' in the host entry
       5 | - {host: b, role: agent, rank: 1, node_ip: 10.0.0.12}
         |                          ^^^^
           hint: valid keys: host, …
    f:5:35: unknown key 'node_ip' in the host entry
       5 | - {host: b, role: agent, rank: 1, node_ip: 10.0.0.12}
         |                                   ^^^^^^^
           hint: did you mean 'nodeIp'?
    f:6:8: unknown key 'unicats' in vrrp
       6 | vrrp: {unicats: true}
         |        ^^^^^^^
           hint: did you mean 'unicast'?
    "
    );
}

#[test]
fn reports_all_invalid_values_at_once() {
    assert_snapshot!(error_text("vip: 10.0.0\nport: 99999\nfirewall: yes\nruntime: podman\nk3sArgs: --disable=traefik\ntimeout: 10\ninterface:\nhosts: node1"), @"
    f:1:6: invalid VIP '10.0.0': must be an IPv4 or IPv6 address, for example 10.0.0.10 or 10.0.0.10/24
       1 | vip: 10.0.0
         |      ^^^^^^
    f:2:7: invalid port '99999': must be a number between 1 and 65535
       2 | port: 99999
         |       ^^^^^
    f:3:11: invalid firewall mode 'yes': must be auto, firewalld or none
       3 | firewall: yes
         |           ^^^
    f:4:10: invalid runtime 'podman': must be containerd or docker
       4 | runtime: podman
         |          ^^^^^^
    f:5:10: 'k3sArgs' must be a list
       5 | k3sArgs: --disable=traefik
         |          ^^^^^^^^^^^^^^^^^
           hint: write `[a, b]`, or start the line of each item with `- `
    f:6:10: invalid duration '10': must be a number with a unit, such as 90s, 10m or 1h30m
       6 | timeout: 10
         |          ^^
    f:7:1: 'interface' has no value
       7 | interface:
         | ^^^^^^^^^
           hint: set a value, or remove the key
    f:8:8: 'hosts' must be a list
       8 | hosts: node1
         |        ^^^^^
           hint: write `[a, b]`, or start the line of each item with `- `
    ");
    assert_snapshot!(
        error_text("hosts:\n- node1\n- {host: root@a, role: server, hostKey: abc}\n- {role: agent, nodeIp: 127.0.0.1, ssh: {port: 0, jump: 'a,,b'}}\n- {host: a:22, ignore: [[a], prots]}"),
        @"
    f:1:1: missing required key 'vip' or 'endpoint' in the config
       1 | hosts:
         | ^
           hint: set `vip` to an unused IP address in the subnet of the servers, or set `endpoint` to the address of a load balancer
    f:2:3: the host entry must be a mapping
       2 | - node1
         |   ^^^^^
           hint: set a value such as `{host: node1, role: server}`
    f:3:10: invalid host 'root@a': must not include a user name; set ssh.user instead
       3 | - {host: root@a, role: server, hostKey: abc}
         |          ^^^^^^
    f:3:41: invalid host key 'abc': must be a SHA256 fingerprint (SHA256:...); run `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the host to print the fingerprint
       3 | - {host: root@a, role: server, hostKey: abc}
         |                                         ^^^
    f:4:3: missing required key 'host' in the host entry
       4 | - {role: agent, nodeIp: 127.0.0.1, ssh: {port: 0, jump: 'a,,b'}}
         |   ^
           hint: set `host` to a hostname, an IP address, or an alias from ~/.ssh/config
    f:4:25: invalid nodeIp '127.0.0.1': must not be a loopback, multicast or unspecified address
       4 | - {role: agent, nodeIp: 127.0.0.1, ssh: {port: 0, jump: 'a,,b'}}
         |                         ^^^^^^^^^
    f:4:48: invalid port '0': must be a number between 1 and 65535
       4 | - {role: agent, nodeIp: 127.0.0.1, ssh: {port: 0, jump: 'a,,b'}}
         |                                                ^
    f:4:57: invalid host '': must not be empty
       4 | - {role: agent, nodeIp: 127.0.0.1, ssh: {port: 0, jump: 'a,,b'}}
         |                                                         ^^^^^^
    f:5:3: missing required key 'role' in the host entry
       5 | - {host: a:22, ignore: [[a], prots]}
         |   ^
           hint: set `role` to server (control plane and etcd), agent (workloads only) or witness (etcd only)
    f:5:10: invalid host 'a:22': must not contain ':' unless the host is an IPv6 address; set the port with ssh.port
       5 | - {host: a:22, ignore: [[a], prots]}
         |          ^^^^
    f:5:25: expected a single value for 'ignore'
       5 | - {host: a:22, ignore: [[a], prots]}
         |                         ^
    f:5:30: invalid check 'prots': did you mean 'ports'?
       5 | - {host: a:22, ignore: [[a], prots]}
         |                              ^^^^^
    "
    );
    assert_snapshot!(error_text("vip: \"10.0.0.10\\u001b[31m\\n\"\nhosts: []"), @r#"
    f:1:6: invalid VIP '10.0.0.10\u{1b}[31m\n': must be an IPv4 or IPv6 address, for example 10.0.0.10 or 10.0.0.10/24
       1 | vip: "10.0.0.10\u001b[31m\n"
         |      ^^^^^^^^^^^^^^^^^^^^^^^
    f:2:8: the list of hosts is empty
       2 | hosts: []
         |        ^
           hint: add a host with `role: server`, or three such hosts for high availability
    "#);
    assert_snapshot!(error_text("vip: 10.0.0.10\nk3s: {path: k3s, version: v1.31.2+k3s1}\nhosts:\n- {host: a, role: server, k3s: {mirror: http://x}}\n- {host: b, role: agent, k3s: {}}"), @"
    f:2:13: k3s.path cannot be combined with k3s.version or k3s.mirror
       2 | k3s: {path: k3s, version: v1.31.2+k3s1}
         |             ^^^
           hint: use `path` to upload a local binary, or `version` to download a release
    f:4:41: k3s.mirror requires k3s.version
       4 | - {host: a, role: server, k3s: {mirror: http://x}}
         |                                         ^^^^^^^^
           hint: add the release to download, for example `version: v1.36.3+k3s1`
    f:5:31: k3s requires 'version', 'path' or 'config'
       5 | - {host: b, role: agent, k3s: {}}
         |                               ^
           hint: set a value such as `k3s: {version: v1.36.3+k3s1}` or `k3s: {path: ./k3s}`. To use the k3s binary that is installed on the host, remove the key
    ");
}

#[test]
fn reports_conflicts_between_values() {
    assert_snapshot!(error_text("vip: 10.0.0.10\nhosts: [{host: a, role: agent}]"), @"
    f:2:8: no host has the role server
       2 | hosts: [{host: a, role: agent}]
         |        ^
           hint: add a host with `role: server`, or three such hosts for high availability
    ");
    assert_snapshot!(
        error_text("vip: 10.0.0.10\nhosts:\n- {host: node1, role: server}\n- {host: 10.0.0.10, role: server}\n- {host: NODE1, role: agent}\n- {host: x, role: agent, nodeIp: 10.0.0.12}\n- {host: 10.0.0.12, role: agent}\n- {host: y, role: agent, nodeIp: 10.0.0.10}"),
        @"
    f:4:10: the address of a host must differ from the VIP
       4 | - {host: 10.0.0.10, role: server}
         |          ^^^^^^^^^
           hint: set `vip` to an unused address, and set `host` to the host's own address
    f:5:10: duplicate host 'NODE1' (first defined on line 3)
       5 | - {host: NODE1, role: agent}
         |          ^^^^^
           hint: if several hosts share an SSH address, define an alias for each host in ~/.ssh/config
    f:7:10: duplicate IP address (also used by host 'x' on line 6)
       7 | - {host: 10.0.0.12, role: agent}
         |          ^^^^^^^^^
    f:8:34: duplicate IP address (also used by host '10.0.0.10' on line 4)
       8 | - {host: y, role: agent, nodeIp: 10.0.0.10}
         |                                  ^^^^^^^^^
    f:8:34: nodeIp must differ from the VIP
       8 | - {host: y, role: agent, nodeIp: 10.0.0.10}
         |                                  ^^^^^^^^^
    "
    );
    assert_snapshot!(error_text("vip: 10.0.0.10\nvrrp: {unicast: true}\nhosts:\n- {host: node1, role: server}\n- {host: fd00::1, role: server}\n- {host: node2, role: agent}"), @"
    f:4:10: vrrp.unicast (line 2) requires the IP address of every server, but 'node1' is a hostname
       4 | - {host: node1, role: server}
         |          ^^^^^
           hint: set `nodeIp` for this host
    f:5:10: vrrp.unicast (line 2) requires server addresses in the IP family of the VIP, but this server has fd00::1
       5 | - {host: fd00::1, role: server}
         |          ^^^^^^^
           hint: set `nodeIp` to an address in the same IP family as 10.0.0.10
    ");
    assert_snapshot!(error_text("vip: fd00::10\nvrrp: {authPassFile: pass}\nhosts: [{host: node1, role: server}]"), @"
    f:2:22: vrrp.authPassFile requires VRRP version 2, which does not support an IPv6 VIP
       2 | vrrp: {authPassFile: pass}
         |                      ^^^^
           hint: remove `authPassFile` to use VRRP version 3
    ");
}

#[test]
fn api_version_and_name_are_validated() {
    assert_eq!(parse(ALL).unwrap().name.unwrap().as_str(), "office");
    let too_long = format!("name: {}", "a".repeat(64));
    for line in [
        "apiVersion: v1",
        "name: A",
        "name: a.b",
        "name: a-",
        &too_long,
    ] {
        let text = format!("{line}\nvip: 10.0.0.10\nhosts: [{{host: a, role: server}}]");
        let problems = parse(&text).unwrap_err().0;
        assert_eq!((problems.len(), problems[0].line), (1, 1), "{line}");
    }
}

fn with_updates(updates: &str) -> String {
    format!("vip: 10.0.0.10\nhosts: [{{host: a, role: server}}]\nupdates: {updates}")
}

#[test]
fn updates_contains_only_the_configured_fields_with_their_schema_types() {
    let spec = |updates| parse(&with_updates(updates)).unwrap().updates.unwrap();
    assert_eq!(spec("{anyTime: true}"), json!({ "maintenanceWindows": [] }));
    assert_eq!(
        spec(
            "{maintenanceWindows: [{schedule: 5}], anyTime: false, maxUnavailable: '${PORT}', \
             days: 9, suspend: true, selector: {ssd: true}}"
        ),
        json!({
            "maintenanceWindows": [{ "schedule": "5" }],
            "maxUnavailable": 6443,
            "days": 9,
            "suspend": true,
            "selector": { "ssd": "true" },
        })
    );
    assert_eq!(
        spec("{anyTime: true, maxUnavailable: 10%}")["maxUnavailable"],
        "10%"
    );
    assert_eq!(parse(EXAMPLE).unwrap().updates, None);
}

#[test]
fn errors_in_updates_have_a_position() {
    let mut messages = Vec::new();
    for updates in [
        "true",
        "{}",
        "{anyTime: false, maintenanceWindows: []}",
        "{anyTime: true, maintenanceWindows: [{schedule: a}]}",
        "{anyTime: yes}",
        "{anyTime: true, suspnd: true}",
        "{anyTime: true, suspend: null}",
        "{anyTime: true, days: 0}",
        "{anyTime: true, days: 10}",
        "{anyTime: true, days: x}",
        "{anyTime: true, selector: [a]}",
        "{anyTime: true, maxUnavailable: all}",
        "{maintenanceWindows: a}",
        "{maintenanceWindows: [{duration: 1h}]}",
        "{maintenanceWindows: [{schedule: a, zone: b}]}",
        "{maintenanceWindows: [{schedule: a}, {schedule: b}, {schedule: c}]}",
    ] {
        let problems = parse(&with_updates(updates)).unwrap_err().0;
        assert_eq!((problems.len(), problems[0].line), (1, 3), "{updates}");
        messages.push(format!("{}: {}", problems[0].column, problems[0].message));
    }
    assert_snapshot!(messages.join("\n"), @"
    10: updates must be a mapping
    10: updates requires a maintenance window
    10: updates requires a maintenance window
    10: updates.anyTime and updates.maintenanceWindows are mutually exclusive
    20: updates.anyTime: invalid value 'yes': must be true or false
    26: unknown key 'suspnd' in updates
    26: 'updates.suspend' has no value
    32: updates.days: invalid value '0': must be at least 1
    32: updates.days: invalid value '10': must be at most 9
    32: updates.days: invalid value 'x': must be an integer
    36: updates.selector: must be a mapping
    26: updates.maxUnavailable: must be a number or a percentage
    31: updates.maintenanceWindows: must be a list
    32: missing required key 'schedule' in updates.maintenanceWindows
    46: unknown key 'zone' in updates.maintenanceWindows
    31: updates.maintenanceWindows: too many items (maximum: 2)
    ");
}

#[test]
fn rejects_images_and_registries_with_docker() {
    for text in [
        "vip: 10.0.0.10\nruntime: docker\nimages: [a.tar]\nhosts: [{host: a, role: server}]",
        "vip: 10.0.0.10\nhosts: [{host: a, role: server, runtime: docker, registries: r.yaml}]",
    ] {
        let message = error_text(text);
        assert!(message.contains("'a' uses docker"), "{message}");
    }
}

#[test]
fn a_misplaced_key_gets_its_place_from_the_schema() {
    let hints = [
        "updates: {anyTime: true, template: a}",
        "updates: {anyTime: true, timeZone: UTC}",
        "maxUnavailable: 2",
        "user: admin",
        "vrrp: {dnsName: k8s}",
        "role: server",
    ]
    .map(|line| {
        let text = format!("vip: 10.0.0.10\nhosts: [{{host: a, role: server}}]\n{line}");
        parse(&text).unwrap_err().0.remove(0).hint.unwrap()
    });
    assert_snapshot!(hints.join("\n"), @"
    move the key to `updates.notify`
    move the key to `updates.maintenanceWindows[]`
    move the key to `updates`
    move the key to `ssh` or `hosts[].ssh`
    move the key to the top level
    did you mean 'roles'? If not, move the key to `hosts[]`
    ");
}

#[test]
fn secrets_are_refused_and_not_printed() {
    let text = error_text(
        "vip: 10.0.0.10\ntoken: s3cret\nhosts: [{host: a, role: server, ssh: {password: s3cret}, k3sArgs: [--token=s3cret]}]\nvrrp: {authPass: s3cret}",
    );
    assert!(!text.contains("s3cret"), "{text}");
    assert_snapshot!(text, @"
    f:2:1: unknown key 'token' in the config
       2 | token: …
         | ^^^^^
           hint: store secrets in separate files, and refer to them with `tokenFile`, `vrrp.authPassFile` or `ssh.sudoPasswordFile`
    f:3:39: unknown key 'password' in ssh
       3 | hosts: [{host: a, role: server, ssh: {password: …
         |                                       ^^^^^^^^
           hint: store secrets in separate files, and refer to them with `tokenFile`, `vrrp.authPassFile` or `ssh.sudoPasswordFile`
    f:3:68: invalid k3s setting 'token': smartup manages the tokens; to choose the server token, use a token file (`tokenFile` in cluster.yaml, or --token-file with `smartup init`)
       3 | hosts: [{host: a, role: server, ssh: {password: …
         |                                                  ^
    f:4:8: unknown key 'authPass' in vrrp
       4 | vrrp: {authPass: …
         |        ^^^^^^^^
           hint: store secrets in separate files, and refer to them with `tokenFile`, `vrrp.authPassFile` or `ssh.sudoPasswordFile`
    ");
    assert!(!error_text("token: \"s3cret").contains("s3cret"));
}

#[test]
fn the_notification_url_comes_from_a_file() {
    let with_notify = |notify: &str| {
        format!(
            "vip: 10.0.0.10\nhosts: [{{host: a, role: server}}]\n\
             updates:\n  anyTime: true\n  notify:{notify}"
        )
    };

    let cluster = parse(&with_notify(" {urlFile: hook.txt, template: a}")).unwrap();
    assert_eq!(cluster.notify_url_file, Some(PathBuf::from("hook.txt")));
    assert_eq!(
        cluster.updates.unwrap()["notify"],
        json!({ "template": "a" })
    );

    let text = error_text(&with_notify("\n    url: https://chat/s3cret"));
    assert!(
        text.contains("`urlFile`") && !text.contains("s3cret"),
        "{text}"
    );
    let text = error_text(&with_notify(" https://chat/s3cret"));
    assert!(!text.contains("s3cret"), "{text}");
}

#[test]
fn the_schema_and_the_reader_know_the_same_keys() {
    let schema = json_schema(&rules());
    let known = |text: &str| {
        let hint = parse(text)
            .unwrap_err()
            .0
            .into_iter()
            .find(|p| p.message.contains("unknown key"))
            .unwrap()
            .hint
            .unwrap();
        hint.strip_prefix("valid keys: ")
            .unwrap()
            .split(", ")
            .map(str::to_owned)
            .collect::<BTreeSet<_>>()
    };
    let keys = |value: &Value| {
        value
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect::<BTreeSet<_>>()
    };
    for (pointer, text) in [
        ("", "zzzzzz: 1"),
        ("/properties/k3s", "k3s: {zzzzzz: 1}"),
        ("/properties/vrrp", "vrrp: {zzzzzz: 1}"),
        ("/properties/snapshots", "snapshots: {zzzzzz: 1}"),
        ("/properties/roles", "roles: {zzzzzz: 1}"),
        (
            "/properties/roles/properties/server",
            "roles: {server: {zzzzzz: 1}}",
        ),
        ("/properties/files/items", "files: [{zzzzzz: 1}]"),
        ("/properties/firewall", "firewall: {zzzzzz: 1}"),
        (
            "/properties/firewall/properties/allow/items",
            "firewall: {allow: [{zzzzzz: 1}]}",
        ),
        ("/properties/ssh", "ssh: {zzzzzz: 1}"),
        ("/properties/hosts/items", "hosts: [{zzzzzz: 1}]"),
    ] {
        let object = schema.pointer(pointer).unwrap();
        assert_eq!(keys(&object["properties"]), known(text), "{pointer}");
    }
}

#[test]
fn the_schema_and_the_parser_accept_the_same_configs() {
    let schema = json_schema(&rules());
    let validate_schema =
        |text: &str| validate_schema(&schema, &serde_saphyr::from_str(text).unwrap());
    for good in [
        EXAMPLE,
        ALL,
        "{vip: 10.0.0.10, k3s: {config: {debug: true}}, hosts: [{host: a, role: server}]}",
        "{endpoint: 'lb:6443', firewall: none, hosts: [{host: a, role: server}]}",
        "vip: '${VIP}'\nport: ${PORT}\nfirewall: ${F}\nhosts: [{host: a, role: '${ROLE}'}]",
    ] {
        assert_eq!(validate_schema(good), Ok(()));
    }
    for bad in [
        "hosts: [{host: a, role: server}]",
        "{vip: 10.0.0.10, hosts: []}",
        "{vip: 10.0.0.10, endpoint: lb, hosts: [{host: a, role: server}]}",
        "{endpoint: lb, dnsName: k8s, hosts: [{host: a, role: server}]}",
        "{endpoint: lb, vrrp: {}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, firewall: false, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, firewall: {allow: [{from: nodes}]}, hosts: [{host: a, role: server}]}",
        "{apiVersion: smartup/v1, vip: 10.0.0.10, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, updates: {anyTime: true, x: 1}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, hosts: [{host: a}]}",
        "{vip: 10.0.0.10, hosts: [{host: a, role: boss}]}",
        "{vip: 10.0.0.10, token: x, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, hosts: [{host: a, role: server, rank: 1}]}",
        "{vip: 10.0.0.10, hosts: [{host: a, role: server, ssh: {password: x}}]}",
        "{vip: 10.0.0.10, port: 0, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, vrrp: {routerId: 0}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, vrrp: {routerId: 256}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, port: null, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, k3s: {}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, k3s: {path: a, version: b}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, k3s: {path: a, mirror: b}, hosts: [{host: a, role: server}]}",
        "{vip: 10.0.0.10, k3sArgs: --a, hosts: [{host: a, role: server}]}",
    ] {
        assert!(validate_schema(bad).is_err(), "{bad}");
        assert!(parse(bad).is_err(), "{bad}");
    }
}

/// Validates a value against the subset of JSON Schema that the cluster.yaml schema uses. Panics on
/// any other keyword, so that no rule is silently skipped.
fn validate_schema(schema: &Value, value: &Value) -> Result<(), String> {
    let mismatch = |reason: &str| Err(format!("{value}: {reason} {schema}"));
    let count_matches = |schemas: &Value| {
        schemas
            .as_array()
            .unwrap()
            .iter()
            .filter(|s| validate_schema(s, value).is_ok())
            .count()
    };
    for (keyword, argument) in schema.as_object().unwrap() {
        let object = value.as_object();
        let ok = match keyword.as_str() {
            "$schema" | "title" | "description" => true,
            "type" => match argument.as_str().unwrap() {
                "object" => value.is_object(),
                "array" => value.is_array(),
                "string" => value.is_string(),
                "integer" => value.is_u64(),
                "boolean" => value.is_boolean(),
                other => panic!("type {other}"),
            },
            "properties" => {
                for (key, value) in object.into_iter().flatten() {
                    argument
                        .get(key)
                        .map_or(Ok(()), |schema| validate_schema(schema, value))?;
                }
                true
            }
            "additionalProperties" => object.into_iter().flatten().all(|(key, _)| {
                *argument != json!(false) || schema["properties"].get(key).is_some()
            }),
            "required" => argument
                .as_array()
                .unwrap()
                .iter()
                .all(|key| value.get(key.as_str().unwrap()).is_some()),
            "dependentRequired" => argument.as_object().unwrap().iter().all(|(key, required)| {
                value.get(key).is_none()
                    || validate_schema(&json!({"required": required}), value).is_ok()
            }),
            "items" => {
                for item in value.as_array().into_iter().flatten() {
                    validate_schema(argument, item)?;
                }
                true
            }
            "minItems" => value
                .as_array()
                .is_none_or(|a| a.len() as u64 >= argument.as_u64().unwrap()),
            "minLength" => value
                .as_str()
                .is_none_or(|s| s.len() as u64 >= argument.as_u64().unwrap()),
            "minimum" => value
                .as_u64()
                .is_none_or(|n| n >= argument.as_u64().unwrap()),
            "maximum" => value
                .as_u64()
                .is_none_or(|n| n <= argument.as_u64().unwrap()),
            "pattern" => value
                .as_str()
                .is_none_or(|s| s.contains(&argument.as_str().unwrap().replace('\\', ""))),
            "enum" => argument.as_array().unwrap().contains(value),
            "anyOf" => count_matches(argument) > 0,
            "not" => validate_schema(argument, value).is_err(),
            other => panic!("keyword {other}"),
        };
        if !ok {
            return mismatch(keyword);
        }
    }
    Ok(())
}

/// Generates hostnames, including names that YAML could parse as null, a boolean or a number.
fn name() -> impl Strategy<Value = String> {
    prop_oneof![
        "[a-z][a-z0-9.-]{0,12}",
        Just("null".into()),
        Just("true".into()),
        Just("no".into()),
        Just("1e3".into()),
        Just("0x1f".into()),
        "[0-9]{1,5}"
    ]
}

proptest! {
    #[test]
    fn names_and_paths_keep_their_text(host in name(), path in "[a-zA-Z0-9~./ :#'\"{}&*!%@-]{1,20}") {
        let hosts = json!([{ "host": host, "role": "server" }]);
        let config = json!({ "vip": "10.0.0.10", "tokenFile": path, "hosts": hosts });

        let cluster = parse(&serde_saphyr::to_string(&config).unwrap()).unwrap();
        prop_assert_eq!(cluster.hosts[0].host.as_str(), host.as_str());
        prop_assert_eq!(cluster.token_file, Some(PathBuf::from(path)));
    }

    #[test]
    fn parsing_arbitrary_text_does_not_panic(text in "(?s).{0,200}") {
        let _ = parse(&text).map_err(|e| e.to_text("f"));
    }

    #[test]
    fn parsing_yaml_fragments_yields_printable_errors(
        words in prop::collection::vec(
            prop::sample::select(vec![
                "vip", "hosts", "host", "role", "server", "ssh", "k3s", "vrrp", "10.0.0.10", ": ", ":", "- ", "\n", "\n  ", "\n    ", "\t", "{", "}", "[", "]",
                ", ", "\"", "'", "&a ", "*a", "<<: *a", "---\n", "...", "|", ">", "#", "~", "${PORT}", "${", "$${", "!!int ", "? ", "\u{1b}", "ä", "\r", "\u{2028}",
            ]),
            0..60,
        )
    ) {
        if let Err(e) = parse(&words.concat()) {
            prop_assert!(!e.0.is_empty());
            prop_assert!(e.to_text("f").chars().all(|c| c == '\n' || !c.is_control()));
        }
    }
}

#[test]
fn a_witness_is_a_server_without_an_api() {
    let file = |roles: &[&str]| {
        let hosts = roles
            .iter()
            .zip(1..)
            .map(|(role, n)| format!("  - {{host: 10.0.0.{n}, role: {role}}}"))
            .collect::<Vec<_>>()
            .join("\n");
        let text = format!("vip: 10.0.0.10\nvrrp: {{unicast: true}}\nhosts:\n{hosts}");
        ClusterSpec::parse(&text, |_| None)
    };
    let cluster = file(&["witness", "server", "server"]).unwrap();
    assert_eq!(cluster.servers().count(), 3);
    let first = cluster.api_servers().next().unwrap();
    assert_eq!(
        first.host.as_str(),
        "10.0.0.2",
        "the first API server initializes the cluster"
    );
    assert_eq!(
        cluster.unicast.len(),
        2,
        "a witness must not be a VRRP peer"
    );
    assert!(cluster.warnings().is_empty());
    let single_server = file(&["server", "witness", "witness"]).unwrap();
    assert_snapshot!(single_server.warnings()[0], @"only one server runs the Kubernetes API, so the API is not highly available; add a second server");
    let error = file(&["witness", "witness"]).unwrap_err().to_string();
    assert!(error.contains("no host has the role server"), "{error}");
}

#[test]
fn snapshots_accept_post_quantum_keys_but_no_mix_of_keys() {
    let post_quantum = crate::AgeRecipient::PostQuantum(Box::new([7; 1216]));
    let classic = crate::AgeRecipient::Classic([9; 32]);
    let with = |keys: String| {
        parse(&format!(
            "vip: 10.0.0.100\nhosts: [{{host: h1, role: server}}]\nsnapshots: {{recipients: [{keys}]}}"
        ))
    };

    with(post_quantum.to_string()).unwrap();
    let problems = with(format!("{post_quantum}, {classic}")).unwrap_err();
    assert!(problems.to_string().contains("post-quantum"), "{problems}");
}
