//! Tests the SSH client against a real sshd.

mod sshd;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use remote::ssh::{
    CommandExit, PassphraseStore, SshOptions, SshTarget, SshTunnel, connect, is_direct,
};
use sshd::{Agent, Sshd, certify, keygen, output, run};
use system::{Error, ErrorKind};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};

fn format_error(e: &Error) -> String {
    format!(
        "{}\nhint: {}",
        e.chain(),
        e.hint.as_deref().unwrap_or("none")
    )
}

#[track_caller]
fn assert_error_contains(e: &Error, parts: &[&str]) {
    let message = format_error(e);
    for part in parts {
        assert!(message.contains(part), "{part:?} is not in: {message}");
    }
}

#[tokio::test]
async fn reports_the_exit_code_or_signal_of_a_remote_command() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let connection = sshd.connect().await.unwrap();
    assert_eq!(connection.user(), "root");
    assert_eq!(
        output(&connection, "echo hello; exit 7").await,
        ("hello\n".into(), CommandExit::Code(7))
    );
    assert_eq!(
        output(&connection, "true").await,
        (String::new(), CommandExit::Code(0))
    );
    assert_eq!(
        output(&connection, "kill -KILL $$").await,
        (String::new(), CommandExit::Signal("KILL".into()))
    );
    connection.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_stdin_and_stdout_concurrently_and_keeps_the_stderr_tail() {
    // The low limit forces frequent rekeying. The second iteration uses a jump host that also
    // rekeys.
    let sshd = Sshd::start(&["ed25519"], "RekeyLimit 1M");
    sshd.trust_host_key("ed25519");
    let via_jump_host = vec![format!("root@127.0.0.1:{}", sshd.port)];
    for jump in [vec![], via_jump_host] {
        let connection = connect(
            &SshTarget {
                jump,
                ..sshd.target()
            },
            &sshd.options(),
        )
        .await
        .unwrap();
        let sent: Vec<u8> = (0..8 * 1024 * 1024_u32)
            .map(|n| n.to_le_bytes()[(n % 3) as usize])
            .collect();

        let mut process = connection
            .exec("tee /dev/null; seq 5000 >&2; echo the end >&2")
            .await
            .unwrap();
        let (mut stdin, mut stdout) = (
            process.stdin.take().unwrap(),
            process.stdout.take().unwrap(),
        );
        let write = async {
            stdin.write_all(&sent).await.unwrap();
            stdin.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (read, ()) = tokio::join!(stdout.read_to_end(&mut received), write);
        read.unwrap();
        assert!(received == sent, "{} bytes came back", received.len());
        assert_eq!(process.wait().await, CommandExit::Code(0));
        let stderr = process.stderr();
        assert!(
            stderr.len() <= 8 * 1024 && stderr.ends_with("4999\n5000\nthe end\n"),
            "{stderr}"
        );
    }
}

/// The STIGs of RHEL 9 and Ubuntu 22.04 restrict sshd to NIST curves and Diffie-Hellman groups. With
/// the defaults of russh 0.66.1, OpenSSH 9.2 found no common algorithm, or chose an 8,192-bit group.
#[tokio::test]
async fn negotiates_a_nist_curve_with_a_fips_host() {
    for (groups, curve) in [
        ("", "ecdh-sha2-nistp256"),
        ("", "ecdh-sha2-nistp384"),
        ("", "ecdh-sha2-nistp521"),
        (
            "diffie-hellman-group-exchange-sha256,",
            "ecdh-sha2-nistp256",
        ),
    ] {
        let config = format!(
            "KexAlgorithms {groups}{curve}\nCiphers aes256-ctr\nMACs hmac-sha2-512\nLogLevel DEBUG3"
        );
        let sshd = Sshd::start(&["ecdsa"], &config);
        sshd.trust_host_key("ecdsa");

        let connection = sshd.connect().await.unwrap();
        assert_eq!(output(&connection, "true").await.1, CommandExit::Code(0));

        let log = sshd.read("sshd.log");
        assert!(log.contains(&format!("kex: algorithm: {curve}")), "{log}");
        assert!(log.contains("will use strict KEX ordering"), "{log}");
    }
}

#[tokio::test]
async fn waiting_closes_stdin_and_discards_stdout() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let connection = sshd.connect().await.unwrap();
    // The test neither reads stdout nor writes to stdin.
    assert_eq!(
        connection
            .exec("cat; head -c 10000000 /dev/zero; exit 3")
            .await
            .unwrap()
            .wait()
            .await,
        CommandExit::Code(3)
    );
}

#[tokio::test]
async fn a_lost_connection_leaves_the_exit_status_unknown() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let connection = sshd.connect().await.unwrap();
    // The shell's parent is the sshd of this connection.
    let mut process = connection
        .exec("echo $PPID; exec sleep 1000")
        .await
        .unwrap();
    let mut stdout = process.stdout.take().unwrap();
    let mut pid = String::new();
    stdout.read_line(&mut pid).await.unwrap();
    // The writer blocks when the buffers are full, and must fail as soon as the connection closes.
    let mut stdin = process.stdin.take().unwrap();
    let writing = tokio::spawn(async move {
        loop {
            if let Err(e) = stdin.write_all(&[0; 8 * 1024]).await {
                return e.kind();
            }
        }
    });
    run(Command::new("kill").args(["-KILL", pid.trim()]));
    assert_eq!(process.wait().await, CommandExit::Lost);
    assert_eq!(writing.await.unwrap(), std::io::ErrorKind::BrokenPipe);
    assert_eq!(stdout.read_line(&mut pid).await.unwrap(), 0);
    assert_error_contains(
        &connection.exec("true").await.err().unwrap(),
        &["cannot start a command on 127.0.0.1"],
    );
}

#[tokio::test]
async fn rejects_an_unknown_host_key_and_suggests_a_valid_line() {
    let sshd = Sshd::start(&["ed25519"], "");
    let e = sshd.connect().await.unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused);
    assert!(e.is(system::ErrorReason::UnknownHostKey));
    let fingerprint = run(Command::new("ssh-keygen")
        .arg("-lf")
        .arg(sshd.path("host_ed25519.pub")));
    let fingerprint = fingerprint.split_whitespace().nth(1).unwrap();
    let line = format!("{} {}", sshd.name(), sshd.public("host_ed25519"));
    let file = sshd.path("known_hosts").display().to_string();
    assert_error_contains(
        &e,
        &[
            "127.0.0.1",
            fingerprint,
            &line,
            &file,
            "--accept-new-host-keys",
            "ssh_host_ed25519_key.pub",
        ],
    );
    assert!(!sshd.path("known_hosts").exists());

    // Following the hint must make the connection succeed.
    let line = e.hint.unwrap().lines().last().unwrap().to_owned();
    sshd.write("known_hosts", &line);
    sshd.connect().await.unwrap();
}

