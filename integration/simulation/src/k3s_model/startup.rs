//! The startup of k3s: settings, the datastore, and joining (pkg/cluster/bootstrap.go and
//! pkg/etcd/etcd.go). Each phase takes one tick.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use config::Role;
use k3s::{EffectiveSettings, SettingSources};

use super::command_line::{check_component_flags, check_flags};
use super::files::generate_certificate;
use super::{DATA, K3sProcess};
use crate::{Cluster, HostId, State};

/// The seconds between two checks for learners to promote.
const PROMOTION_INTERVAL: i64 = 15;

/// The reason why a phase of the startup did not complete.
enum Blocked {
    /// k3s tries again.
    Waiting,
    /// k3s exits with this message.
    Fatal(String),
}

fn fatal(message: &str) -> Blocked {
    Blocked::Fatal(message.to_owned())
}

/// Returns the password of a token in the short or the long form.
pub(super) fn password(token: &str) -> &str {
    token.trim().rsplit(':').next().unwrap()
}

impl State {
    /// Reads the settings of a k3s command from its arguments, environment and config files.
    pub(super) fn read_settings(
        &self,
        host: HostId,
        argv: &[String],
        env: &BTreeMap<String, String>,
    ) -> Result<EffectiveSettings, String> {
        let disk = &self.hosts[host].disk;
        let mut paths = disk.list(format!("{}.d", k3s::paths::DEFAULT_CONFIG));
        paths.retain(|path| {
            path.extension()
                .is_some_and(|suffix| suffix == "yaml" || suffix == "yml")
        });
        paths.insert(0, PathBuf::from(k3s::paths::DEFAULT_CONFIG));

        let files = paths
            .into_iter()
            .filter_map(|path| disk.read(&path).map(|text| (path, text)));
        let sources = SettingSources {
            argv: argv.to_vec(),
            env: vec![(None, env.clone())],
            files: files.collect(),
        };
        sources.evaluate().map_err(|error| error.chain())
    }

    pub(crate) fn start_k3s(
        &mut self,
        host: HostId,
        unit: &str,
        version: String,
        argv: &[String],
        env: &BTreeMap<String, String>,
    ) {
        let checks = self.unit_setting(host, unit, "ExecStartPre");
        let needs_data = checks.iter().any(|line| line.contains("etcd/member/wal"));
        if needs_data
            && !self.hosts[host]
                .disk
                .exists(format!("{DATA}/server/db/etcd/member/wal"))
        {
            return self.unit_exited(host, unit, "the datastore is missing");
        }

        let settings = self.read_settings(host, argv, env).and_then(|settings| {
            check_flags(&argv[1], settings.node_args().iter().map(String::as_str))?;
            Ok(settings)
        });
        let settings = match settings {
            Ok(settings) => settings,
            Err(message) => return self.exit_k3s(host, unit, &message),
        };

        let hangs = self
            .hanging_setting
            .is_some_and(|text| settings.node_args().iter().any(|arg| arg.contains(text)));
        if hangs || self.hanging_version.as_ref() == Some(&version) {
            return self.notify_ready(host, unit);
        }
        if self.crashing_version.as_ref() == Some(&version) {
            return self.exit_k3s(host, unit, "the release is broken");
        }
        if settings.is_true("cluster-reset") {
            return match self.reset_cluster(host, &settings) {
                Ok(()) => self.notify_ready(host, unit),
                Err(message) => self.unit_exited(host, unit, &message),
            };
        }

        self.hosts[host].k3s = Some(K3sProcess {
            unit: unit.to_owned(),
            role: if argv[1] == "server" {
                Role::Server
            } else {
                Role::Agent
            },
            version,
            node_name: settings
                .value("node-name")
                .unwrap_or(&self.hosts[host].name)
                .to_owned(),
            settings: Arc::new(settings),
            started: self.now,
            cluster: None,
            member: None,
            ready: false,
        });
    }

    fn exit_k3s(&mut self, host: HostId, unit: &str, message: &str) {
        self.hosts[host].k3s = None;
        self.unit_exited(host, unit, &format!("level=fatal msg=\"{message}\""));
    }

