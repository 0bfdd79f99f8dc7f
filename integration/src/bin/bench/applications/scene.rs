//! A cluster with test applications, and with a client pod on every node.

use std::ffi::OsStr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use integration::requests::{POD_LOG, deploy_applications, wait_for_services};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use super::api::{Api, Recorder};
use super::history::{elements, is_ready, ready_condition, service, text};
use crate::binary::Binary;
use crate::cluster::{ClusterHosts, etcd_timing};
use crate::control::Control;
use crate::provision::ELECTION_TIMEOUT_MS;

pub const DNS: &str = "kube-dns";
pub const WEB: &str = "web";
pub const SINGLE: &str = "single";
pub const KUBERNETES: &str = "kubernetes";
pub const NODES: &str = "/api/v1/nodes";
pub const PODS: &str = "/api/v1/pods";
/// The API path of all `EndpointSlice` objects.
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
/// The time for which the benchmarks wait for a state of the cluster.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

const COREDNS: &str = "/apis/apps/v1/namespaces/kube-system/deployments/coredns";
const HANDOVER: &str = "/etc/systemd/system/k3s-server.service.d/20-smartup-handover.conf";
/// The lab has no images for the disabled components.
const CONFIG: &str = "ignore: [clock, fsync]
timeout: 15m
roles: {server: {k3s: {config: {disable: [traefik, metrics-server, local-storage, servicelb]}}}}
";

/// A configuration of the cluster. The sides run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Side {
    /// With smartup's availability features
    Smartup,
    /// With the defaults of k3s
    Plain,
}

/// A running cluster of three servers.
#[derive(Debug)]
pub struct Scene {
    pub lab: Lab,
    pub api: Api,
}

impl Scene {
    /// Creates the cluster, and deploys the applications and the clients.
    pub fn create(binary: &Binary) -> Result<Self> {
        let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
        let scene = Self::without_applications(lab, binary)?;
        deploy_applications(ClusterHosts::of(&scene.lab).first()?, WAIT_TIMEOUT)?;
        Ok(scene)
    }

    pub fn without_applications(lab: Lab, binary: &Binary) -> Result<Self> {
        if integration::uses_stand_in()? {
            eprintln!("warning: the lab runs the k3s stand-in; hint: set SMARTUP_LAB_K3S");
        }
        eprintln!("creating a cluster in lab {}", lab.id());
        run_smartup(&lab, binary, &["apply", "--yes"])?;

        let server = ClusterHosts::of(&lab).first()?;
        let api = Api::new(lab.probe(), server)?;
        Ok(Self { lab, api })
    }

    pub fn servers(&self) -> &[Host] {
        self.lab.hosts()
    }

    /// Starts recording the changes of the collection at the API path `path`.
    pub fn record(&self, path: &'static str) -> Result<Recorder> {
        Recorder::start(&self.api, self.servers(), path)
    }

    /// Repairs the faults of earlier scenarios, configures `side`, and waits for a healthy cluster.
    /// A cluster cannot return from [`Side::Plain`] to [`Side::Smartup`].
    pub fn restore(&self, side: Side) -> Result<()> {
        for server in self.servers() {
            if !server.is_up() {
                server.power_on()?;
            }
            server.sh("systemctl start --no-block k3s-server keepalived")?;
        }
        self.cordon_all_except(None)?;
        self.configure(side)?;

        until("smartup has adapted CoreDNS", WAIT_TIMEOUT, || {
            std::thread::sleep(Duration::from_secs(1));
            // The preStop hook is smartup's last change, and replaces all pods.
            let spec = &self.api.get(COREDNS)?["spec"];
            let (replicas, pod) = (&spec["replicas"], &spec["template"]["spec"]);
            let hook = &pod["containers"][0]["lifecycle"]["preStop"];
            let is_plain = side == Side::Plain;
            ensure!(
                (*replicas == 1) == is_plain && hook.is_null() == is_plain,
                "CoreDNS has {replicas} replicas and the preStop hook {hook}"
            );
            Ok(Some(()))
        })?;
        self.wait_until_healthy(WAIT_TIMEOUT)
    }

    fn configure(&self, side: Side) -> Result<()> {
        let patch = |path: &str, patch: Value| self.api.change("PATCH", path, Some(&patch));
        let enabled = (side == Side::Smartup).to_string();
        patch(
            "/api/v1/namespaces/kube-system/configmaps/smartup-availability",
            json!({"data": {"scaleDns": enabled, "withdrawDeadNodes": enabled}}),
        )?;
        if side == Side::Smartup {
            return self
                .servers()
                .iter()
                .try_for_each(|server| server.read(HANDOVER).map(drop));
        }

        for server in self.servers() {
            server.sh(&format!(
                "if [ -e {HANDOVER} ]; then rm {HANDOVER}; systemctl daemon-reload; fi"
            ))?;
        }
        patch(
            "/apis/apps/v1/namespaces/default/deployments/single",
            json!({"metadata": {"annotations": {"smartup/surge": "false"}}}),
        )
    }