#[tokio::test]
async fn accept_new_trusts_a_host_key_on_first_use() {
    let sshd = Sshd::start(&["ed25519"], "");
    let directory = sshd.path("home/.ssh");
    let options = SshOptions {
        accept_new: true,
        known_hosts: vec![directory.join("known_hosts"), sshd.path("known_hosts")],
        ..sshd.options()
    };
    connect(&sshd.target(), &options).await.unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode(&directory), mode(&options.known_hosts[0])),
        (0o700, 0o600)
    );
    let line = format!("{} {}\n", sshd.name(), sshd.public("host_ed25519"));
    assert_eq!(fs::read_to_string(&options.known_hosts[0]).unwrap(), line);
    assert!(!sshd.path("known_hosts").exists());

    connect(&sshd.target(), &options).await.unwrap();
    assert_eq!(fs::read_to_string(&options.known_hosts[0]).unwrap(), line);
    connect(
        &sshd.target(),
        &SshOptions {
            accept_new: false,
            ..options
        },
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn hash_known_hosts_hashes_a_new_hostname() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.write("config", "IdentityAgent none\nHashKnownHosts yes\n");
    sshd.write("known_hosts", "# a last line without an end");
    connect(
        &sshd.target(),
        &SshOptions {
            accept_new: true,
            ..sshd.options()
        },
    )
    .await
    .unwrap();
    let text = sshd.read("known_hosts");
    assert!(
        text.starts_with("# a last line without an end\n|1|") && !text.contains("127"),
        "{text}"
    );
    let found = run(Command::new("ssh-keygen")
        .args(["-F", &sshd.name(), "-f"])
        .arg(sshd.path("known_hosts")));
    assert!(found.contains(&sshd.public("host_ed25519")), "{found}");
    sshd.connect().await.unwrap();
}

#[tokio::test]
async fn a_key_that_the_user_has_revoked_is_refused() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let list = sshd.path("revoked");
    let config = format!("IdentityAgent none\nRevokedHostKeys {}\n", list.display());
    sshd.write("config", &config);
    // Like OpenSSH, the client trusts no host if the revocation list is missing.
    let unreadable = sshd.connect().await.unwrap_err();
    assert_error_contains(&unreadable, &["cannot read", "RevokedHostKeys"]);
    sshd.write("revoked", "# none yet\n");
    sshd.connect().await.unwrap();
    sshd.write(
        "revoked",
        &format!("# lost\n\n{}\n", sshd.public("host_ed25519")),
    );
    let revoked = sshd.connect().await.unwrap_err();
    assert_error_contains(&revoked, &["is revoked at", "revoked:3"]);
    run(Command::new("ssh-keygen")
        .args(["-q", "-k", "-f"])
        .arg(&list)
        .arg(sshd.path("host_ed25519.pub")));
    let binary = sshd.connect().await.unwrap_err();
    assert_error_contains(&binary, &["binary key revocation list"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_first_connections_add_one_known_hosts_line() {
    let sshd = Sshd::start(&["ed25519"], "");
    let options = SshOptions {
        accept_new: true,
        ..sshd.options()
    };
    let target = sshd.target();
    for connection in join_all((0..10).map(|_| connect(&target, &options))).await {
        connection.unwrap();
    }
    assert_eq!(sshd.read("known_hosts").lines().count(), 1);
}

#[tokio::test]
async fn rejects_a_changed_host_key_even_with_accept_new() {
    let sshd = Sshd::start(&["ed25519"], "");
    keygen(&sshd.path("other"), "ed25519", "");
    let text = format!("# the old one\n{} {}\n", sshd.name(), sshd.public("other"));
    sshd.write("known_hosts", &text);
    let e = connect(
        &sshd.target(),
        &SshOptions {
            accept_new: true,
            ..sshd.options()
        },
    )
    .await
    .unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused);
    let place = format!("{}:2", sshd.path("known_hosts").display());
    assert_error_contains(
        &e,
        &[
            "127.0.0.1",
            &place,
            &format!("ssh-keygen -R '{}' -f FILE", sshd.name()),
        ],
    );
    assert_eq!(sshd.read("known_hosts"), text);

    run(Command::new("ssh-keygen")
        .args(["-R", &sshd.name(), "-f"])
        .arg(sshd.path("known_hosts")));
    let options = SshOptions {
        accept_new: true,
        ..sshd.options()
    };
    connect(&sshd.target(), &options).await.unwrap();
}

#[tokio::test]
async fn rejects_a_revoked_host_key_even_if_known_or_pinned() {
    let sshd = Sshd::start(&["ed25519"], "");
    let (name, key) = (sshd.name(), sshd.public("host_ed25519"));
    sshd.write("known_hosts", &format!("{name} {key}\n@revoked * {key}\n"));
    let pinned = SshTarget {
        host_key: Some(sshd.fingerprint("host_ed25519")),
        ..sshd.target()
    };
    for target in [sshd.target(), pinned] {
        let e = connect(
            &target,
            &SshOptions {
                accept_new: true,
                ..sshd.options()
            },
        )
        .await
        .unwrap_err();
        assert_eq!(e.kind, ErrorKind::Refused);
        assert_error_contains(
            &e,
            &[
                "127.0.0.1",
                "revoked",
                &format!("{}:2", sshd.path("known_hosts").display()),
            ],
        );
    }
}

#[tokio::test]
async fn negotiates_the_algorithm_of_the_known_host_key() {
    let sshd = Sshd::start(&["ed25519", "ecdsa", "rsa"], "");
    for kind in ["ed25519", "ecdsa", "rsa"] {
        sshd.trust_host_key(kind);
        sshd.connect().await.unwrap();
    }
}

#[tokio::test]
async fn a_pinned_host_key_overrides_known_hosts() {
    let sshd = Sshd::start(&["ed25519", "rsa"], "");
    let pinned = |key: &str| SshTarget {
        host_key: Some(sshd.fingerprint(key)),
        ..sshd.target()
    };
    connect(&pinned("host_ed25519"), &sshd.options())
        .await
        .unwrap();
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("other"), "ed25519", "");
    let e = connect(
        &pinned("other"),
        &SshOptions {
            accept_new: true,
            ..sshd.options()
        },
    )
    .await
    .unwrap_err();
    assert_eq!(e.kind, ErrorKind::Refused);
    assert_error_contains(
        &e,
        &[
            "127.0.0.1 presented the ssh-ed25519 key SHA256:",
            "the pinned key is",
        ],
    );
}

