//! Tests the k3s installations in `fixtures/k3s-installs`. Compatible cases share a cluster.

use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use serde_json::Value;

use crate::common::installer::{
    CONFIG, SERVER_UNIT, TOKEN, add_server, adopt, case, cases, generate_config, install,
    is_active, kubectl, kubectl_get, kubelet_settings, main_pid, original_files, smartup_files,
    start_unit, wait_for_nodes, wait_for_vip, workstation,
};
use crate::common::pod_clients::tag_dns_image;
use crate::common::updating::text;
use crate::common::{
    Control, FILE, VIP, WAIT_TIMEOUT, smartup_ok, status, vip_holders, wait_for_healthy_cluster,
};

/// A fragment of the message that smartup prints if the k3s config files differ from the arguments
/// of the running k3s.
const FILES_DIFFER: &str = "changed after k3s started";
/// A fragment of the error hint that links to the guide for migrating from another VIP setup.
const MIGRATION_GUIDE: &str = "guides/setup/adopt";

/// The fixture files that the test concatenates into one k3s `config.yaml`. k3s accepts duplicate
/// keys and uses the last value. The last `disable` list must contain `local-storage`, so that only
/// the drop-in enables the manifest.
const COMBINED_CONFIGS: [&str; 7] = [
    "01-unknown-key/config.yaml",
    "03-s3-hint/config.yaml",
    "05-config-flag/config.yaml",
    "06-node-name/config.yaml",
    "11-grow/config.yaml",
    "07-drop-in-replaces-list/config.yaml",
    "08-unquoted-mode/config.yaml",
];
/// The value of the token and of both S3 keys in the fixtures.
const SECRET: &str = "example";

const STORAGE_MANIFEST: &str = "/var/lib/rancher/k3s/server/manifests/local-storage.yaml";
/// A manifest of the `local-path` `StorageClass`. The test writes this manifest because the lab's
/// k3s stand-in has no local storage. A real k3s replaces this manifest with its own.
const STORAGE_CLASS: &str = "apiVersion: storage.k8s.io/v1\nkind: StorageClass\n\
    metadata: {name: local-path}\nprovisioner: rancher.io/local-path\n";

#[test]
fn every_case_has_a_test() -> Result<()> {
    let tests = [
        include_str!("installs.rs"),
        include_str!("node_filter.rs"),
        include_str!("own_cni.rs"),
        include_str!("../../../k3s/src/config_plan/tests.rs"),
    ]
    .concat();
    for entry in std::fs::read_dir(cases())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        ensure!(
            !entry.file_type()?.is_dir() || tests.contains(&name),
            "no test uses the case {name}"
        );
    }
    Ok(())
}

#[test]
fn registries_files_are_validated() -> Result<()> {
    let config = case("15-registries/cluster.yaml")?;
    for (registries, expected) in [
        ("no-such-file.yaml", 2),
        ("misspelt-but-taken.yaml", 2),
        ("auths.yaml", 0),
        ("empty-table.yaml", 0),
    ] {
        let path = cases().join("15-registries").join(registries);
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("cluster.yaml");
        std::fs::write(
            &file,
            config.replace("no-such-file.yaml", &path.to_string_lossy()),
        )?;
        let output = Command::new(integration::smartup()?)
            .args(["config", "validate", "-f"])
            .arg(&file)
            .output()?;
        ensure!(
            output.status.code() == Some(expected),
            "{registries}: {output:?}"
        );
    }
    Ok(())
}

