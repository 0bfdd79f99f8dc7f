//! The systemd, the commands, the kernel and the network of a test host.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind::Unsupported};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use config::PortProtocol;
use jiff::Timestamp;
use kubernetes::{
    ApiUsage, BoxError, Connector, Destination, EtcdChange, EtcdCredentials, EtcdEndpoint,
    EtcdError, EtcdStatus, Member, MemberHealth, MemberId, ProbeClient, etcd_proto,
};
use kubernetes_fake_api::FakeApi;
use serde_json::json;
use system::platform::{PacketFilter, PacketWork};
use system::{
    ActiveState, CommandOutput, Commands, Error, Os, PortServer, Result, ServiceManager,
    UnitAction, UnitCommand, UnitFileState, UnitState, UnitUptime,
};

#[derive(Debug, Default)]
pub struct State {
    /// The unit of each process. A unit exists from its first process on.
    pub units: BTreeMap<u32, String>,
    pub disabled: BTreeSet<&'static str>,
    pub is_bus_down: bool,
    /// The package of each file.
    pub owners: BTreeMap<&'static str, &'static str>,
    /// The version of the API server at each address. The load balancer selects the first one.
    pub api_servers: Vec<(&'static str, &'static str)>,
    /// The members of etcd. The first one also responds on the loopback address.
    pub members: Vec<Member>,
    /// The names of the members that do not respond.
    pub stopped: BTreeSet<&'static str>,
}

#[derive(Debug, Default)]
pub struct Fakes(Mutex<State>);

impl Fakes {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn over_bus(&self) -> Result<MutexGuard<'_, State>> {
        let state = self.state();
        if state.is_bus_down {
            return Err(Error::failed("cannot connect to the D-Bus system bus"));
        }
        Ok(state)
    }
}

fn unsupported<T>() -> Result<T> {
    Err(Error::failed("the test host does not support the request"))
}

#[async_trait]
impl ServiceManager for Fakes {
    async fn unit_of_process(&self, process: u32) -> Result<Option<String>> {
        Ok(self.over_bus()?.units.get(&process).cloned())
    }
    async fn existing_units(&self, names: &[&str]) -> Result<Vec<String>> {
        let mut units: Vec<_> = self.over_bus()?.units.values().cloned().collect();
        units.retain(|unit| names.contains(&unit.as_str()));
        Ok(units)
    }
    async fn unit_file_state(&self, name: &str) -> Result<UnitFileState> {
        let is_disabled = self.over_bus()?.disabled.contains(name);
        Ok(if is_disabled {
            UnitFileState::NotEnabled
        } else {
            UnitFileState::Enabled
        })
    }
    async fn unit_command(&self, unit: &str) -> Result<Option<UnitCommand>> {
        Ok(unit.starts_with("k3s").then(|| UnitCommand {
            binary: "/usr/local/bin/k3s".into(),
            argv: vec!["server".into()],
            environment: Vec::new(),
            environment_files: vec!["/etc/k3s/k3s-server.env".into()],
        }))
    }
    async fn unit_state(&self, _: &str) -> Result<UnitState> {
        unsupported()
    }
    async fn uptime(&self, _: &str) -> Result<Option<UnitUptime>> {
        unsupported()
    }
    async fn time_starting(&self, _: &str) -> Result<Option<Duration>> {
        unsupported()
    }
    async fn request(&self, _: &str, _: UnitAction) -> Result<()> {
        unsupported()
    }
    async fn daemon_reload(&self) -> Result<()> {
        unsupported()
    }
    async fn run_transient_copy(&self, _: &str, _: &str, _: &[String], _: &[&str]) -> Result<()> {
        unsupported()
    }
    async fn is_oneshot(&self, _: &str) -> Result<bool> {
        unsupported()
    }
    async fn is_socket_listening(&self, _: &str) -> Result<bool> {
        unsupported()
    }
    async fn is_stopping(&self) -> Result<bool> {
        unsupported()
    }
    async fn run_transient(&self, _: &str, _: &str, _: &[&str]) -> Result<()> {
        unsupported()
    }
    async fn reboot_through_logind(&self) -> Result<()> {
        unsupported()
    }
    async fn reboot_without_logind(&self) -> Result<()> {
        unsupported()
    }
    async fn active_states(&self, _: &[&str]) -> Result<Vec<ActiveState>> {
        unsupported()
    }
}

#[async_trait]
impl Commands for Fakes {
    async fn run(&self, binary: &str, args: &[&OsStr], _: Duration) -> Result<CommandOutput> {
        let args: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap()).collect();
        let state = self.state();
        let lines: Vec<&str> = match (binary, args.as_slice()) {
            ("dpkg-query" | "pacman", [_, paths @ ..]) => (paths.iter())
                .filter_map(|path| state.owners.get(*path).copied())
                .collect(),
            ("systemctl", ["show", _, _, property, _, unit]) => {
                let is_disabled = state.disabled.contains(*unit);
                vec![match *property {
                    "UnitFileState" if is_disabled => "disabled",
                    "UnitFileState" => "enabled",
                    "InactiveEnterTimestampMonotonic" => "0",
                    list if list.contains("WantedBy") && !is_disabled => "multi-user.target",
                    _ => "",
                }]
            }
            _ => return unsupported(),
        };
        Ok(CommandOutput {
            code: Some(0),
            stdout: lines.join("\n"),
            stderr: String::new(),
        })
    }

    fn which(&self, _: &OsStr) -> Option<PathBuf> {
        None
    }
}