#[tokio::test]
async fn verifies_host_certificates_against_the_trusted_ca() {
    let mut sshd = Sshd::start(&["ed25519"], "");
    for authority in ["ca", "other_ca"] {
        keygen(&sshd.path(authority), "ed25519", "");
    }
    let (ca, other, key) = (
        sshd.public("ca"),
        sshd.public("other_ca"),
        sshd.public("host_ed25519"),
    );
    let known = format!("@cert-authority [127.0.0.*]:* {ca}\n");
    // Each case has the signing CA, the signing options, additional `known_hosts` lines, and the
    // expected error texts. A case without error texts must be trusted.
    let cases: &[(&str, &[&str], String, &[&str])] = &[
        ("ca", &["-n", "127.0.0.1"], String::new(), &[]),
        ("ca", &[], String::new(), &[]),
        (
            "ca",
            &["-n", "h1,h2"],
            String::new(),
            &["unknown host key", "valid for h1, h2, not for 127.0.0.1"],
        ),
        (
            "ca",
            &["-V", "20200101:20200102"],
            String::new(),
            &["unknown host key", "expired"],
        ),
        (
            "ca",
            &["-V", "20990101:20990102"],
            String::new(),
            &["unknown host key", "not yet valid"],
        ),
        (
            "ca",
            &["-O", "critical:force-command=x"],
            String::new(),
            &["unknown host key", "critical option", "force-command"],
        ),
        (
            "other_ca",
            &["-n", "127.0.0.1"],
            String::new(),
            &["unknown host key", "not a trusted CA"],
        ),
        (
            "ca",
            &["-n", "127.0.0.1"],
            format!("@revoked * {ca}\n"),
            &["revoked"],
        ),
        (
            "ca",
            &["-n", "127.0.0.1"],
            format!("@revoked * {key}\n"),
            &["revoked"],
        ),
        ("ca", &["-n", "h1"], format!("NAME {key}\n"), &[]),
        (
            "ca",
            &["-n", "h1"],
            format!("NAME {other}\n"),
            &["host key mismatch"],
        ),
    ];
    for (authority, options, extra_lines, expected_errors) in cases {
        certify(&sshd.path(authority), &sshd.path("host_ed25519"), options);
        let certificate = sshd.path("host_ed25519-cert.pub");
        sshd.restart(&format!("HostCertificate {}", certificate.display()));
        let text = format!("{known}{}", extra_lines.replace("NAME", &sshd.name()));
        sshd.write("known_hosts", &text);
        match connect(
            &sshd.target(),
            &SshOptions {
                accept_new: true,
                ..sshd.options()
            },
        )
        .await
        {
            Ok(_) => assert!(
                expected_errors.is_empty(),
                "{authority} {options:?}: trusted, not {expected_errors:?}"
            ),
            Err(e) => {
                assert!(
                    !expected_errors.is_empty() && e.kind == ErrorKind::Refused,
                    "{authority} {options:?}: {}",
                    format_error(&e)
                );
                assert_error_contains(&e, expected_errors);
            }
        }
        assert_eq!(
            sshd.read("known_hosts"),
            text,
            "a key with an invalid certificate must not be added to known_hosts"
        );
        assert_eq!(
            sshd.ssh(),
            expected_errors.is_empty(),
            "{authority} {options:?}: the result differs from OpenSSH"
        );
    }
    sshd.restart("");
    // A CA entry never makes a plain key trusted.
    sshd.write("known_hosts", &known);
    let e = sshd.connect().await.unwrap_err();
    assert_error_contains(
        &e,
        &[
            "unknown host key",
            "presented no certificate",
            &format!("{}:1", sshd.path("known_hosts").display()),
        ],
    );
}

/// Checks that smartup trusts exactly the host keys that the OpenSSH client trusts.
#[tokio::test]
async fn interprets_known_hosts_like_openssh() {
    let sshd = Sshd::start(&["ed25519", "ecdsa"], "");
    keygen(&sshd.path("other"), "ed25519", "");
    keygen(&sshd.path("other_rsa"), "rsa", "");
    let (name, port) = (sshd.name(), sshd.port);
    let (key, second) = (sshd.public("host_ed25519"), sshd.public("host_ecdsa"));
    let (other, other_rsa) = (sshd.public("other"), sshd.public("other_rsa"));
    let hashed = |name: &str, key: &str| {
        let file = sshd.write("hashed", &format!("{name} {key}\n"));
        run(Command::new("ssh-keygen")
            .args(["-q", "-H", "-f"])
            .arg(&file));
        fs::read_to_string(file).unwrap()
    };
    let cases = [
        String::new(),
        format!("{name} {key}"),
        format!("{name} {second}"),
        format!("{name} {other}"),
        format!("{name} {other_rsa}"),
        format!("{name} {other}\n{name} {key}"),
        format!("{name} {key}\n{name} {other}"),
        format!("{name} {other_rsa}\n{name} {second}"),
        format!("  {name}\t{key} a comment # and more"),
        format!("# {name} {key}"),
        format!("127.0.0.1 {key}"),
        format!("127.0.0.1 {other}"),
        format!("{name} {other}\n127.0.0.1 {key}"),
        format!("127.0.0.1 {other}\n{name} {key}"),
        format!("127.0.0.1:{port} {key}"),
        format!("[127.0.0.1]:22 {key}"),
        format!("[127.0.0.*]:{port} {key}"),
        format!("[127.0.0.?]:* {key}"),
        format!("* {key}"),
        format!("*,!{name} {key}"),
        format!("!{name},* {key}"),
        format!("!{name} {key}"),
        format!("*,!127.0.0.1 {key}"),
        format!("other,{name} {key}"),
        format!("other, {name} {key}"),
        format!("h1 {key}"),
        hashed(&name, &key),
        hashed(&name, &other),
        hashed("127.0.0.1", &key),
        format!("{}{}", hashed("h1", &other), hashed(&name, &key)),
        format!("|1|notbase64|notbase64 {key}\n{name} {key}"),
        format!("{name} not-a-key AAAA\n{name} {key}"),
        format!(
            "{name} ssh-rsa {}\n{name} {key}",
            key.split(' ').nth(1).unwrap()
        ),
        format!("@revoked {name} {key}"),
        format!("{name} {key}\n@revoked {name} {key}"),
        format!("@revoked * {key}\n{name} {key}"),
        format!("@revoked h1 {key}\n{name} {key}"),
        format!("@revoked {name} {other}\n{name} {key}"),
        format!("{name} {key}\n@revoked {}", hashed(&name, &key)),
        format!("@cert-authority {name} {key}"),
        format!("@cert-authority {name} {other}\n{name} {key}"),
        format!("@cert-authority * {other}\n{name} {other}"),
        format!("@unknown {name} {key}"),
        format!("@unknown {name} {other}\n{name} {key}"),
    ];
    for known in cases {
        sshd.write("known_hosts", &format!("{}\n", known.trim_end()));
        let result = sshd.connect().await;
        assert_eq!(result.is_ok(), sshd.ssh(), "{known}\n{:?}", result.err());
    }
}