#[test]
fn a_customized_cluster_keeps_its_settings_and_grows() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3, _] = lab.hosts() else {
        bail!("the lab has four hosts")
    };
    install_customized_server(h1)?;
    h2.write(CONFIG, 0o600, kubelet_settings())?;
    let unit = case("04-agent-unit-name/k3s-node.service")?;
    start_unit(h2, "k3s-node.service", &unit)?;
    wait_for_nodes(h1, 2)?;
    let storage_class = until("the StorageClass exists", WAIT_TIMEOUT, || {
        storage_class_uid(h1).map(Some)
    })?;
    let arguments = node_args(h1, "h1")?;
    let files = [original_files(h1)?, original_files(h2)?];
    let agent_pid = main_pid(h2, "k3s-node.service")?;

    let control = workstation(&lab, "h4")?;
    check_dry_run(&generate_config(&control)?)?;
    check_generated_config(&control)?;
    check_unloaded_edits(&control, h1, h2)?;

    ensure!(adopt(&control)? == ["changed"; 2]);
    wait_for_healthy_cluster(&[h1], &[h2])?;
    check_only_vip_added(h1, "h1", &arguments)?;
    ensure!([original_files(h1)?, original_files(h2)?] == files);
    check_agent(h2, "k3s-node.service", agent_pid)?;

    // The same agent node now uses the unit name that the install script gives to a server.
    smartup_ok(h2, &["reset", "--yes", "--local"])?;
    ensure!(main_pid(h2, "k3s-node.service")? == agent_pid);
    h2.sh("systemctl disable -q --now k3s-node; rm /etc/systemd/system/k3s-node.service")?;
    start_unit(h2, "k3s.service", &case("04-agent-unit-name/k3s.service")?)?;
    let agent_pid = main_pid(h2, "k3s.service")?;
    ensure!(adopt(&control)? == ["unchanged", "changed"]);
    check_agent(h2, "k3s.service", agent_pid)?;

    add_server(&control, h3)?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1, h3], &[h2])?;
    wait_for_nodes(h1, 3)?;
    check_new_server(h3)?;
    control.ensure_converged()?;
    ensure!(main_pid(h2, "k3s.service")? == agent_pid);
    ensure!(original_files(h1)? == files[0]);
    ensure!(storage_class_uid(h1)? == storage_class);
    h1.run(["test", "-s", STORAGE_MANIFEST]).map(drop)
}

fn install_customized_server(host: &Host) -> Result<()> {
    let mut config = format!("token: {SECRET}\n{}", kubelet_settings());
    for path in COMBINED_CONFIGS {
        config.push_str(&case(path)?);
    }
    host.write(CONFIG, 0o600, config)?;
    let drop_in = case("07-drop-in-replaces-list/config.yaml.d/50-site.yaml")?;
    host.write(&format!("{CONFIG}.d/50-site.yaml"), 0o600, drop_in)?;
    // The unit does not read this file, although smartup's own unit would.
    let unused = case("03-s3-hint/k3s-server.env")?;
    host.write("/etc/k3s/k3s-server.env", 0o600, unused)?;
    host.write(STORAGE_MANIFEST, 0o600, STORAGE_CLASS)?;
    let unit = case("05-config-flag/k3s.service")?
        + "Delegate=yes\nTimeoutStartSec=0\nRestart=always\n[Install]\nWantedBy=multi-user.target\n";
    start_unit(host, SERVER_UNIT, &unit)
}

fn storage_class_uid(server: &Host) -> Result<String> {
    kubectl(
        server,
        "get storageclass local-path -o 'jsonpath={.metadata.uid}'",
    )
}

fn node(server: &Host, name: &str) -> Result<Value> {
    kubectl_get(server, &format!("node {name}"))
}

/// Returns the arguments that k3s reports for a node. A flag and its value are separate items.
fn node_args(server: &Host, name: &str) -> Result<Vec<String>> {
    let node = node(server, name)?;
    let annotation = text(&node["metadata"]["annotations"]["k3s.io/node-args"]);
    serde_json::from_str(annotation).with_context(|| format!("{name} reports no arguments"))
}

/// Checks that the dry run succeeded, and that smartup reads the same settings as the running k3s.
fn check_dry_run(dry_run: &Outcome) -> Result<()> {
    ensure!(
        dry_run.ok() && !mentions(dry_run, FILES_DIFFER),
        "{dry_run:?}"
    );
    Ok(())
}

fn mentions(outcome: &Outcome, phrase: &str) -> bool {
    outcome.stdout.contains(phrase) || outcome.stderr.contains(phrase)
}

fn check_generated_config(control: &Control<'_>) -> Result<()> {
    // The conversion to JSON drops comments and normalizes the quoting.
    let config: Value = serde_saphyr::from_str(&control.host.read(FILE)?)?;
    let json = config.to_string();
    ensure!(
        !json.contains(&format!("\"{SECRET}\"")) && !json.contains("no-deploy"),
        "{config:#}"
    );
    let server = &config["roles"]["server"];
    ensure!(
        server["k3s"]["config"]["write-kubeconfig-mode"] == "420",
        "k3s reads an unquoted 0644 as an octal number: {config:#}"
    );
    for variable in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        let file = format!("secrets/{variable}");
        ensure!(text(&server["env"][variable]["file"]) == file, "{config:#}");
        ensure!(control.host.read(&format!("/root/{file}"))?.trim() == SECRET);
    }
    let modes = control.host.sh("cd /root; stat -c %a secrets secrets/*")?;
    ensure!(modes == "700\n600\n600\n", "{modes}");
    Ok(())
}

