//! Runs the installation steps of Virtuozzo's manual as an Ansible playbook.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use integration::paths;
use serde_json::{Map, Value, json};

use crate::cluster::{ClusterHosts, flags, vip};
use crate::control::Control;
use crate::local::run;
use crate::peers::manual::TOKEN;

const FILES: [(&str, &str); 6] = [
    (
        "ansible.cfg",
        include_str!("../../../../ansible/ansible.cfg"),
    ),
    ("site.yml", include_str!("../../../../ansible/site.yml")),
    (
        "templates/keepalived.conf.j2",
        include_str!("../../../../ansible/templates/keepalived.conf.j2"),
    ),
    (
        "templates/check_apiserver.sh.j2",
        include_str!("../../../../ansible/templates/check_apiserver.sh.j2"),
    ),
    (
        "templates/k3s.service.j2",
        include_str!("../../../../ansible/templates/k3s.service.j2"),
    ),
    (
        "templates/k3s.env.j2",
        include_str!("../../../../ansible/templates/k3s.env.j2"),
    ),
];

#[derive(Debug)]
pub struct Playbook {
    binary: PathBuf,
}

impl Playbook {
    /// Returns the Ansible installation in the lab's cache. Installs Ansible from `PyPI` if the
    /// cache has none.
    pub fn find() -> Result<Self> {
        let directory = paths::cache()?.join("ansible");
        let binary = directory.join("bin/ansible-playbook");
        if !binary.exists() {
            run(Command::new("python3").args(["-m", "venv"]).arg(&directory))?;
            run(Command::new(directory.join("bin/pip")).args([
                "install",
                "--quiet",
                "ansible-core",
            ]))?;
        }
        Ok(Self { binary })
    }

    /// Runs the playbook without reusing the SSH connections of earlier runs.
    pub fn run(&self, control: &Control<'_>) -> Result<()> {
        let sockets = tempfile::tempdir_in(control.home())?;
        let path = |path: &Path| path.as_os_str().to_owned();
        let mut sockets_env = std::ffi::OsString::from("ANSIBLE_SSH_CONTROL_PATH_DIR=");
        sockets_env.push(sockets.path());
        control.run([
            "env".into(),
            sockets_env,
            path(&self.binary),
            "-i".into(),
            "inventory.json".into(),
            "site.yml".into(),
        ])
    }
}

pub fn write_playbook(control: &Control<'_>, hosts: &ClusterHosts<'_>) -> Result<()> {
    for (path, content) in FILES {
        control.write(path, content)?;
    }
    control
        .write("inventory.json", &inventory(control, hosts)?.to_string())
        .map(drop)
}

fn inventory(control: &Control<'_>, hosts: &ClusterHosts<'_>) -> Result<Value> {
    let first = hosts.first()?.name();
    let (mut servers, mut agents) = (Map::new(), Map::new());
    for (host, role) in hosts.roles() {
        let (state, priority) = stock_state_and_priority(host.name() == first);
        let (list, ports) = match role {
            "server" => (
                &mut servers,
                json!(["8472/udp", "9443/tcp", "2379-2380/tcp"]),
            ),
            _ => (&mut agents, json!(["8472/udp"])),
        };
        let variables = json!({
            "ansible_host": host.ipv4(),
            "role": role,
            "ports": ports,
            "state": state,
            "priority": priority,
            "flags": flags(host, role, host.name() == first),
        });
        list.insert(host.name().to_owned(), variables);
    }
    let known_hosts = control.home().join(".ssh/known_hosts");
    Ok(json!({ "all": {
        "vars": {
            "ansible_user": "root",
            "ansible_ssh_private_key_file": control.key(),
            "ansible_ssh_common_args": format!("-o UserKnownHostsFile={}", known_hosts.display()),
            "vip": vip(),
            "token": TOKEN,
        },
        "children": { "servers": { "hosts": servers }, "agents": { "hosts": agents } },
    }}))
}

/// Returns the initial VRRP state and the priority of a server in the sample keepalived
/// configuration. `first` is true for the first server.
pub fn stock_state_and_priority(first: bool) -> (&'static str, u8) {
    if first {
        ("MASTER", 101)
    } else {
        ("BACKUP", 100)
    }
}