#[tokio::test]
async fn a_name_is_looked_up_in_lower_case_and_under_its_alias() {
    let sshd = Sshd::start(&["ed25519"], "");
    let options = sshd.options();
    let key = sshd.public("host_ed25519");
    let named = |name: &str| SshTarget {
        name: name.into(),
        ..sshd.target()
    };
    // `localhost` needs no DNS.
    sshd.write("known_hosts", &format!("[LocalHost]:{} {key}\n", sshd.port));
    connect(&named("LOCALHOST"), &options).await.unwrap();

    sshd.write(
        "config",
        "IdentityAgent none\nHost h1\n HostName 127.0.0.1\n HostKeyAlias the-host\n",
    );
    sshd.write("known_hosts", &format!("the-host {key}\n"));
    connect(&named("h1"), &options).await.unwrap();
    let e = connect(&named("localhost"), &options).await.unwrap_err();
    assert_error_contains(&e, &["unknown host key: localhost "]);
}

#[tokio::test]
async fn reads_the_user_address_and_key_from_the_ssh_config() {
    let sshd = Sshd::start(&["ed25519"], "");
    fs::create_dir(sshd.path("more")).unwrap();
    let d = sshd.dir.path().display();
    sshd.write(
        "more/10-hosts.conf",
        &format!("Host h?\n HostName 127.0.0.1\n Port {}\n", sshd.port),
    );
    let config = format!(
        "Include {d}/more/*.conf\nMatch exec \"false\"\n User nobody\nHost h* !h9\n IdentityFile {d}/i%%\n IdentityFile {d}/id\n User root\n\
         UserKnownHostsFile {d}/known_hosts\nGlobalKnownHostsFile none\nHost *\n IdentityAgent none\n User nobody\n"
    );
    let options = SshOptions {
        config: Some(sshd.write("config", &config)),
        ..SshOptions::default()
    };
    sshd.trust_host_key("ed25519");
    let target = SshTarget {
        name: "h1".into(),
        ..SshTarget::default()
    };
    let connection = connect(&target, &options).await.unwrap();
    assert_eq!(connection.user(), "root");
    sshd.write("known_hosts", "");
    assert_error_contains(
        &connect(&target, &options).await.unwrap_err(),
        &["unknown host key: h1 ", &format!("{d}/known_hosts")],
    );
}

#[tokio::test]
async fn ssh_evaluates_match_blocks_and_expands_tokens() {
    let (jump, sshd) = (Sshd::start(&["ed25519"], ""), Sshd::start(&["ed25519"], ""));
    sshd.write("authorized_keys", &jump.read("id.pub"));
    fs::create_dir(sshd.path("my keys")).unwrap();
    fs::copy(jump.path("id"), sshd.path("my keys/root")).unwrap();
    for (name, host) in [("h1", &sshd), ("h1-jump", &jump)] {
        let line = format!("{} {}\n", host.name(), host.public("host_ed25519"));
        sshd.write(&format!("my keys/known-{name}"), &line);
    }
    let d = sshd.dir.path().display();
    let included = format!(
        "Match originalhost h1 exec \"echo %n >> {d}/queries\"\n Port {}\n ProxyJump %n-jump\n\
         Match originalhost *-jump\n Port {}\n",
        sshd.port, jump.port
    );
    sshd.write("included", &included);
    let config = format!(
        "Include {d}/included\nHost *\n HostName 127.0.0.1\n User root\n IdentityAgent none\n\
         IdentityFile \"{d}/my keys/%r\"\n UserKnownHostsFile \"{d}/my keys/known-%n\" {d}/other\n"
    );
    sshd.write("config", &config);
    let options = SshOptions {
        known_hosts: Vec::new(),
        ..sshd.options()
    };
    let target = SshTarget {
        name: "h1".into(),
        ..SshTarget::default()
    };
    connect(&target, &options).await.unwrap();
    assert!(jump.read("sshd.log").contains("Accepted publickey"));

    // A second connection uses the cached configuration.
    let queries = sshd.read("queries");
    connect(&target, &options).await.unwrap();
    assert_eq!(sshd.read("queries"), queries);
}

#[tokio::test]
async fn the_configuration_is_validated_by_ssh_and_ignored_without_ssh() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    sshd.write("config", "NoSuchOption yes\n");
    let e = sshd.connect().await.unwrap_err();
    assert_eq!(e.kind, ErrorKind::Invalid);
    assert_error_contains(&e, &["nosuchoption", "ssh -G 127.0.0.1"]);

    for binary in [None, Some(sshd.path("missing-ssh"))] {
        let options = SshOptions {
            binary,
            ..sshd.options()
        };
        connect(&sshd.target(), &options).await.unwrap();
    }
}

/// Connects through a `ProxyCommand` that runs `failure` and exits in the first `failures`
/// attempts. Returns the result and the number of attempts.
async fn connect_through_flaky_proxy(
    sshd: &Sshd,
    failures: usize,
    failure: &str,
) -> (Result<(), Error>, usize) {
    let d = sshd.dir.path().display();
    sshd.write("attempts", "");
    let script = format!(
        "echo >> {d}/attempts\n\
         if [ $(wc -l < {d}/attempts) -le {failures} ]; then {failure}; exit 255; fi\n\
         exec /usr/sbin/sshd -i -f {d}/sshd_config -E {d}/proxy.log\n"
    );
    sshd.write("proxy", &script);
    let config = format!("IdentityAgent none\nProxyCommand sh {d}/proxy\n");
    sshd.write("config", &config);
    let result = sshd.connect().await.map(drop);
    (result, sshd.read("attempts").lines().count())
}

