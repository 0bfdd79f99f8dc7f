use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use config::{K3sConfig, K3sValue};
use system::{ErrorKind, Machine};

use super::{EffectiveSettings, SettingSource, SettingSources, read_config_files, read_drop_in};

const CONFIG: &str = "/etc/rancher/k3s/config.yaml";

fn sources(command_line: &str, variables: &[(&str, &str)], config: &str) -> SettingSources {
    let variables: BTreeMap<String, String> = variables
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    SettingSources {
        argv: command_line.split(' ').map(str::to_owned).collect(),
        env: vec![(None, variables)],
        files: vec![(CONFIG.into(), config.to_owned())],
    }
}

fn evaluate(command_line: &str, variables: &[(&str, &str)], config: &str) -> EffectiveSettings {
    sources(command_line, variables, config).evaluate().unwrap()
}

#[test]
fn node_args_equal_those_of_k3s() {
    let mut cases = 0;
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/configs")).unwrap() {
        let case = entry.unwrap().path();
        if !case.is_dir() {
            continue;
        }
        let read = |name: &str| fs::read_to_string(case.join(name)).unwrap();
        let found = SettingSources {
            argv: read("args").lines().map(str::to_owned).collect(),
            env: Vec::new(),
            files: read_config_files(&Machine::local(), &case.join("config.yaml")).unwrap(),
        };
        let settings = found.evaluate().unwrap();
        let annotation = read("expected.json");
        let expected: Vec<String> = serde_json::from_str(&annotation).unwrap();
        assert_eq!(settings.node_args(), expected, "{}", case.display());
        let reported = EffectiveSettings::from_annotations(&annotation, "{}").unwrap();
        let differing = settings.differing_keys(&reported);
        assert!(differing.is_empty(), "{}: {differing:?}", case.display());
        cases += 1;
    }
    assert!(cases > 0);
}

#[test]
fn flags_override_files_and_files_override_variables() {
    let variables = [("K3S_NODE_NAME", "variable")];
    for (command_line, config, value, source) in [
        (
            "server",
            "",
            "variable",
            SettingSource::Variable("K3S_NODE_NAME".to_owned()),
        ),
        (
            "server",
            "node-name: file",
            "file",
            SettingSource::File(CONFIG.into()),
        ),
        (
            "server --node-name flag",
            "node-name: file",
            "flag",
            SettingSource::CommandLine,
        ),
    ] {
        let settings = evaluate(command_line, &variables, config);
        assert_eq!(settings.value("node-name"), Some(value));
        assert_eq!(settings.source("node-name"), Some(&source));
        assert_eq!(settings.variable("K3S_NODE_NAME"), Some("variable"));
    }
}

#[test]
fn an_empty_flag_clears_a_setting() {
    let settings = evaluate("server --server=", &[("K3S_URL", "https://a:6443")], "");
    assert_eq!(settings.value("server"), None);
    assert!(settings.to_config().is_empty());
}

#[test]
fn lists_accumulate_and_only_some_split_at_commas() {
    let settings = evaluate(
        "server $FLAGS",
        &[("FLAGS", "--tls-san c --kubelet-arg=x=1,y=2")],
        "tls-san: a,b\nnode-label:\n",
    );
    assert_eq!(settings.values("tls-san"), ["a", "b", "c"]);
    assert_eq!(settings.values("kubelet-arg"), ["x=1,y=2"]);
    assert!(settings.values("node-label").is_empty());
}

#[test]
fn errors_name_the_file() {
    for (command_line, config) in [
        ("server -t hunter2", "token: hunter2"),
        ("server", "token: [hunter2"),
        ("server", "- hunter2"),
        ("server", "a: *missing"),
    ] {
        let error = sources(command_line, &[], config).evaluate().unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid, "{config}");
        assert!(error.message.contains(CONFIG), "{error}");
        assert!(!error.chain().contains("hunter2"), "{config}");
    }
}

#[test]
fn tags_and_nested_collections_become_text() {
    let config = "a: !!str 0644\nb: !!int '0644'\nm: {x: [1, ~]}\ntls-san: [[p, q], [], r]\n";
    let settings = evaluate("server", &[], config);
    assert_eq!(settings.value("a"), Some("0644"));
    assert_eq!(settings.value("b"), Some("420"));
    assert_eq!(settings.value("m"), Some("[{x [1 <nil>]}]"));
    assert_eq!(settings.values("tls-san"), ["p", "r"]);
}

#[test]
fn long_comments_are_accepted() {
    let config = format!("tls-san:\n{}  - a\n", "  # comment\n".repeat(200));
    assert_eq!(evaluate("server", &[], &config).values("tls-san"), ["a"]);
}

#[test]
fn the_variable_selects_the_config_file_before_the_flag() {
    let variable = [("K3S_CONFIG_FILE", "/v.yaml")];
    let file = |command_line: &str, variables: &[(&str, &str)]| {
        sources(command_line, variables, "").config_file()
    };
    assert_eq!(file("server", &[]), Some(CONFIG.into()));
    assert_eq!(file("server -c /f.yaml", &[]), Some("/f.yaml".into()));
    assert_eq!(file("server -c /f.yaml", &variable), Some("/v.yaml".into()));
    assert_eq!(file("server --config=", &[]), None);
    let settings = evaluate("server -c /f.yaml", &variable, "");
    assert_eq!(settings.value("config"), Some("/v.yaml"));
}