/// Edits config.yaml without restarting k3s. A restart would activate the edit, so smartup must
/// refuse the server. smartup does not restart the agent node, so a warning is sufficient there.
fn check_unloaded_edits(control: &Control<'_>, server: &Host, agent: &Host) -> Result<()> {
    let adopt_after_edit = |host: &Host, flag: &str| -> Result<Outcome> {
        let config = host.read(CONFIG)?;
        host.write(CONFIG, 0o600, format!("{config}kube-proxy-arg: [v=1]\n"))?;
        let outcome = control.run("adopt", &[flag])?;
        host.write(CONFIG, 0o600, config)?;
        Ok(outcome)
    };
    let warned = adopt_after_edit(agent, "--dry-run")?;
    ensure!(warned.ok() && mentions(&warned, FILES_DIFFER), "{warned:?}");

    let pid = main_pid(server, SERVER_UNIT)?;
    let refused = adopt_after_edit(server, "--yes")?;
    ensure!(
        refused.code == 4 && mentions(&refused, FILES_DIFFER),
        "{refused:?}"
    );
    ensure!(main_pid(server, SERVER_UNIT)? == pid);
    check_not_adopted(server)?;
    check_not_adopted(agent)
}

fn check_not_adopted(host: &Host) -> Result<()> {
    let files = smartup_files(host)?;
    ensure!(files.is_empty(), "{}: {files:?}", host.name());
    Ok(())
}

/// Checks that the arguments of a restarted server differ from `before` only by `--tls-san VIP`.
fn check_only_vip_added(server: &Host, name: &str, before: &[String]) -> Result<()> {
    let after = until("k3s reports the VIP as a SAN", WAIT_TIMEOUT, || {
        let mut arguments = node_args(server, name)?;
        let position = arguments
            .windows(2)
            .position(|pair| pair == ["--tls-san", VIP]);
        Ok(position.map(|index| {
            arguments.drain(index..index + 2);
            arguments
        }))
    })?;
    ensure!(after == before, "before: {before:?}\nafter: {after:?}");
    Ok(())
}

/// Checks that smartup recorded `unit` as the adopted k3s agent unit of the host, and neither
/// restarted k3s nor added a unit.
fn check_agent(host: &Host, unit: &str, pid: u32) -> Result<()> {
    let record: Value = serde_json::from_str(&host.read("/var/lib/smartup/k3s.json")?)?;
    ensure!(
        record["origin"] == "adopted" && record["role"] == "agent" && record["unit"] == unit,
        "{record:#}"
    );
    ensure!(main_pid(host, unit)? == pid, "{unit} was restarted");
    let units = host.sh("cd /etc/systemd/system; echo k3s*.service")?;
    ensure!(units.trim() == unit, "{units}");
    Ok(())
}

/// Checks that a server that joined after the adoption has the shared settings of the cluster.
fn check_new_server(server: &Host) -> Result<()> {
    let arguments = node_args(server, server.name())?;
    for (flag, expected) in [
        ("--cluster-cidr", "10.52.0.0/16"),
        ("--service-cidr", "10.53.0.0/16"),
        ("--cluster-dns", "10.53.0.10"),
        ("--disable", "traefik"),
    ] {
        let values: Vec<&str> = arguments
            .windows(2)
            .filter(|pair| pair[0] == flag)
            .map(|pair| pair[1].as_str())
            .collect();
        ensure!(values == [expected], "{flag}: {arguments:?}");
    }
    let env = server.read("/etc/k3s/smartup.env")?;
    ensure!(env.contains("AWS_SECRET_ACCESS_KEY="), "{env}");
    Ok(())
}