#[tokio::test]
async fn a_dropped_connection_is_retried_up_to_five_times() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let reset = "echo 'kex_exchange_identification: read: Connection reset by peer' >&2";
    let (result, attempts) = connect_through_flaky_proxy(&sshd, 2, reset).await;
    result.unwrap();
    assert_eq!(attempts, 3);

    let (result, attempts) = connect_through_flaky_proxy(&sshd, 9, "true").await;
    assert_error_contains(
        &result.unwrap_err(),
        &["MaxStartups", "PerSourcePenalties", "ProxyJump"],
    );
    assert_eq!(attempts, 5);
}

#[tokio::test]
async fn a_rejected_login_or_host_key_is_not_retried() {
    let sshd = Sshd::start(&["ed25519"], "");
    let denied = "echo 'root@bastion: Permission denied (publickey).' >&2";
    let (result, attempts) = connect_through_flaky_proxy(&sshd, 1, denied).await;
    assert_error_contains(&result.unwrap_err(), &["Permission denied"]);
    assert_eq!(attempts, 1);

    let (result, attempts) = connect_through_flaky_proxy(&sshd, 0, "true").await;
    assert_eq!(
        (result.unwrap_err().kind, attempts),
        (ErrorKind::Refused, 1)
    );

    sshd.trust_host_key("ed25519");
    sshd.write("authorized_keys", "");
    let (result, attempts) = connect_through_flaky_proxy(&sshd, 0, "true").await;
    assert_eq!((result.unwrap_err().kind, attempts), (ErrorKind::Failed, 1));
}

#[tokio::test]
async fn authenticates_with_every_key_type() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let keys: &[(&str, &[&str])] = &[
        ("ed25519", &[]),
        ("ecdsa", &["-b", "256"]),
        ("ecdsa", &["-b", "384"]),
        ("ecdsa", &["-b", "521"]),
        ("rsa", &["-b", "2048"]),
        ("rsa", &["-b", "2048", "-m", "PEM"]),
        ("rsa", &["-b", "2048", "-m", "PKCS8"]),
    ];
    for (kind, options) in keys {
        for passphrase in ["", "secret words"] {
            let path = sshd.path("key");
            let _ = fs::remove_file(&path);
            run(Command::new("ssh-keygen")
                .args(["-q", "-t", kind, "-N", passphrase, "-f"])
                .arg(&path)
                .args(*options));
            sshd.write("authorized_keys", &sshd.read("key.pub"));
            let passphrases = PassphraseStore::from(|_| Ok("secret words".to_owned().into()));
            let target = SshTarget {
                identity_files: vec![path],
                ..sshd.target()
            };
            let result = connect(
                &target,
                &SshOptions {
                    passphrases,
                    ..sshd.options()
                },
            )
            .await;
            assert!(
                result.is_ok(),
                "{kind} {options:?} {passphrase:?}: {}",
                format_error(&result.unwrap_err())
            );
        }
    }
}

/// Checks that the login succeeds with an ECDSA key that has a short private scalar. OpenSSH omits
/// leading zeros of the scalar, so the scalar of one in 256 P-256 keys is a byte shorter.
#[tokio::test]
async fn a_short_ecdsa_key_logs_in() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    let path = sshd.path("key");
    while !has_short_scalar(&path) {
        let _ = fs::remove_file(&path);
        keygen(&path, "ecdsa", "");
    }
    sshd.write("authorized_keys", &sshd.read("key.pub"));
    for passphrase in ["", "secret words"] {
        run(Command::new("ssh-keygen")
            .args(["-q", "-p", "-P", "", "-N", passphrase, "-f"])
            .arg(&path));
        let passphrases = PassphraseStore::from(|_| Ok("secret words".to_owned().into()));
        let target = SshTarget {
            identity_files: vec![path.clone()],
            ..sshd.target()
        };
        connect(
            &target,
            &SshOptions {
                passphrases,
                ..sshd.options()
            },
        )
        .await
        .unwrap();
    }
}

/// Returns true if `file`, a P-256 key in the OpenSSH format, has a private scalar of 31 bytes.
fn has_short_scalar(file: &Path) -> bool {
    let Ok(text) = fs::read_to_string(file) else {
        return false;
    };
    let lines: String = text.lines().filter(|line| !line.starts_with('-')).collect();
    let length = 31_u32.to_be_bytes();
    BASE64_STANDARD
        .decode(lines)
        .is_ok_and(|key| key.windows(length.len()).any(|bytes| bytes == length))
}

#[tokio::test]
async fn rsa_keys_sign_with_sha_2() {
    let sshd = Sshd::start(&["ed25519"], "PubkeyAcceptedAlgorithms rsa-sha2-512");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("rsa"), "rsa", "");
    sshd.write("authorized_keys", &sshd.read("rsa.pub"));
    let target = SshTarget {
        identity_files: vec![sshd.path("rsa")],
        ..sshd.target()
    };
    connect(&target, &sshd.options()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn prompts_for_a_passphrase_once_and_only_for_an_accepted_key() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("locked"), "ed25519", "secret words");
    let prompts = Arc::new(AtomicUsize::new(0));
    let counter = prompts.clone();
    let passphrases = PassphraseStore::from(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        Ok("secret words".to_owned().into())
    });
    let options = SshOptions {
        passphrases,
        ..sshd.options()
    };
    let target = SshTarget {
        identity_files: vec![sshd.path("locked"), sshd.path("id")],
        ..sshd.target()
    };

    connect(&target, &options).await.unwrap();
    assert_eq!(
        prompts.load(Ordering::SeqCst),
        0,
        "a key that the host rejects must not cause a prompt"
    );

    sshd.write("authorized_keys", &sshd.read("locked.pub"));
    for connection in join_all((0..5).map(|_| connect(&target, &options))).await {
        connection.unwrap();
    }
    assert_eq!(prompts.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn reports_a_passphrase_failure_without_leaking_the_passphrase() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("locked"), "ed25519", "secret words");
    sshd.write("authorized_keys", &sshd.read("locked.pub"));
    let target = SshTarget {
        identity_files: vec![sshd.path("locked")],
        ..sshd.target()
    };
    let wrong = SshOptions {
        passphrases: PassphraseStore::from(|_| Ok("other words".to_owned().into())),
        ..sshd.options()
    };
    for _ in 0..2 {
        let e = connect(&target, &wrong).await.unwrap_err();
        assert_error_contains(
            &e,
            &[
                "authentication failed for root@127.0.0.1",
                "locked: ",
                "passphrase",
            ],
        );
        assert!(!format_error(&e).contains("other words"));
    }
    let no_terminal = SshOptions {
        passphrases: PassphraseStore::from(|_| Err(std::io::Error::other("no terminal"))),
        ..sshd.options()
    };
    let add = format!("ssh-add {}", sshd.path("locked").display());
    assert_error_contains(
        &connect(&target, &no_terminal).await.unwrap_err(),
        &["the key is encrypted", "no terminal", &add],
    );
}

