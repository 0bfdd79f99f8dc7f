use super::*;

/// Finds the route with a fake ssh. Each line of `config` is a host name, or `*` for all hosts,
/// followed by a line of `ssh -G` output. The fake expands only the token `%n`.
fn resolve(target: &SshTarget, config: &str) -> Result<Vec<RouteHop>> {
    let env = |name: &str| (name == "SSH_AUTH_SOCK").then(|| "/run/agent".to_owned());
    let query = |request: &ConfigRequest<'_>, option: Option<&str>| -> Result<String> {
        if let Some((keyword, value)) = option.and_then(|option| option.split_once('=')) {
            let value = value.trim_matches('"').replace("%n", request.alias);
            return Ok(format!("{keyword} {value}"));
        }
        let lines: Vec<&str> = config
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(host, _)| *host == "*" || *host == request.alias)
            .map(|(_, line)| line)
            .collect();
        Ok(lines.join("\n"))
    };
    find_route(
        target,
        &RouteContext {
            known_hosts: &[],
            home: Path::new("/home/u"),
            local_user: "u",
            env: &env,
            query: &query,
        },
    )
}

fn named(name: &str) -> SshTarget {
    SshTarget {
        name: name.into(),
        ..SshTarget::default()
    }
}

fn hosts(target: &SshTarget, config: &str) -> Vec<String> {
    resolve(target, config)
        .unwrap()
        .iter()
        .map(|h| format!("{}@{}:{}", h.user, h.host, h.port))
        .collect()
}

#[test]
fn explicit_settings_override_the_ssh_config_and_defaults() {
    let config = "h1 hostname 10.0.0.1\nh1 port 2222\nh1 user admin\nh1 identityfile ~/.ssh/%n";
    assert_eq!(hosts(&named("h1"), config), ["admin@10.0.0.1:2222"]);
    assert_eq!(hosts(&named("h2"), config), ["u@h2:22"]);
    let explicit = SshTarget {
        port: Some(1),
        user: Some("root".into()),
        identity_files: vec!["/key".into()],
        ..named("h1")
    };
    assert_eq!(hosts(&explicit, config), ["root@10.0.0.1:1"]);

    let files = |target: &SshTarget| resolve(target, config).unwrap().remove(0).identities;
    let agent = Some(PathBuf::from("/run/agent"));
    assert_eq!(
        files(&explicit),
        LoginIdentities {
            files: vec!["/key".into()],
            named: true,
            only: false,
            agent: agent.clone()
        }
    );
    assert_eq!(files(&named("h1")).files, [Path::new("/home/u/.ssh/h1")]);
    let default = ["id_ed25519", "id_ecdsa", "id_rsa"]
        .map(|f| Path::new("/home/u/.ssh").join(f))
        .to_vec();
    assert_eq!(
        files(&named("h2")),
        LoginIdentities {
            files: default,
            named: false,
            only: false,
            agent
        }
    );
}

#[test]
fn uses_the_configured_known_hosts_files() {
    let files = |config| resolve(&named("h1"), config).unwrap().remove(0).known_hosts;
    let system = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"].map(PathBuf::from);
    assert_eq!(
        files(""),
        [
            ["/home/u/.ssh/known_hosts", "/home/u/.ssh/known_hosts2"].map(PathBuf::from),
            system.clone()
        ]
        .concat()
    );
    assert_eq!(
        files("* userknownhostsfile ~/a /b"),
        [["/home/u/a", "/b"].map(PathBuf::from), system].concat()
    );
    assert_eq!(
        files("* userknownhostsfile none\n* globalknownhostsfile /c"),
        [Path::new("/c")]
    );

    let new_keys = |config| resolve(&named("h1"), config).unwrap().remove(0).new_keys;
    assert_eq!(
        new_keys("* userknownhostsfile ~/a /b").unwrap(),
        Path::new("/home/u/a")
    );
    assert_eq!(
        new_keys("* userknownhostsfile none"),
        None,
        "the system-wide known_hosts files must not be modified"
    );
}

#[test]
fn uses_the_configured_ssh_agent_socket() {
    let agent = |config| {
        resolve(&named("h1"), config)
            .unwrap()
            .remove(0)
            .identities
            .agent
    };
    assert_eq!(agent("* identityagent none"), None);
    for config in [
        "",
        "* identityagent SSH_AUTH_SOCK",
        "* identityagent $SSH_AUTH_SOCK",
    ] {
        assert_eq!(agent(config).unwrap(), Path::new("/run/agent"), "{config}");
    }
    assert_eq!(
        agent("* identityagent ~/agent").unwrap(),
        Path::new("/home/u/agent")
    );
}