#[test]
fn a_dual_stack_server_with_custom_paths_survives_failed_adoptions() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let h1 = lab.host("h1")?;
    // containerd cannot store snapshots on the root file system, which is an overlay. The moved
    // directory also contains the lab's images.
    h1.sh("mv /var/lib/rancher/k3s /var/lib/rancher/moved
           mkdir -p /srv/k3s
           mount --bind /var/lib/rancher/moved /srv/k3s")?;
    let config = case("02-dual-stack/config.yaml")? + &kubelet_settings();
    h1.write("/etc/k3s.yaml", 0o600, config)?;
    let variables = case("14-settings-as-variables/k3s.service.env")?;
    let env = format!("{variables}K3S_TOKEN={TOKEN}\n");
    install(h1, "server", &[], &env, "")?;
    wait_for_nodes(h1, 1)?;
    // `smartup doctor` fails if a system pod cannot pull its image.
    let deployment = || kubectl_get(h1, "deployment coredns -n kube-system");
    tag_dns_image(&deployment, &[h1])?;
    let (arguments, files) = (node_args(h1, "other")?, original_files(h1)?);

    let control = workstation(&lab, "h2")?;
    check_foreign_keepalived(&control, h1)?;
    check_dry_run(&control.run("adopt", &["--dry-run"])?)?;
    let drop_in = "/etc/k3s.yaml.d/zz-smartup-node.yaml";
    check_rollback(&control, h1, drop_in)?;
    ensure!(original_files(h1)? == files);

    ensure!(adopt(&control)? == ["changed"]);
    check_only_vip_added(h1, "other", &arguments)?;
    ensure!(original_files(h1)? == files);
    ensure!(h1.read(drop_in)?.contains(VIP));
    ensure!(vip_holders(&[h1])? == ["h1"]);
    let node = node(h1, "other")?;
    let internal: Vec<&str> = node["status"]["addresses"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|address| address["type"] == "InternalIP")
        .map(|address| text(&address["address"]))
        .collect();
    ensure!(
        internal == [h1.ipv4().to_string(), h1.ipv6().to_string()],
        "{internal:?}"
    );

    let report = status(h1)?;
    ensure!(
        report["nodes"][0]["name"] == "other" && report["api"]["reachable"] == true,
        "{report:#}"
    );
    control.run("doctor", &[])?.checked()?;
    let save = ["snapshot", "save", "-f", FILE, "-o", "json"];
    let saved: Value = serde_json::from_str(&smartup_ok(control.host, &save)?)?;
    let name = text(&saved[0]["name"]);
    h1.sh(&format!(
        "test -f /srv/k3s/server/db/snapshots/{name}
         test ! -e /var/lib/rancher/k3s/server
         test ! -e {CONFIG}.d"
    ))
    .map(drop)
}

/// Checks that `adopt` refuses while a keepalived without a password holds the VIP. Then removes
/// that keepalived configuration. The refused command generates the cluster config.
fn check_foreign_keepalived(control: &Control<'_>, server: &Host) -> Result<()> {
    let path = "/etc/keepalived/keepalived.conf";
    let config = case("16-keepalived-without-password/keepalived.conf")?;
    server.write(path, 0o644, &config)?;
    server.run(["systemctl", "restart", "keepalived"])?;
    wait_for_vip(server)?;
    let pids = || -> Result<[u32; 2]> {
        Ok([
            main_pid(server, SERVER_UNIT)?,
            main_pid(server, "keepalived")?,
        ])
    };
    let before = pids()?;

    let refused = control.run("adopt", &["--yes", "--vip", VIP, "h1"])?;
    ensure!(
        refused.code == 4 && mentions(&refused, MIGRATION_GUIDE),
        "{refused:?}"
    );
    ensure!(pids()? == before && server.read(path)? == config);
    check_not_adopted(server)?;

    server.sh(&format!("systemctl stop keepalived; rm {path}"))?;
    until("keepalived releases the VIP", WAIT_TIMEOUT, || {
        Ok(vip_holders(&[server])?.is_empty().then_some(()))
    })
}

/// Prevents k3s from starting while `drop_in` exists, and checks that `adopt` rolls the host back.
fn check_rollback(control: &Control<'_>, server: &Host, drop_in: &str) -> Result<()> {
    let fault = "/run/systemd/system/k3s.service.d/fault.conf";
    let unit = format!("[Service]\nExecStartPre=/usr/bin/test ! -e {drop_in}\n");
    server.write(fault, 0o644, unit)?;
    server.run(["systemctl", "daemon-reload"])?;
    let pid = main_pid(server, SERVER_UNIT)?;
    let config = control.host.read(FILE)?;
    control.write_config(&format!("timeout: 60s\n{config}"))?;

    let failed = control.run("adopt", &["--yes"])?;
    ensure!(failed.code == 1, "{failed:?}");
    ensure!(
        is_active(server, SERVER_UNIT)? && main_pid(server, SERVER_UNIT)? != pid,
        "k3s must have been restarted before adopt exits: {failed:?}"
    );
    check_not_adopted(server)?;
    ensure!(!is_active(server, "keepalived")? && vip_holders(&[server])?.is_empty());
    wait_for_nodes(server, 1)?;

    control.write_config(&config)?;
    server
        .sh(&format!("rm {fault}; systemctl daemon-reload"))
        .map(drop)
}