#[tokio::test]
async fn authenticates_with_ssh_agent() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("rsa"), "rsa", "");
    let _agent = Agent::start(&sshd, &["id", "rsa"]);
    sshd.write(
        "config",
        &format!("IdentityAgent {}\n", sshd.path("agent").display()),
    );
    let target = SshTarget {
        identity_files: vec![sshd.path("none")],
        ..sshd.target()
    };
    for key in ["id", "rsa"] {
        sshd.write("authorized_keys", &sshd.read(&format!("{key}.pub")));
        connect(&target, &sshd.options()).await.unwrap();
    }

    // `IdentitiesOnly` allows only the configured keys. A public key file is sufficient to select a
    // key.
    sshd.write(
        "config",
        &format!(
            "IdentityAgent {}\nIdentitiesOnly yes\n",
            sshd.path("agent").display()
        ),
    );
    assert_error_contains(
        &connect(&target, &sshd.options()).await.unwrap_err(),
        &["authentication failed for root@", "none: No such file"],
    );
    fs::remove_file(sshd.path("rsa")).unwrap();
    for file in ["rsa.pub", "rsa"] {
        let named = SshTarget {
            identity_files: vec![sshd.path(file)],
            ..sshd.target()
        };
        connect(&named, &sshd.options()).await.unwrap();
    }
}

#[tokio::test]
async fn a_user_certificate_logs_in_from_the_agent_and_from_a_file() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("ca"), "ed25519", "");
    sshd.write(
        "authorized_keys",
        &format!("cert-authority {}\n", sshd.read("ca.pub")),
    );
    for kind in ["ed25519", "rsa"] {
        let path = sshd.path(&format!("key_{kind}"));
        keygen(&path, kind, "");
        let target = SshTarget {
            identity_files: vec![path.clone()],
            ..sshd.target()
        };
        assert!(connect(&target, &sshd.options()).await.is_err());
        run(Command::new("ssh-keygen")
            .args(["-q", "-I", "a user", "-n", "root", "-s"])
            .arg(sshd.path("ca"))
            .arg(path.with_extension("pub")));
        connect(&target, &sshd.options()).await.unwrap();

        let agent = Agent::start(&sshd, &[path.file_name().unwrap().to_str().unwrap()]);
        let config = sshd.write(
            "with_agent",
            &format!("IdentityAgent {}\n", sshd.path("agent").display()),
        );
        let bare = SshTarget {
            identity_files: vec![sshd.path("none")],
            ..target
        };
        connect(
            &bare,
            &SshOptions {
                config: Some(config),
                ..sshd.options()
            },
        )
        .await
        .unwrap();
        drop(agent);
        fs::remove_file(sshd.path("agent")).unwrap();
    }
}

#[tokio::test]
async fn a_missing_ssh_agent_is_reported_but_not_fatal() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    sshd.write(
        "config",
        &format!("IdentityAgent {}\n", sshd.path("gone").display()),
    );
    sshd.connect().await.unwrap();
    let public = SshTarget {
        identity_files: vec![sshd.path("id.pub")],
        ..sshd.target()
    };
    assert_error_contains(
        &connect(&public, &sshd.options()).await.unwrap_err(),
        &["cannot query ssh-agent at ", "gone: No such file"],
    );
}

#[tokio::test]
async fn a_failed_login_lists_the_keys_that_were_tried() {
    let sshd = Sshd::start(&["ed25519"], "");
    sshd.trust_host_key("ed25519");
    keygen(&sshd.path("wrong"), "ed25519", "");
    keygen(&sshd.path("other"), "ed25519", "");
    let _agent = Agent::start(&sshd, &["other"]);
    sshd.write(
        "config",
        &format!("IdentityAgent {}\n", sshd.path("agent").display()),
    );
    sshd.write("garbage", "not a key");
    let files = ["wrong", "missing", "garbage"]
        .map(|f| sshd.path(f))
        .to_vec();
    let e = connect(
        &SshTarget {
            identity_files: files,
            ..sshd.target()
        },
        &sshd.options(),
    )
    .await
    .unwrap_err();
    assert_eq!(e.kind, ErrorKind::Failed);
    let wrong = format!("the key {}", sshd.path("wrong").display());
    assert_error_contains(
        &e,
        &[
            "authentication failed for root@127.0.0.1",
            &wrong,
            "the ssh-agent key",
            "missing: No such file",
            "garbage: the file is not a valid private key",
        ],
    );
    assert_error_contains(&e, &["ssh root@127.0.0.1", "authorized_keys"]);
}

#[tokio::test]
async fn explains_a_disconnect_after_too_many_rejected_keys() {
    let sshd = Sshd::start(&["ed25519"], "MaxAuthTries 2");
    sshd.trust_host_key("ed25519");
    let files: Vec<_> = (0..4).map(|n| sshd.path(&format!("wrong{n}"))).collect();
    for file in &files {
        keygen(file, "ed25519", "");
    }
    let e = connect(
        &SshTarget {
            identity_files: files,
            ..sshd.target()
        },
        &sshd.options(),
    )
    .await
    .unwrap_err();
    assert_error_contains(
        &e,
        &["127.0.0.1", "closed the connection", "IdentitiesOnly"],
    );
}

