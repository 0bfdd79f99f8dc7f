//! Runs the check script under `sh`, with a fake `curl`.

use std::fs;
use std::process::Command;

use templates::keepalived::CheckScript;

const LIVE: &str = "/livez?exclude=etcd";
const READY: &str = "/readyz";

/// A shell function that replaces `curl`. The function prints the path of each request, and exits
/// with the next digit of `$codes`.
const FAKE_CURL: &str = r#"
curl() {
    for url; do :; done
    echo "${url#https://localhost:9443}"
    rest=${codes#?}
    code=${codes%"$rest"}
    codes=$rest
    return "$code"
}
"#;

/// The file contents and the requests after one run of the check script.
#[derive(Debug)]
struct Run {
    succeeded: bool,
    requests: Vec<String>,
    heartbeat: Option<String>,
    unready: String,
    unhealthy: String,
}

/// Runs keepalived's check script with a fake `curl`. `codes` has one digit for each request, which
/// is the exit code of `curl`.
fn run(args: &[&str], heartbeat: Option<&str>, unhealthy: &str, codes: &str) -> Run {
    let directory = tempfile::tempdir().unwrap();
    let [heartbeat_file, unready_file, unhealthy_file] =
        ["heartbeat", "unready", "unhealthy"].map(|name| directory.path().join(name));
    if let Some(heartbeat) = heartbeat {
        fs::write(&heartbeat_file, heartbeat).unwrap();
    }
    fs::write(&unready_file, unhealthy).unwrap();
    fs::write(&unhealthy_file, unhealthy).unwrap();
    let script = CheckScript {
        port: 9443,
        tls_dir: "/tls",
        cluster_ca_file: "/nonexistent",
        heartbeat_file: heartbeat_file.to_str().unwrap(),
        only_server_file: "/nonexistent",
        flannel_subnet_file: "/nonexistent",
        unready_file: unready_file.to_str().unwrap(),
        unhealthy_file: unhealthy_file.to_str().unwrap(),
    };
    let output = Command::new("/bin/sh")
        .arg("-c")
        .arg(format!("{FAKE_CURL}{}", script.render().unwrap()))
        .arg("check")
        .args(args)
        .env("codes", codes)
        // The script must not need any other binary.
        .env("PATH", directory.path())
        .output()
        .unwrap();
    assert!(output.stderr.is_empty(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    Run {
        succeeded: output.status.success(),
        requests: stdout.lines().map(str::to_owned).collect(),
        heartbeat: fs::read_to_string(heartbeat_file).ok(),
        unready: fs::read_to_string(unready_file).unwrap(),
        unhealthy: fs::read_to_string(unhealthy_file).unwrap(),
    }
}

#[test]
fn with_a_heartbeat_the_backstop_only_empties_the_heartbeat() {
    let run = run(&["backstop"], Some("alive\n"), "1\n", "");
    assert!(run.succeeded && run.requests.is_empty(), "{run:?}");
    assert_eq!(run.heartbeat.as_deref(), Some(""));
    assert_eq!(run.unhealthy, "1\n");
}

#[test]
fn without_a_heartbeat_the_backstop_clears_a_stale_unhealthy_file() {
    for heartbeat in [None, Some("")] {
        let run = run(&["backstop"], heartbeat, "1\n", "00");
        assert!(run.succeeded, "{run:?}");
        assert_eq!(run.requests, [LIVE, READY]);
        assert_eq!(run.unready, "0\n");
        assert_eq!(run.unhealthy, "0\n");
    }
}

#[test]
fn only_two_failed_liveness_checks_release_the_vip_immediately() {
    for (codes, unhealthy, succeeded) in [
        ("700", "0\n", true),
        ("07", "0\n", false),
        ("777", "1\n", false),
    ] {
        let run = run(&["backstop"], None, "", codes);
        assert_eq!(run.requests.len(), codes.len(), "{run:?}");
        assert_eq!(run.unhealthy, unhealthy, "{codes}");
        assert_eq!(run.succeeded, succeeded, "{codes}");
    }
}

#[test]
fn without_an_argument_the_script_checks_readiness_and_changes_nothing() {
    for (codes, succeeded) in [("0", true), ("7", false)] {
        let run = run(&[], Some("alive\n"), "1\n", codes);
        assert_eq!(run.succeeded, succeeded);
        assert_eq!(run.requests, [READY]);
        assert_eq!(run.heartbeat.as_deref(), Some("alive\n"));
        assert_eq!(run.unhealthy, "1\n");
    }
}

/// Returns the script for files in the working directory, after the shell function `curl`.
fn script_with_curl(curl: &str) -> String {
    let script = CheckScript {
        port: 9443,
        tls_dir: ".",
        cluster_ca_file: "recorded",
        heartbeat_file: "heartbeat",
        only_server_file: "only-server",
        flannel_subnet_file: "/nonexistent",
        unready_file: "unready",
        unhealthy_file: "unhealthy",
    };
    format!("{curl}{}", script.render().unwrap())
}

#[test]
fn a_server_with_an_unrelated_ca_is_unhealthy() {
    let pem =
        |body| format!("-----BEGIN CERTIFICATE-----\nMIIB\n{body}\n-----END CERTIFICATE-----\n");
    let directory = tempfile::tempdir().unwrap();
    let at = |name| directory.path().join(name);
    let script = script_with_curl("curl() { :; }\n");

    for (recorded, current, unhealthy) in [
        (pem("a"), pem("a"), "0\n"),
        (pem("a").trim().into(), pem("a").trim().into(), "0\n"),
        (pem("a") + &pem("b"), pem("c") + &pem("b"), "0\n"),
        (pem("a"), pem("b"), "1\n"),
        (pem("a"), String::new(), "1\n"),
    ] {
        fs::write(at("recorded"), recorded).unwrap();
        fs::write(at("server-ca.crt"), &current).unwrap();
        let status = Command::new("/bin/sh")
            .args(["-c", &script, "check", "backstop"])
            .current_dir(directory.path())
            .status();

        assert_eq!(status.unwrap().success(), unhealthy == "0\n", "{current}");
        assert_eq!(fs::read_to_string(at("unhealthy")).unwrap(), unhealthy);
    }
}

#[test]
fn a_timeout_does_not_release_the_vip_of_the_only_server() {
    let directory = tempfile::tempdir().unwrap();
    let script = CheckScript {
        port: 9443,
        tls_dir: ".",
        cluster_ca_file: "recorded",
        heartbeat_file: "heartbeat",
        only_server_file: "only-server",
        flannel_subnet_file: "/nonexistent",
        unready_file: "unready",
        unhealthy_file: "unhealthy",
    };
    let script = format!("curl() {{ return 28; }}\n{}", script.render().unwrap());

    for (marker, keeps_vip) in [("1\n", true), ("", false)] {
        fs::write(directory.path().join("only-server"), marker).unwrap();
        let status = Command::new("/bin/sh")
            .args(["-c", &script, "check", "backstop"])
            .current_dir(directory.path())
            .status();

        assert_eq!(status.unwrap().success(), keeps_vip);
        assert_eq!(directory.path().join("unhealthy").exists(), !keeps_vip);
    }
}

/// Under the profile of `AppArmor` 5, curl cannot open the files of k3s, and exits with 58 or 77.
#[test]
fn a_confined_curl_gets_the_certificates_through_pipes() {
    const CONFINED_CURL: &str = r#"
curl() {
    while [ "$1" != --cacert ]; do shift; done
    [ -p "$2" ] && [ -p "$4" ] && [ -p "$6" ] || return "$denied"
    cat "$2" "$4" "$6"
    return "$response"
}
"#;
    let directory = tempfile::tempdir().unwrap();
    let files = ["server-ca.crt", "client-admin.crt", "client-admin.key"];
    for name in files {
        fs::write(directory.path().join(name), name).unwrap();
    }
    let script = script_with_curl(CONFINED_CURL);

    for (denied, response) in [(58, 0), (77, 0), (58, 22)] {
        let output = Command::new("/bin/sh")
            .args(["-c", &script])
            .env("denied", denied.to_string())
            .env("response", response.to_string())
            .current_dir(directory.path())
            .output()
            .unwrap();

        assert_eq!(output.status.code(), Some(response));
        assert!(String::from_utf8_lossy(&output.stdout).lines().eq(files));
    }
}

/// Runs the two commands of the k3s unit, and returns true if they have waited for flannel. `address` is the
/// output of `ip`, and `agent_configs` are the directories that an earlier start of k3s has left.
fn waits_for_flannel(address: &str, agent_configs: &[&str]) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", directory.path().display());
    fs::create_dir_all(path("server/tls")).unwrap();
    for name in agent_configs {
        fs::create_dir_all(path(&format!("agent/etc/{name}"))).unwrap();
    }

    let script = CheckScript {
        port: 9443,
        tls_dir: &path("server/tls"),
        cluster_ca_file: "",
        heartbeat_file: &path("heartbeat"),
        only_server_file: "",
        flannel_subnet_file: &path("subnet.env"),
        unready_file: "",
        unhealthy_file: "",
    };
    fs::write(path("check"), script.render().unwrap()).unwrap();

    // The subnet file is from an earlier start, until flannel starts during the first pause.
    let commands = format!(
        "ip() {{ echo '{address}'; }}; sleep() {{ touch -t 209901010000 subnet.env waited; }}
         touch -t 200101010000 subnet.env
         (set -- before-k3s; . ./check) && set -- await-flannel && . ./check"
    );
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", &commands]).current_dir(&directory);
    assert!(status.status().unwrap().success());
    directory.path().join("waited").exists()
}

/// flannel 0.28.4 in k3s 1.36.3 prefers a permanent address (`compareAddrs` in `pkg/ip/iface.go`). On a host
/// with DHCP, flannel announces the VIP as the node's address, if keepalived has been faster.
#[test]
fn only_a_host_with_dhcp_and_flannel_holds_the_vip_back() {
    let dynamic = "inet 10.0.0.11/24 scope global dynamic eth0";
    assert!(waits_for_flannel(dynamic, &[]));
    assert!(waits_for_flannel(dynamic, &["containerd", "flannel"]));
    assert!(!waits_for_flannel(dynamic, &["containerd"]));
    assert!(!waits_for_flannel("", &["containerd", "flannel"]));
}