#[async_trait]
impl Connector for Fakes {
    async fn kubernetes(
        &self,
        _: &str,
        url: Option<&str>,
        _: ApiUsage,
    ) -> Result<kube::Client, BoxError> {
        let servers = self.state().api_servers.clone();
        let own = (servers.iter()).find(|(ip, _)| url.is_none_or(|url| url.contains(*ip)));
        let Some((_, version)) = own else {
            return Err("connection refused".into());
        };

        let version = json!({ "gitVersion": version });
        let addresses: Vec<_> = servers.iter().map(|(ip, _)| json!({ "ip": ip })).collect();
        let endpoints = json!({
            "metadata": { "name": "kubernetes" },
            "subsets": [{ "addresses": addresses, "ports": [{ "port": 6443 }] }],
        });
        let api = FakeApi::default();
        api.on(move |_, request| match request.path.as_str() {
            "/version" => Some((200, version.clone())),
            "/api/v1/namespaces/default/endpoints/kubernetes" => Some((200, endpoints.clone())),
            _ => None,
        });
        Ok(api.client())
    }

    fn etcd(&self, url: &str, _: &EtcdCredentials, _: Duration) -> Box<dyn EtcdEndpoint> {
        let state = self.state();
        let member = (state.members.iter()).find(|member| {
            url.contains("127.0.0.1") || member.client_urls.iter().any(|own| own == url)
        });
        let running = member.filter(|member| !state.stopped.contains(member.name.as_str()));
        Box::new(FakeMember {
            url: url.to_owned(),
            id: running.map(|member| member.id),
            list: state.members.clone(),
        })
    }

    async fn api_probe(
        &self,
        _: &str,
        _: Duration,
        _: usize,
    ) -> Result<Arc<dyn ProbeClient>, BoxError> {
        Err("the test host has no probes".into())
    }

    async fn http(
        &self,
        _: Destination,
        _: http::Request<Vec<u8>>,
    ) -> Result<reqwest::Response, BoxError> {
        Err("the test host has no HTTP".into())
    }
}

struct FakeMember {
    url: String,
    /// `None` if no member responds at the URL.
    id: Option<MemberId>,
    list: Vec<Member>,
}

impl FakeMember {
    fn refusal(&self) -> EtcdError {
        EtcdError::Unreachable {
            url: self.url.clone(),
            reason: "connection refused".into(),
        }
    }
}

#[async_trait]
impl EtcdEndpoint for FakeMember {
    async fn list_members(&self) -> Result<Vec<Member>, EtcdError> {
        self.id.ok_or_else(|| self.refusal())?;
        Ok(self.list.clone())
    }
    async fn status(&self) -> Result<EtcdStatus, EtcdError> {
        let id = self.id.ok_or_else(|| self.refusal())?;
        Ok(EtcdStatus {
            health: MemberHealth {
                id,
                version: "3.6.0".into(),
                db_size: 1,
                db_size_in_use: 1,
                leader: Some(MemberId(1)),
                raft_index: 1,
                learner: false,
                errors: Vec::new(),
            },
            storage_version: String::new(),
            downgrade_enabled: false,
        })
    }
    async fn read_range(&self, _: etcd_proto::Range) -> Result<etcd_proto::Values, EtcdError> {
        Err(self.refusal())
    }
    async fn change(&self, _: EtcdChange) -> Result<(), EtcdError> {
        Err(self.refusal())
    }
}

#[async_trait]
impl Os for Fakes {
    fn now(&self) -> Timestamp {
        "2027-06-01T00:00:00Z".parse().unwrap()
    }
    fn is_root(&self) -> bool {
        true
    }
    fn hostname(&self) -> String {
        "h1".into()
    }
    fn kernel_release(&self) -> String {
        "6.1.0".into()
    }
    fn kernel_build(&self) -> String {
        "#1".into()
    }
    fn uptime(&self) -> Duration {
        Duration::ZERO
    }
    fn boot_time(&self) -> io::Result<Timestamp> {
        Ok(self.now())
    }
    fn changed_at(&self, _: &Metadata) -> Option<Timestamp> {
        None
    }
    fn sync_disks(&self) {}
    fn process_id(&self) -> u32 {
        2
    }
    fn env_var(&self, _: &str) -> Option<String> {
        None
    }
    fn current_exe(&self) -> io::Result<PathBuf> {
        Err(Unsupported.into())
    }
    fn open_current_exe(&self) -> io::Result<File> {
        Err(Unsupported.into())
    }
    fn capacity(&self, _: &Path) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn total_memory(&self) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn is_read_only(&self, _: &Path) -> io::Result<bool> {
        Err(Unsupported.into())
    }
    async fn connect_tcp(&self, _: SocketAddr) -> io::Result<()> {
        Err(Unsupported.into())
    }
    async fn serve_password(
        &self,
        _: PortProtocol,
        _: SocketAddr,
        _: &str,
    ) -> io::Result<PortServer> {
        Err(Unsupported.into())
    }
    async fn request_password(&self, _: PortProtocol, _: SocketAddr, _: &str) -> io::Result<bool> {
        Err(Unsupported.into())
    }
    async fn with_packet_socket(
        &self,
        _: String,
        _: PacketFilter,
        _: PacketWork,
    ) -> io::Result<()> {
        Err(Unsupported.into())
    }
    fn source_address(&self, _: IpAddr) -> io::Result<IpAddr> {
        Err(Unsupported.into())
    }
    fn kill_process(&self, _: u32) -> io::Result<()> {
        Err(Unsupported.into())
    }
    fn log(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}