#[tokio::test]
async fn verifies_the_host_key_of_every_jump_host() {
    let (first, second, last) = (
        Sshd::start(&["ed25519"], ""),
        Sshd::start(&["ed25519"], ""),
        Sshd::start(&["ed25519"], ""),
    );
    for host in [&second, &last] {
        host.write("authorized_keys", &first.read("id.pub"));
    }
    let line = |host: &Sshd| format!("{} {}\n", host.name(), host.public("host_ed25519"));
    let (a, b, c) = (line(&first), line(&second), line(&last));
    let jumps = vec![
        format!("root@127.0.0.1:{}", first.port),
        format!("root@127.0.0.1:{}", second.port),
    ];
    let target = SshTarget {
        identity_files: vec![first.path("id")],
        jump: jumps.clone(),
        ..last.target()
    };

    first.write("known_hosts", &format!("{a}{b}{c}"));
    let connection = connect(&target, &first.options()).await.unwrap();
    let (stdout, _) = output(&connection, "echo $SSH_CONNECTION").await;
    assert!(stdout.trim().ends_with(&last.port.to_string()), "{stdout}");
    assert!(
        first.read("sshd.log").contains("Accepted") && second.read("sshd.log").contains("Accepted")
    );
    connection.close().await;

    for (known, host) in [
        (format!("{b}{c}"), &first),
        (format!("{a}{c}"), &second),
        (format!("{a}{b}"), &last),
    ] {
        first.write("known_hosts", &known);
        let e = connect(&target, &first.options()).await.unwrap_err();
        assert_error_contains(&e, &["unknown host key", &host.public("host_ed25519")]);
    }

    // The SSH configuration can also specify the jump host, and `none` on the command line disables
    // that setting.
    first.write("known_hosts", &format!("{a}{b}"));
    let config = format!(
        "Host way\n HostName 127.0.0.1\n Port {}\n User root\nHost last\n HostName 127.0.0.1\n Port {}\n User root\n ProxyJump way\n\
         Host *\n IdentityAgent none\n",
        first.port, second.port
    );
    first.write("config", &config);
    let target = SshTarget {
        name: "last".into(),
        identity_files: vec![first.path("id")],
        ..SshTarget::default()
    };
    let logins = |host: &Sshd| host.read("sshd.log").matches("Accepted publickey").count();
    let before = logins(&first);
    connect(&target, &first.options()).await.unwrap();
    assert_eq!(logins(&first), before + 1);
    connect(
        &SshTarget {
            jump: vec!["none".into()],
            ..target
        },
        &first.options(),
    )
    .await
    .unwrap();
    assert_eq!(logins(&first), before + 1);
}

#[tokio::test]
async fn a_proxy_command_carries_the_connection() {
    // The proxy command runs a separate sshd on stdin and stdout, so no listening port is involved.
    let sshd = Sshd::start(&["ed25519"], "");
    let config = |command: &str| {
        let port = sshd.port;
        sshd.write("config", &format!("IdentityAgent none\nHost h1\n HostName 127.0.0.1\n Port {port}\n ProxyCommand {command}\n"));
    };
    sshd.trust_host_key("ed25519");
    let target = SshTarget {
        name: "h1".into(),
        port: None,
        ..sshd.target()
    };
    let directory = sshd.dir.path().display();
    config(&format!(
        "sh -c 'echo %n %h:%p > {directory}/run; exec /usr/sbin/sshd -i -f {directory}/sshd_config -E {directory}/proxy.log'"
    ));
    let connection = connect(&target, &sshd.options()).await.unwrap();
    assert_eq!(
        output(&connection, "echo hello").await,
        ("hello\n".into(), CommandExit::Code(0))
    );
    assert_eq!(sshd.read("run"), format!("h1 127.0.0.1:{}\n", sshd.port));
    connection.close().await;
    assert!(
        sshd.read("proxy.log").contains("Accepted publickey")
            && !sshd.read("sshd.log").contains("Accepted publickey")
    );

    // If the proxy command fails, the client must not fall back to a direct connection, which would
    // succeed.
    config("sh -c 'echo there is no tunnel >&2; exit 1'");
    assert_error_contains(
        &connect(&target, &sshd.options()).await.unwrap_err(),
        &["cannot connect to h1", "there is no tunnel"],
    );
    config("sleep 1000");
    let options = SshOptions {
        connect_timeout: Duration::from_millis(200),
        ..sshd.options()
    };
    assert_error_contains(
        &connect(&target, &options).await.unwrap_err(),
        &["h1", "timed out after 0.2s", "ProxyCommand"],
    );
}

#[tokio::test]
async fn shares_the_jump_host_connection_and_reconnects_after_a_loss() {
    // This jump host drops connections if more than one login is in progress.
    let (jump, last) = (
        Sshd::start(&["ed25519"], "MaxStartups 1"),
        Sshd::start(&["ed25519"], ""),
    );
    last.write("authorized_keys", &jump.read("id.pub"));
    let line = |host: &Sshd| format!("{} {}\n", host.name(), host.public("host_ed25519"));
    jump.write("known_hosts", &format!("{}{}", line(&jump), line(&last)));
    let options = jump.options();
    let jump_hosts = vec![format!("root@127.0.0.1:{}", jump.port)];
    let target = SshTarget {
        identity_files: vec![jump.path("id")],
        jump: jump_hosts,
        ..last.target()
    };
    let logins = || jump.read("sshd.log").matches("Accepted publickey").count();

    let connections = join_all((0..8).map(|_| connect(&target, &options))).await;
    assert_eq!(logins(), 1);
    for connection in &connections {
        assert_eq!(
            output(connection.as_ref().unwrap(), "echo hello").await.0,
            "hello\n"
        );
    }
    run(Command::new("kill").args(["-KILL", &jump.child()]));
    assert_eq!(
        connections[0]
            .as_ref()
            .unwrap()
            .exec("true")
            .await
            .err()
            .map(|e| e.kind),
        Some(ErrorKind::Failed)
    );
    connect(&target, &options).await.unwrap();
    assert_eq!(logins(), 2);

    jump.write("known_hosts", &line(&last));
    let fresh = jump.options();
    for result in join_all((0..3).map(|_| connect(&target, &fresh))).await {
        let e = result.unwrap_err();
        assert_eq!(e.kind, ErrorKind::Refused);
        assert_error_contains(&e, &["unknown host key", &jump.public("host_ed25519")]);
    }
}