#[test]
fn added_files_take_their_position() {
    let drop_in = |name: &str| Path::new("/etc/rancher/k3s/config.yaml.d").join(name);
    let all = sources("server", &[], "")
        .without(Path::new(CONFIG))
        .with_file(&drop_in("9.yaml"), "tls-san+: replaced")
        .with_file(&drop_in("10.yaml"), "tls-san+: b")
        .with_file(Path::new(CONFIG), "tls-san: a")
        .with_file(&drop_in("9.yaml"), "tls-san+: c");
    assert_eq!(all.evaluate().unwrap().values("tls-san"), ["a", "b", "c"]);
    let fewer = all.without(&drop_in("10.yaml"));
    assert_eq!(fewer.evaluate().unwrap().values("tls-san"), ["a", "c"]);
}

#[test]
fn a_token_file_overrides_the_token() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    let settings = evaluate(
        "server --token flag --agent-token agent",
        &[("K3S_TOKEN_FILE", path.to_str().unwrap())],
        "",
    );
    assert!(settings.token(&Machine::local()).is_err());
    fs::write(&path, "file\n").unwrap();
    assert_eq!(
        settings.token(&Machine::local()).unwrap().as_deref(),
        Some("file")
    );
    assert_eq!(
        settings.agent_token(&Machine::local()).unwrap().as_deref(),
        Some("agent")
    );
}

#[test]
fn flags_and_debug_output_contain_no_secret() {
    let found = sources(
        "server --token=hunter2 --node-ip=fd00::1",
        &[("AWS_SECRET_ACCESS_KEY", "hunter2")],
        "etcd-s3-session-token: hunter2\ndocker: yes\ndebug: no\nnode-ip: 10.0.0.1\n",
    );
    let settings = found.evaluate().unwrap();
    assert!(settings.is_true("docker") && !settings.is_true("debug"));
    assert_eq!(
        settings.flags().iter().collect::<Vec<_>>(),
        ["--docker", "--node-ip=10.0.0.1,fd00::1"]
    );
    assert!(!format!("{found:?} {settings:?}").contains("hunter2"));
}

#[test]
fn differences_ignore_secrets_and_locations() {
    let before = evaluate("server -t a -d /a --debug", &[], "disable: a,b");
    let after = evaluate("server -t b --docker", &[], "disable: [a, b]");
    assert_eq!(before.differing_keys(&after), ["debug", "docker"]);
}

#[test]
fn an_unsupported_setting_is_refused_from_every_source() {
    let variable = [("K3S_DATASTORE_ENDPOINT", "mysql://hunter2")];
    for settings in [
        evaluate("server --datastore-endpoint=mysql://hunter2", &[], ""),
        evaluate("server", &[], "datastore-endpoint: mysql://hunter2"),
        evaluate("server", &variable, ""),
    ] {
        let error = settings.check_supported().unwrap_err();
        let source = settings.source("datastore-endpoint").unwrap().to_string();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert!(error.message.contains("datastore-endpoint"), "{error}");
        assert!(error.message.contains(&source), "{error}");
        assert!(!error.message.contains("hunter2"));
    }
    let disabled = evaluate("server --rootless=0", &[], "disable-agent: no");
    assert!(disabled.check_supported().is_ok());
    let no_files = evaluate("server --config=", &[], "");
    assert!(no_files.check_supported().is_err());
}

#[test]
fn the_data_directory_must_be_unambiguous() {
    let check = |config: &str| {
        evaluate("server", &[("K3S_DATA_DIR", "/srv/k3s")], config).check_supported()
    };
    assert!(check("").is_ok());
    assert!(check("data-dir: /srv/k3s/").is_ok());
    assert!(check("data-dir: /opt/k3s").is_err());
}

#[test]
fn annotations_ignore_only_the_unpack_directory() {
    let reported = |directory: &str| {
        let env = serde_json::json!({ "K3S_DATA_DIR": directory }).to_string();
        EffectiveSettings::from_annotations(r#"["agent"]"#, &env).unwrap()
    };
    let unpacked = format!("/var/lib/rancher/k3s/data/{}", "0a".repeat(32));
    assert_eq!(reported(&unpacked).value("data-dir"), None);
    assert_eq!(
        reported("/mnt/data/k3s").value("data-dir"),
        Some("/mnt/data/k3s")
    );
    assert!(EffectiveSettings::from_annotations("{}", "{}").is_err());
}

#[test]
fn a_drop_in_is_read_as_it_was_written() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("drop-in.yaml");
    assert!(read_drop_in(&Machine::local(), &path).unwrap().is_empty());
    let mut config = K3sConfig::default();
    config.set("write-kubeconfig-mode", K3sValue::One("0644".to_owned()));
    config.set("token-file", K3sValue::One(String::new()));
    config.append("kubelet-arg", &["yes".to_owned(), "a: \"b\"".to_owned()]);
    fs::write(&path, config.to_yaml()).unwrap();
    assert_eq!(read_drop_in(&Machine::local(), &path).unwrap(), config);
}