    pub(crate) fn tick_k3s(&mut self) {
        for host in 0..self.hosts.len() {
            let Some(process) = &self.hosts[host].k3s else {
                continue;
            };
            let is_removed = process.member.is_some() && self.running_member(host).is_none();
            if process.ready && !is_removed {
                continue;
            }

            let mut process = process.clone();
            let result = match process.cluster {
                None => self.open_cluster(host, &mut process),
                Some(_) if is_removed => {
                    self.hosts[host]
                        .disk
                        .write(format!("{DATA}/server/db/etcd/tombstone"), "");
                    Err(fatal("this node has been removed from the cluster"))
                }
                Some(cluster) => self.start_components(host, cluster, &mut process),
            };
            match result {
                Ok(()) => self.hosts[host].k3s = Some(process),
                Err(Blocked::Waiting) => {}
                Err(Blocked::Fatal(message)) => self.exit_k3s(host, &process.unit, &message),
            }
        }
        self.tick_nodes();
    }

    /// Returns the token in the setting `key`, or in the file that `KEY-file` names.
    fn configured_token(&self, host: HostId, process: &K3sProcess, key: &str) -> Option<String> {
        let from_file = || {
            self.hosts[host]
                .disk
                .read(process.settings.value(&format!("{key}-file"))?)
        };
        process
            .settings
            .value(key)
            .map(str::to_owned)
            .or_else(from_file)
    }

    fn open_cluster(&mut self, host: HostId, process: &mut K3sProcess) -> Result<(), Blocked> {
        let token = self
            .configured_token(host, process, "token")
            .or_else(|| self.hosts[host].disk.read(format!("{DATA}/server/token")))
            .ok_or_else(|| fatal("token is required"))?;

        let cluster = if process.role == Role::Server {
            let (cluster, member) = self.open_datastore(host, process, &token)?;
            let agent_token = self
                .configured_token(host, process, "agent-token")
                .unwrap_or(token);
            self.clusters[cluster].agent_token = password(&agent_token).into();
            self.clusters[cluster]
                .etcd
                .free_space
                .retain(|&server, bytes| server != host || *bytes < 100 << 20);
            process.member = Some(member);
            cluster
        } else {
            self.connect_agent(host, process, &token)
                .ok_or(Blocked::Waiting)?
        };

        process.cluster = Some(cluster);
        self.write_node_files(host, cluster, process);
        Ok(())
    }

    /// Returns the cluster that responds at the URL in `server`, if its CA matches the token.
    fn cluster_to_join(&self, host: HostId, process: &K3sProcess, token: &str) -> Option<usize> {
        let address: SocketAddr = process
            .settings
            .value("server")?
            .strip_prefix("https://")?
            .parse()
            .ok()?;
        let server = self
            .host_at(host, address.ip())
            .filter(|server| self.serves_api(*server))?;
        let (cluster, _) = self.running_member(server)?;
        let pin = self.clusters[cluster].full_token("");
        (!token.starts_with("K10") || token.starts_with(pin.trim())).then_some(cluster)
    }

    /// Authenticates an agent node with its token, or with its certificate while its Node exists.
    fn connect_agent(&self, host: HostId, process: &K3sProcess, token: &str) -> Option<usize> {
        let index = self.cluster_to_join(host, process, token)?;
        let cluster = &self.clusters[index];
        let has_identity = self.hosts[host]
            .disk
            .exists(format!("{DATA}/agent/client-kubelet.crt"))
            && cluster
                .objects
                .get(&format!("/api/v1/nodes/{}", process.node_name))
                .is_some();
        (has_identity || cluster.admits_agent(password(token))).then_some(index)
    }

    /// Returns the cluster and the member ID of a server. Existing data overrides `server` and
    /// `cluster-init`.
    fn open_datastore(
        &mut self,
        host: HostId,
        process: &K3sProcess,
        token: &str,
    ) -> Result<(usize, u64), Blocked> {
        let disk = self.hosts[host].disk.clone();
        let joins = process
            .settings
            .value("server")
            .is_some_and(|url| !url.is_empty());
        let etcd = format!("{DATA}/server/db/etcd");
        if disk.exists(format!("{etcd}/tombstone")) {
            if !joins {
                return Err(fatal(
                    "tombstone file has been detected but --server is empty",
                ));
            }
            std::fs::rename(
                disk.path(&etcd),
                disk.path(format!("{etcd}-old-{}", self.next_id())),
            )
            .unwrap();
        }

        if let Some((cluster, member)) = self.stored_member(host) {
            if self.clusters[cluster].server_token != password(token) {
                return Err(fatal(
                    "bootstrap data already found and encrypted with different token",
                ));
            }
            self.forget_initial_cluster(host);
            return Ok((cluster, member));
        }
        if disk.exists(format!("{etcd}/member/wal")) {
            return Err(fatal("no bootstrap data found in datastore"));
        }
        if joins {
            return self.join_etcd(host, process, token);
        }

        let read_ca = |suffix| disk.read(format!("{DATA}/server/tls/server-ca.{suffix}"));
        let (ca, ca_key) = read_ca("crt")
            .zip(read_ca("key"))
            .unwrap_or_else(|| generate_certificate(self.now, true));
        let cluster = self.clusters.len();
        self.clusters.push(Cluster {
            ca,
            ca_key,
            server_token: password(token).into(),
            ..Cluster::default()
        });
        if let Some(message) = self.bootstrap_failure.take() {
            self.write_bootstrap_files(host, cluster);
            self.clusters.pop();
            disk.write(format!("{etcd}/member/wal/0.wal"), "");
            return Err(Blocked::Fatal(message));
        }
        Ok((
            cluster,
            self.add_member(cluster, host, &process.node_name, false),
        ))
    }