#[tokio::test]
async fn losing_a_jump_host_unblocks_pending_operations() {
    let (jump, last) = (Sshd::start(&["ed25519"], ""), Sshd::start(&["ed25519"], ""));
    last.write("authorized_keys", &jump.read("id.pub"));
    let line = |host: &Sshd| format!("{} {}\n", host.name(), host.public("host_ed25519"));
    jump.write("known_hosts", &format!("{}{}", line(&jump), line(&last)));
    let target = SshTarget {
        identity_files: vec![jump.path("id")],
        jump: vec![format!("root@127.0.0.1:{}", jump.port)],
        ..last.target()
    };
    let connection = connect(&target, &jump.options()).await.unwrap();
    let mut process = connection.exec("cat > /dev/null").await.unwrap();
    let mut stdin = process.stdin.take().unwrap();

    // The sshd of the target host is stopped, so the buffers on the route fill up until writes
    // block.
    let _stopped = last.stop_child();
    while tokio::time::timeout(Duration::from_millis(500), stdin.write_all(&[0; 8 * 1024]))
        .await
        .is_ok()
    {}
    run(Command::new("kill").args(["-KILL", &jump.child()]));
    assert_eq!(process.wait().await, CommandExit::Lost);
    assert_eq!(
        stdin.write_all(&[0]).await.unwrap_err().kind(),
        std::io::ErrorKind::BrokenPipe
    );
}

#[tokio::test]
async fn distinguishes_an_unreachable_target_from_forbidden_forwarding() {
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = not_listening.local_addr().unwrap().port();
    for (config, expected) in [
        ("", "unreachable from the jump host"),
        (
            "AllowTcpForwarding no",
            "the jump host does not allow TCP forwarding",
        ),
    ] {
        let sshd = Sshd::start(&["ed25519"], config);
        sshd.trust_host_key("ed25519");
        let target = SshTarget {
            port: Some(closed),
            jump: vec![format!("root@127.0.0.1:{}", sshd.port)],
            ..sshd.target()
        };
        assert_error_contains(
            &connect(&target, &sshd.options()).await.unwrap_err(),
            &[&format!("127.0.0.1:{closed}"), expected],
        );
    }
}

#[tokio::test]
async fn a_tunnel_fails_over_to_another_host() {
    let (first, second) = (Sshd::start(&["ed25519"], ""), Sshd::start(&["ed25519"], ""));
    second.write("authorized_keys", &first.read("id.pub"));
    let line = |host: &Sshd| format!("{} {}\n", host.name(), host.public("host_ed25519"));
    first.write("known_hosts", &format!("{}{}", line(&first), line(&second)));
    let through_second = SshTarget {
        identity_files: vec![first.path("id")],
        ..second.target()
    };
    let tunnel = SshTunnel::new(vec![first.target(), through_second], first.options());
    let service = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = service.local_addr().unwrap().port();
    let logins = |host: &Sshd| host.read("sshd.log").matches("Accepted publickey").count();

    let mut streams = Vec::new();
    for _ in 0..2 {
        let (stream, served) =
            tokio::join!(tunnel.open_stream("127.0.0.1", port), service.accept());
        let (mut stream, (mut served, _)) = (stream.unwrap(), served.unwrap());
        stream.write_all(b"ping").await.unwrap();
        let mut received = [0; 4];
        served.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"ping");
        streams.push((stream, served));
    }
    assert_eq!((logins(&first), logins(&second)), (1, 0));

    run(Command::new("kill").args(["-KILL", &first.child()]));
    let mut rest = Vec::new();
    let ended = streams[0].0.read_to_end(&mut rest).await;
    assert!(ended.is_err() || rest.is_empty(), "{ended:?}");
    let (stream, served) = tokio::join!(tunnel.open_stream("127.0.0.1", port), service.accept());
    assert!(stream.is_ok() && served.is_ok());
    assert_eq!((logins(&first), logins(&second)), (1, 1));

    drop(service);
    let e = tunnel.open_stream("127.0.0.1", port).await.err().unwrap();
    let expected = format!("cannot open an SSH tunnel to 127.0.0.1:{port}");
    assert_error_contains(&e, &[&expected, "unreachable from 127.0.0.1"]);
}

#[tokio::test]
async fn a_jump_host_or_a_proxy_command_makes_a_route_indirect() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config");
    fs::write(
        &config,
        "Host far\n ProxyJump bastion\nHost odd\n ProxyCommand nc %h %p\n",
    )
    .unwrap();
    let options = SshOptions {
        config: Some(config),
        ..SshOptions::default()
    };
    let target = |name: &str, jump: &[&str]| SshTarget {
        name: name.into(),
        jump: jump.iter().map(ToString::to_string).collect(),
        ..SshTarget::default()
    };
    for (target, direct) in [
        (target("near", &[]), true),
        (target("near", &["bastion"]), false),
        (target("far", &[]), false),
        (target("odd", &[]), false),
        (target("odd", &["none"]), true),
    ] {
        let found = is_direct(&target, &options).await.unwrap();
        assert_eq!(found, direct, "{target:?}");
    }
}

#[tokio::test]
async fn reports_a_connect_timeout_and_a_refused_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let dir = tempfile::tempdir().unwrap();
    let options = SshOptions {
        config: Some(dir.path().join("none")),
        connect_timeout: Duration::from_millis(300),
        ..SshOptions::default()
    };
    let target = SshTarget {
        name: "127.0.0.1".into(),
        port: Some(port),
        ..SshTarget::default()
    };
    let e = connect(&target, &options).await.unwrap_err();
    assert_error_contains(&e, &[&format!("127.0.0.1:{port}"), "timed out after 0.3s"]);

    drop(listener);
    let e = connect(&target, &options).await.unwrap_err();
    assert_error_contains(
        &e,
        &[
            "cannot connect to 127.0.0.1",
            "refused",
            &format!("listens on port {port}"),
        ],
    );
}

#[tokio::test]
async fn reports_an_unresolvable_hostname() {
    let dir = tempfile::tempdir().unwrap();
    let options = SshOptions {
        config: Some(dir.path().join("none")),
        connect_timeout: Duration::from_secs(60),
        ..SshOptions::default()
    };
    let e = connect(
        &SshTarget {
            name: "h1.invalid".into(),
            ..SshTarget::default()
        },
        &options,
    )
    .await
    .unwrap_err();
    assert_error_contains(
        &e,
        &[
            "cannot connect to h1.invalid",
            "cannot resolve h1.invalid",
            "HostName",
        ],
    );
}
