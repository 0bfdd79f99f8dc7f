//! A host whose `/proc` is a temporary directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, MutexGuard};

use system::{FileSystem, Machine};
use tempfile::TempDir;
use updates_api::ServiceName;

use super::fakes::{Fakes, State};
use crate::node_runtime::discovery::store;
use crate::node_runtime::value::{Datastore, EtcdAccess};
use crate::node_runtime::{K3sHost, NodeRuntime, describe_node};

/// The way in which a process has been started.
#[derive(Clone, Copy)]
pub enum Start {
    /// The main process of the unit with this name.
    Unit(&'static str),
    /// A child of the process with this ID, in the same unit.
    Child(u32),
    /// A container in the host's network, such as a static pod.
    HostNetwork,
    /// A container with its own network.
    Container,
}

pub struct TestHost {
    pub k3s: K3sHost,
    fakes: Arc<Fakes>,
    _root: TempDir,
}

impl TestHost {
    pub fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let fakes = Arc::new(Fakes::default());
        let fs = FileSystem::at(root.path()).without_sync();
        let machine = Machine::new(fs, fakes.clone(), fakes.clone(), fakes.clone());
        let host = Self {
            k3s: K3sHost::new(machine, fakes.clone()),
            fakes,
            _root: root,
        };

        host.create_directory("/run/systemd/system");
        host.start(1, Start::Unit("init.scope"), "/usr/lib/systemd/systemd");
        host
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.fakes.state()
    }

    pub fn create_directory(&self, path: &str) {
        self.k3s.fs.create_dir_all(path).unwrap();
    }

    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        self.create_parent(path);
        self.k3s.fs.write(path, content).unwrap();
    }

    pub fn link(&self, target: &str, path: &str) {
        self.create_parent(path);
        self.k3s.fs.symlink(target, path).unwrap();
    }

    fn create_parent(&self, path: &str) {
        let parent = Path::new(path).parent().unwrap();
        self.k3s.fs.create_dir_all(parent).unwrap();
    }

    pub fn remove_directory(&self, path: &str) {
        self.k3s.fs.remove_dir_all(path).unwrap();
    }

    /// Creates a process. As in a shell, `command` can start with variables.
    pub fn start(&self, id: u32, start: Start, command: &str) {
        let words: Vec<_> = command.split_whitespace().collect();
        let first = words.iter().position(|word| word.starts_with('/')).unwrap();
        let (variables, argv) = words.split_at(first);
        let name = argv[0].rsplit('/').next().unwrap();

        let (parent, unit) = match start {
            Start::Unit(unit) => (1, unit.to_owned()),
            Start::Child(parent) => (parent, self.state().units[&parent].clone()),
            Start::HostNetwork | Start::Container => (1, format!("cri-containerd-{id}.scope")),
        };
        let (pids, network) = match start {
            Start::Unit(_) | Start::Child(_) => (1, 1),
            Start::HostNetwork => (id, 1),
            Start::Container => (id, id),
        };
        self.state().units.insert(id, unit);

        let file = |name: &str| format!("/proc/{id}/{name}");
        self.write(&file("comm"), format!("{name:.15}\n"));
        self.write(&file("cmdline"), argv.join("\0") + "\0");
        self.write(&file("environ"), variables.join("\0"));
        self.write(&file("status"), format!("Pid:\t{id}\nPPid:\t{parent}\n"));
        self.link(argv[0], &file("exe"));
        self.link(&format!("pid:[{pids}]"), &file("ns/pid"));
        self.link(&format!("net:[{network}]"), &file("ns/net"));
    }

    pub fn stop(&self, id: u32) {
        self.remove_directory(&format!("/proc/{id}"));
    }

    pub fn listen(&self, id: u32, port: u16) {
        const TABLE: &str = "/proc/1/net/tcp";
        let inode = format!("{id}{port}");
        let table = self.k3s.fs.read_text(TABLE).unwrap().unwrap_or_default();
        let line = format!("0: 0100007F:{port:04X} 00000000:0000 0A 0:0 00:0 0 0 0 {inode} 1");
        self.write(TABLE, format!("{table}{line}\n"));
        self.link(
            &format!("socket:[{inode}]"),
            &format!("/proc/{id}/fd/{port}"),
        );
    }

    /// Describes the node and stores the description, as the update agent does.
    pub async fn describe(&self) -> NodeRuntime {
        let runtime = Box::pin(describe_node(&self.k3s)).await;
        store(&self.k3s, &runtime).unwrap();
        runtime
    }

    pub async fn etcd(&self) -> EtcdAccess {
        match self.describe().await.datastore {
            Datastore::Etcd(access) => access,
            other => panic!("{other:?}"),
        }
    }
}

pub fn names(units: &BTreeSet<ServiceName>) -> Vec<&str> {
    units.iter().map(ServiceName::as_str).collect()
}