    fn join_etcd(
        &mut self,
        host: HostId,
        process: &K3sProcess,
        token: &str,
    ) -> Result<(usize, u64), Blocked> {
        let cluster = self
            .cluster_to_join(host, process, token)
            .ok_or_else(|| fatal("failed to get CA certs"))?;
        if self.clusters[cluster].server_token != password(token) {
            return Err(fatal("not authorized"));
        }
        let server = self.hosts[self.api_server(cluster).unwrap()]
            .k3s
            .as_ref()
            .unwrap();
        if [
            "secrets-encryption",
            "embedded-registry",
            "disable-network-policy",
        ]
        .iter()
        .any(|key| server.settings.is_true(key) != process.settings.is_true(key))
        {
            return Err(fatal(
                "critical configuration value mismatch between servers",
            ));
        }
        self.write_bootstrap_files(host, cluster);

        let members = &self.clusters[cluster].members;
        if members
            .iter()
            .any(|member| member.name.rsplit_once('-').unwrap().0 == process.node_name)
        {
            return Err(fatal("duplicate node name found"));
        }
        if members.iter().any(|member| member.learner) {
            return Err(Blocked::Waiting);
        }
        if !members.iter().all(|member| self.is_up(cluster, member)) {
            // k3s issues its certificates before it adds the member.
            let disk = &self.hosts[host].disk;
            let client = format!("{DATA}/server/tls/etcd/client");
            if !disk.exists(format!("{client}.crt")) {
                let (certificate, key) = generate_certificate(self.now, false);
                disk.write(format!("{client}.crt"), certificate);
                disk.write(format!("{client}.key"), key);
            }

            let line = "level=info msg=\"Waiting for other members to finish joining etcd \
                        cluster: etcdserver: unhealthy cluster\"";
            self.log_line(host, &process.unit, line);
            return Err(Blocked::Waiting);
        }
        Ok((
            cluster,
            self.add_member(cluster, host, &process.node_name, true),
        ))
    }

    /// Starts the API server and the kubelet as soon as etcd is available.
    fn start_components(
        &mut self,
        host: HostId,
        cluster: usize,
        process: &mut K3sProcess,
    ) -> Result<(), Blocked> {
        if !self.has_quorum(cluster) {
            return Err(Blocked::Waiting);
        }
        if let Some(learner) = self.clusters[cluster]
            .members
            .iter_mut()
            .find(|member| member.learner && Some(member.id) == process.member)
        {
            learner.learner =
                self.now.duration_since(process.started).as_secs() < PROMOTION_INTERVAL;
            return Err(Blocked::Waiting);
        }

        if !self.etcd_accepts_start(host) {
            return Err(fatal(
                "failed to save bootstrap data: etcdserver: mvcc: database space exceeded",
            ));
        }
        check_component_flags(&process.settings).map_err(Blocked::Fatal)?;
        // A server verifies its own password locally, and only reports a mismatch with the Secret.
        let is_verified = self.verify_node_password(host, cluster, &process.node_name);
        if !is_verified && process.role == Role::Agent {
            let line = "level=info msg=\"Waiting to retrieve agent configuration; server is not \
                        ready: Node password rejected\"";
            self.log_line(host, &process.unit, line);
            return Err(Blocked::Waiting);
        }

        self.register_node(host, cluster, process);
        if process.role == Role::Agent && self.is_uninitialized(&process.node_name) {
            return Err(Blocked::Waiting);
        }
        self.notify_ready(host, &process.unit);
        process.ready = true;
        Ok(())
    }
}