    /// Makes `node` the only schedulable node. If `node` is `None`, makes all nodes schedulable.
    pub fn cordon_all_except(&self, node: Option<&str>) -> Result<()> {
        self.lab.hosts().iter().try_for_each(|host| {
            let is_cordoned = node.is_some_and(|node| node != host.name());
            let change = json!({"spec": {"unschedulable": is_cordoned}});
            let path = format!("{NODES}/{}", host.name());
            self.api.change("PATCH", &path, Some(&change))
        })
    }

    /// Fails unless the API server on every server is ready.
    pub fn check_servers(&self) -> Result<()> {
        self.servers()
            .iter()
            .map(|server| self.api.on(server))
            .try_for_each(|api| api.send("GET", "/readyz", None).map(drop))
    }

    /// Waits until all servers, nodes, Deployments and endpoints are ready.
    pub fn wait_until_healthy(&self, timeout: Duration) -> Result<()> {
        until("the cluster is healthy", timeout, || {
            std::thread::sleep(Duration::from_secs(1)); // Each check starts several processes.
            self.check_servers()?;
            self.check_objects().map(Some)
        })
    }

    fn check_objects(&self) -> Result<()> {
        for node in self.api.list(NODES)? {
            let name = &node["metadata"]["name"];
            ensure!(
                ready_condition(&node)["status"] == "True",
                "node {name} is not ready"
            );
        }

        for deployment in self.api.list("/apis/apps/v1/deployments")? {
            let (desired, status) = (&deployment["spec"]["replicas"], &deployment["status"]);
            let counts = ["replicas", "updatedReplicas", "readyReplicas"];
            ensure!(
                status["observedGeneration"] == deployment["metadata"]["generation"]
                    && counts.iter().all(|count| status[count] == *desired),
                "Deployment {} has the status {status}",
                deployment["metadata"]["name"]
            );
        }

        for slice in self.api.list(SLICES)? {
            let (name, endpoints) = (service(&slice), elements(&slice["endpoints"]));
            let lacks_server = name == KUBERNETES && endpoints.len() < self.servers().len();
            ensure!(
                !lacks_server && endpoints.iter().all(is_ready),
                "Service {name} has the endpoints {}",
                slice["endpoints"]
            );
        }
        Ok(())
    }

    /// Waits until the clients on all nodes have reached all Services for several seconds.
    pub fn wait_until_stable(&self) -> Result<()> {
        let hosts: Vec<&Host> = self.lab.hosts().iter().collect();
        wait_for_services(&hosts, WAIT_TIMEOUT)
    }

    /// Prints the state of the cluster and the latest logs of every host to stderr.
    pub fn print_diagnostics(&self) {
        let script = format!(
            "systemctl is-active k3s-server k3s-agent keepalived smartup-node | xargs
             ip -brief -4 address show eth0
             grep false {POD_LOG} | tail -n 5
             journalctl --no-pager --lines 15 --unit smartup-node
             journalctl --no-pager --lines 10 --unit k3s-server --unit k3s-agent | cut -c -300"
        );
        let objects = "timeout 20 k3s kubectl get nodes,pods,endpointslices,leases -A -o wide
             timeout 20 k3s kubectl get events -A --field-selector type=Warning | tail -n 20";
        let hosts = self.lab.hosts().iter().map(|host| (host, script.as_str()));
        let server = self.servers().iter().find(|server| {
            let api = self.api.on(server);
            api.send("GET", "/readyz", None).is_ok()
        });

        for (host, script) in hosts.chain(server.map(|server| (server, objects))) {
            match host.exec(["sh", "-c", script]) {
                Ok(output) => eprintln!("--- {}\n{}{}", host.name(), output.stdout, output.stderr),
                Err(error) => eprintln!("--- {error:#}"),
            }
        }
    }
}

/// Runs smartup with `arguments` and the cluster config of the scene, for at most 30 minutes.
pub fn run_smartup(lab: &Lab, binary: &Binary, arguments: &[&str]) -> Result<()> {
    let control = Control::new(lab)?;
    let keys = format!("{CONFIG}{}", etcd_timing(ELECTION_TIMEOUT_MS));
    let file = control.cluster_file(&ClusterHosts::of(lab), &keys)?;
    let timeout = ["timeout", "30m"].map(OsStr::new);
    control
        .run(timeout.into_iter().chain(binary.command(arguments, &file)))
        .with_context(|| format!("smartup {} failed", arguments.join(" ")))
}

/// Returns the name of the node that a pod is bound to, or an empty string.
pub fn node_of(pod: &Value) -> &str {
    text(&pod["spec"]["nodeName"])
}