#[test]
fn orders_jump_hosts_and_applies_proxy_settings_only_to_the_first() {
    let config =
        "outer user o\na proxyjump outer\na port 1\nb proxyjump never\nh1 proxyjump x@a,b:2";
    assert_eq!(
        hosts(&named("h1"), config),
        ["o@outer:22", "x@a:1", "u@b:2", "u@h1:22"]
    );
    let other = SshTarget {
        jump: vec!["ssh://y@c:3".into()],
        ..named("h1")
    };
    assert_eq!(hosts(&other, config), ["y@c:3", "u@h1:22"]);
    let direct = SshTarget {
        jump: vec!["none".into()],
        ..named("h1")
    };
    assert_eq!(hosts(&direct, config), ["u@h1:22"]);
    assert_eq!(hosts(&named("h1"), "* proxyjump none"), ["u@h1:22"]);
    assert_eq!(
        hosts(&named("h1"), "h1 proxyjump %n-gateway"),
        ["u@h1-gateway:22", "u@h1:22"]
    );
}

#[test]
fn uses_the_configured_proxy_command() {
    let command =
        |target: &SshTarget, config: &str| resolve(target, config).unwrap().remove(0).proxy_command;
    let config = "h1 hostname 10.0.0.1\nh1 proxycommand tunnel %n $X\nh2 proxyjump h1";
    assert_eq!(command(&named("h1"), config).unwrap(), "tunnel h1 $X");
    assert_eq!(hosts(&named("h2"), config), ["u@10.0.0.1:22", "u@h2:22"]);
    assert_eq!(
        command(&named("h2"), config).unwrap(),
        "tunnel h1 $X",
        "a jump host uses the configured ProxyCommand"
    );
    let direct = SshTarget {
        jump: vec!["none".into()],
        ..named("h1")
    };
    assert_eq!(
        command(&direct, config),
        None,
        "the jump host `none` selects a direct connection"
    );
    assert_eq!(command(&named("h1"), "* proxycommand none"), None);
}

#[test]
fn a_proxy_command_that_passes_a_descriptor_is_refused() {
    let config = "* proxycommand connect\n* proxyusefdpass yes";
    let error = resolve(&named("h1"), config).unwrap_err();
    assert_eq!(error.kind, system::ErrorKind::Invalid);
}

#[test]
fn the_default_keys_of_ssh_are_optional() {
    let is_named = |config| resolve(&named("h1"), config).unwrap()[0].identities.named;
    assert!(!is_named(
        "* identityfile ~/.ssh/id_rsa\n* identityfile ~/.ssh/id_ed25519_sk"
    ));
    assert!(is_named("* identityfile ~/.ssh/work"));
}

#[test]
fn rejects_a_loop_of_jump_hosts() {
    let e = resolve(&named("h1"), "* proxyjump h1").unwrap_err();
    assert!(
        e.message.contains("the route to h1 has more than"),
        "{}",
        e.message
    );
}

#[test]
fn parses_jump_hosts_like_openssh() {
    let jump = |user: Option<&str>, host: &str, port| JumpSpec {
        user: user.map(str::to_owned),
        host: host.to_owned(),
        port,
    };
    for (text, parsed) in [
        ("h1", jump(None, "h1", None)),
        ("u@h1:22", jump(Some("u"), "h1", Some(22))),
        ("u@realm@h1", jump(Some("u@realm"), "h1", None)),
        ("ssh://u@h1:2222", jump(Some("u"), "h1", Some(2222))),
        ("[fd00::1]:22", jump(None, "fd00::1", Some(22))),
        ("[fd00::1]", jump(None, "fd00::1", None)),
        ("fd00::1", jump(None, "fd00::1", None)),
    ] {
        assert_eq!(text.parse::<JumpSpec>().unwrap(), parsed, "{text}");
    }
    for bad in [
        "",
        "u@",
        "@h1",
        "h1:0",
        "h1:x",
        "h1:65536",
        "[fd00::1",
        "[fd00::1]22",
        "h 1",
    ] {
        assert!(bad.parse::<JumpSpec>().is_err(), "{bad}");
    }
}
