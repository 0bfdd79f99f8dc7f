//! The preflight checks for k3s, which run before smartup changes a host.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::{ApiHost, HEALTH_PORT, JoinToken, PortProtocol, PreflightCheck, Role, k3s_keys};
use futures::future::select_ok;
use system::{
    Error, Host, HostOption, Machine, OptionSyntax, PreflightFinding, Result, RetryPolicy,
};

use crate::config_plan::{ConfigPlan, HostConfig};
use crate::etcd::timing_probe::fsync_times;
use crate::install::datastore::owns_data;
use crate::install::unit::{self, find_vendor_unit};
use crate::join_target::published_ca;
use crate::removal::mounts::find_unmounted;
use crate::settings::desired::K3sSettings;
use crate::{
    ClusterNetwork, ClusterSettings, EffectiveSettings, EnvFile, JoinResponse, K3sFlags, K3sHost,
    Origin, install::adopted, paths,
};

/// The TCP ports on which k3s listens on an agent node: only the kubelet port.
const PORTS_AGENT: [u16; 1] = [10250];
/// The TCP ports on which a server listens, in addition to the API port.
const PORTS_SERVER: [u16; 3] = [2379, 2380, 10250];

/// The time that a joining server has to connect to etcd. Linux repeats a dropped SYN after 1 s
/// and 3 s, so a node filter has time to load a new admission.
const ETCD_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The highest acceptable fsync latency at the 99th percentile (etcd's hardware recommendations).
const FSYNC_LATENCY_THRESHOLD: Duration = Duration::from_millis(10);

/// Runs the k3s preflight checks on this host. A failed check is returned as a finding.
///
/// # Errors
/// Fails if systemd does not respond.
pub async fn preflight(
    k3s: &K3sHost,
    host: &Host,
    settings: &K3sSettings,
) -> Result<Vec<PreflightFinding>> {
    let config = check_config(k3s, settings);
    let is_adopted = k3s.is_adopted();
    let mut found = vec![match &config {
        Err(e) => PreflightFinding::fail(PreflightCheck::ExistingK3s, e),
        Ok(_) if is_adopted => adopted::check_installation(k3s, settings).await?,
        Ok(_) => check_foreign_k3s(k3s, host, settings.role).await?,
    }];
    if is_adopted {
        return Ok(found);
    }

    found.push(check_role(k3s, settings)?);
    if let (Some(vendor), Ok(config)) = (find_vendor_unit(k3s, settings.role).await?, &config) {
        found.push(vendor_flags(k3s.syntax, &vendor, config));
    }

    if settings.host.uses_docker() {
        found.push(
            if host.systemd.unit_state("docker.service").await?.exists() {
                PreflightFinding::ok(PreflightCheck::Docker, "Docker is installed")
            } else {
                PreflightFinding::fail(
                    PreflightCheck::Docker,
                    &Error::invalid("Docker is not installed on this host").hint(format!(
                        "install Docker, or use {}",
                        HostOption::Runtime.with_value(k3s.syntax, "containerd")
                    )),
                )
            },
        );
    }

    if is_running_member(k3s, settings).await? {
        return Ok(found);
    }

    found.push(check_ports(k3s, settings)?);
    if settings.role == Role::Server {
        found.push(check_fsync(k3s, Path::new("/var/lib")));
    }
    if settings.first {
        found.push(check_leftovers(k3s, host, None)?);
    }

    Ok(found)
}

/// The result of the checks that a joining node runs against the cluster.
#[derive(Debug, Default)]
pub struct ClusterPreflight {
    /// The findings of the preflight checks that this host ran against the cluster.
    pub findings: Vec<PreflightFinding>,
    /// The cluster's separate agent token, which only a joining server receives. `None` on other
    /// hosts, or if the cluster has no separate agent token.
    pub agent_token: Option<JoinToken>,
    /// The network settings of the cluster, which only a joining agent node receives. `None` on
    /// other hosts.
    pub network: Option<ClusterNetwork>,
    /// The settings that a joining server must share. `None` on other hosts, or if unknown.
    pub settings: Option<ClusterSettings>,
}

/// Checks the cluster that this host joins, or that the endpoint of a new cluster is unused. Checks
/// nothing on a running member.
///
/// # Errors
/// Fails if systemd does not respond.
pub async fn cluster_preflight(
    k3s: &K3sHost,
    host: &Host,
    settings: &K3sSettings,
) -> Result<ClusterPreflight> {
    // The check `vip` covers a cluster with a VIP.
    if settings.first && !settings.registered && settings.api.vip().is_none() {
        return Ok(ClusterPreflight {
            findings: vec![check_endpoint_is_unused(k3s, settings).await],
            ..ClusterPreflight::default()
        });
    }
    if settings.first || k3s.is_adopted() || is_running_member(k3s, settings).await? {
        return Ok(ClusterPreflight::default());
    }
    check_join(k3s, host, settings).await
}

/// Refuses to create a cluster behind the endpoint of another cluster. The load balancer would
/// distribute the clients and the joining nodes between both clusters.
async fn check_endpoint_is_unused(k3s: &K3sHost, settings: &K3sSettings) -> PreflightFinding {
    let url = settings.join_url();
    // The address of this host cannot lead to the servers of another cluster.
    let is_own = url == ApiHost::Ip(settings.node_ip).url(settings.port);
    match published_ca(k3s, &url).await {
        Ok(Some(_)) => {}
        Ok(None) | Err(_) if !is_own => return silent_endpoint_warning(&url),
        Ok(None) => {
            let message = format!("no other cluster responds at {url}");
            return PreflightFinding::ok(PreflightCheck::Cluster, message);
        }
        Err(e) => {
            let message = format!("cannot check for another cluster: {}", e.chain());
            let hint = "make sure that no other cluster uses the API port of this host";
            return PreflightFinding::warn(PreflightCheck::Cluster, message, hint);
        }
    }

    let error = Error::refused(format!(
        "cannot create a new cluster: another cluster already responds at {url}"
    ))
    .hint(
        "to add this host to the existing cluster, run `smartup join --role ROLE \
         --join-token-file FILE`, or list a server of that \
         cluster in cluster.yaml. To create a separate cluster, use another endpoint",
    );
    PreflightFinding::fail(PreflightCheck::Cluster, &error)
}

/// Returns the warning for a new endpoint at which no k3s server responds. An unused endpoint is
/// indistinguishable from the endpoint of an unreachable cluster.
pub fn silent_endpoint_warning(url: &str) -> PreflightFinding {
    PreflightFinding::warn(
        PreflightCheck::Cluster,
        format!("no k3s server responded at {url}, so smartup assumes that the endpoint is unused"),
        "no response is expected from a new endpoint. Make sure that the endpoint does not belong \
         to another cluster that is stopped or unreachable",
    )
}

/// Returns true if k3s runs on this host as a member of a cluster. A unit that is stopping also
/// counts, because k3s still holds its ports, and an interrupted run may have left k3s in the
/// middle of a restart.
async fn is_running_member(k3s: &K3sHost, settings: &K3sSettings) -> Result<bool> {
    let unit = paths::unit(k3s, settings.role);
    let state = k3s.systemd.active_state(&unit).await?;
    Ok(!state.is_stopped() && k3s.fs.exists(paths::ca(k3s, settings.role))?)
}

/// The maximum number of attempts to query the cluster in the preflight check of a joining host. A
/// server that is busy or is releasing the VIP can reset the connection or time out.
const MAX_QUERY_ATTEMPTS: u32 = 3;
/// The time after which the preflight check of a joining host starts no further attempt to query
/// the cluster. The value equals two request timeouts.
const QUERY_RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(500);

async fn query_with_retries(k3s: &K3sHost, settings: &K3sSettings) -> Result<JoinResponse> {
    let target = settings.join_target();
    RetryPolicy::attempts(MAX_QUERY_ATTEMPTS, QUERY_RETRY_DELAY)
        .with_timeout(QUERY_RETRY_TIMEOUT)
        .run(
            || target.query_cluster(k3s, settings.role),
            |e: &Error| e.kind == system::ErrorKind::Failed,
        )
        .await
}

async fn check_join(
    k3s: &K3sHost,
    host: &Host,
    settings: &K3sSettings,
) -> Result<ClusterPreflight> {
    Ok(match query_with_retries(k3s, settings).await {
        Err(e) => ClusterPreflight {
            findings: vec![PreflightFinding::fail(PreflightCheck::Cluster, &e)],
            ..ClusterPreflight::default()
        },
        Ok(JoinResponse {
            clock_ahead,
            ca,
            pinned,
            agent_token,
            network,
            settings: cluster_settings,
        }) => {
            let mut findings = vec![
                check_leftovers(k3s, host, Some(&ca))?,
                clock_offset(clock_ahead),
            ];
            findings.push(if let Err(e) = check_etcd_access(k3s, settings).await {
                PreflightFinding::fail(PreflightCheck::Cluster, &e)
            } else if pinned {
                PreflightFinding::ok(
                    PreflightCheck::Cluster,
                    format!("the cluster at {} accepts the token", settings.join_url()),
                )
            } else {
                PreflightFinding::warn(
                    PreflightCheck::Cluster,
                    format!(
                        "the token contains no CA hash, so this host cannot verify the identity \
                         of the server at the {}",
                        settings.api.kind()
                    ),
                    "use a join token from `smartup token create --role ROLE`, or a k3s token in the secure \
                     format (K10...)",
                )
            });
            ClusterPreflight {
                findings,
                agent_token,
                network,
                settings: cluster_settings,
            }
        }
    })
}

/// Checks that a joining server can connect to an etcd member. Otherwise, k3s would keep trying
/// until the setup times out.
///
/// # Errors
/// Refuses if the cluster lists etcd members, and no member accepts a connection within 4 s.
pub async fn check_etcd_access(k3s: &K3sHost, settings: &K3sSettings) -> Result<()> {
    if settings.role == Role::Agent {
        return Ok(());
    }

    let members = settings
        .join_target()
        .etcd_addresses(k3s)
        .await
        .unwrap_or_default();
    if members.is_empty() || any_accepts(k3s, &members).await {
        return Ok(());
    }

    let members: Vec<String> = members.iter().map(ToString::to_string).collect();
    Err(Error::refused(format!(
        "cannot connect to any etcd member ({})",
        members.join(", ")
    ))
    .hint(format!(
        "if this host is in another subnet than the servers, run `smartup token create --role \
         server --node-ip {}` on a server. Also check that the routes and firewalls between the \
         servers allow 2379-2380/tcp",
        settings.node_ip
    )))
}

/// Returns true if any address accepts a TCP connection. `addresses` must not be empty.
async fn any_accepts(machine: &Machine, addresses: &[SocketAddr]) -> bool {
    let attempts = addresses
        .iter()
        .map(|address| Box::pin(machine.connect_tcp(*address, ETCD_CONNECT_TIMEOUT)));
    select_ok(attempts).await.is_ok()
}

/// The largest offset between the clocks of a joining host and a server that causes no preflight
/// warning, in seconds. A larger offset causes problems with certificates and Leases.
const MAX_CLOCK_OFFSET_SECONDS: i64 = 5;

fn clock_offset(ahead: Option<i64>) -> PreflightFinding {
    match ahead {
        None => PreflightFinding::warn(
            PreflightCheck::ClockOffset,
            "cannot compare the clocks, because the server did not report its time",
            "compare the output of `date` on this host and on the server",
        ),
        Some(n) if n.abs() > MAX_CLOCK_OFFSET_SECONDS => {
            let direction = if n > 0 { "behind" } else { "ahead of" };
            PreflightFinding::warn(
                PreflightCheck::ClockOffset,
                format!(
                    "the clock of this host is {}s {direction} the clock of the server",
                    n.abs()
                ),
                "synchronize the clocks of all hosts, for example with chrony",
            )
        }
        Some(_) => PreflightFinding::ok(
            PreflightCheck::ClockOffset,
            "the clock of this host matches the clock of the server",
        ),
    }
}

/// The systemd units of other Kubernetes distributions, and the unit that the k3s install script
/// creates.
const FOREIGN_UNITS: [&str; 6] = [
    "k3s.service",
    "rke2-server.service",
    "rke2-agent.service",
    "kubelet.service",
    "k0scontroller.service",
    "microk8s.daemon-kubelite.service",
];

async fn other_kubernetes(host: &Host) -> Result<Option<String>> {
    for unit in host.systemd.existing_units(&FOREIGN_UNITS).await? {
        let state = host.systemd.unit_state(&unit).await?;
        if state.is_running() || state.is_enabled() {
            return Ok(Some(unit));
        }
    }
    Ok(None)
}

/// Plans the configuration of k3s, and checks that smartup can work with the result.
fn check_config(k3s: &K3sHost, settings: &K3sSettings) -> Result<ConfigPlan> {
    let present = HostConfig::read(k3s, settings.role)?;
    if present.installation.origin == Origin::Managed {
        check_owned_keys(&present.file_settings()?, settings)?;
    }
    let config = present.plan(settings)?;
    config.effective.check_supported()?;
    Ok(config)
}

/// Checks that the config files of a managed host do not override the settings that smartup owns. A
/// key in a config file overrides the variable in smartup's environment file.
fn check_owned_keys(files: &EffectiveSettings, settings: &K3sSettings) -> Result<()> {
    let port = settings.port.to_string();
    for key in files.keys() {
        let is_harmless = match key {
            "https-listen-port" => files.value(key) == Some(port.as_str()),
            "cluster-init" => !files.is_true(key),
            _ if key.starts_with("disable-") => settings.witness || !files.is_true(key),
            _ => false,
        };
        if !is_harmless
            && let (Some(reason), Some(file)) = (k3s_keys::owned(key), files.source(key))
        {
            return Err(Error::refused(format!(
                "cannot use the k3s setting `{key}` in {file}: {reason}"
            ))
            .hint(format!("remove `{key}` from {file}")));
        }
    }

    Ok(())
}

/// Returns the error hint for a systemd unit of another Kubernetes installation. If the host
/// `is_configured` as a node, the uninstall script of k3s would delete the data of that node, so
/// the hint recommends the `cleanup` instead.
fn foreign_k3s_hint(is_configured: bool, cleanup: &str) -> String {
    if is_configured {
        format!("{cleanup}. Do not uninstall k3s, because that deletes the data of this node")
    } else {
        "to manage an existing k3s cluster with smartup, run `smartup adopt`. To create a new \
         cluster instead, first uninstall the existing Kubernetes (for k3s, run \
         k3s-uninstall.sh). Uninstalling deletes its data"
            .to_owned()
    }
}

/// Checks the host for another Kubernetes distribution, and for a k3s that smartup did not set up.
async fn check_foreign_k3s(k3s: &K3sHost, host: &Host, role: Role) -> Result<PreflightFinding> {
    let is_configured =
        k3s.fs.exists(paths::env(Role::Server))? || k3s.fs.exists(paths::env(Role::Agent))?;
    let hint = |cleanup: String| foreign_k3s_hint(is_configured, &cleanup);

    match other_kubernetes(host).await {
        Ok(None) => {}
        Ok(Some(unit)) => {
            return Ok(PreflightFinding::fail(
                PreflightCheck::ExistingK3s,
                &Error::refused(format!(
                    "another Kubernetes installation exists on this host: {unit}"
                ))
                .hint(hint(format!("run `systemctl disable --now {unit}`"))),
            ));
        }
        Err(e) => return Err(e),
    }

    // The k3s install script gives the agent unit the same name as Virtuozzo's manual does.
    let own = Path::new("/etc/systemd/system").join(paths::unit(k3s, role));
    if unit::is_foreign(host, &own)? && !k3s.fs.exists(paths::env(role))? {
        return Ok(PreflightFinding::fail(
            PreflightCheck::ExistingK3s,
            &Error::refused(format!("{} was not written by smartup", own.display()))
                .hint(hint(format!("disable and delete {}", own.display()))),
        ));
    }

    Ok(PreflightFinding::ok(
        PreflightCheck::ExistingK3s,
        "no other Kubernetes installation exists on this host",
    ))
}

/// Checks that the host is not already set up for another role, and that `init` or `join` matches
/// the existing setup.
fn check_role(k3s: &K3sHost, settings: &K3sSettings) -> Result<PreflightFinding> {
    let other = if settings.role == Role::Server {
        Role::Agent
    } else {
        Role::Server
    };
    if k3s.fs.exists(paths::env(other))? {
        let evidence = paths::env(other).display().to_string();
        return Ok(PreflightFinding::fail(
            PreflightCheck::Role,
            &other_role_error(other, &evidence),
        ));
    }

    let env = EnvFile::of_unit(k3s, settings.role)?;
    let joined = env.get("K3S_URL").is_some_and(|u| !u.is_empty());
    let first = env.flags().has("--cluster-init");

    if settings.first && joined {
        return Ok(role_refusal(
            "cannot initialize a cluster: this host has already joined a cluster".into(),
            "run `smartup join --role ROLE --join-token-file FILE` instead. To create a new \
             cluster, first run `smartup remove --local NODE` with the name of this node, which \
             deletes the k3s data on this host",
        ));
    }
    if !settings.first && first && settings.role == Role::Server {
        return Ok(role_refusal(
            "cannot join a cluster: this host is already the first server of a cluster".into(),
            "run `smartup init` instead. To join another cluster, first run `smartup reset \
             --local`, which deletes the k3s data on this host",
        ));
    }

    Ok(PreflightFinding::ok(
        PreflightCheck::Role,
        format!("this host can take the {} role", settings.role),
    ))
}

/// Returns the error that refuses a role change on a host that already has `role`. `evidence` names
/// the unit or the file that shows the existing role.
pub fn other_role_error(role: Role, evidence: &str) -> Error {
    Error::refused(format!(
        "this host already has the {role} role ({evidence})"
    ))
    .hint(
        "to change the role, first run `smartup remove --local NODE` on another server. Then run \
         `smartup reset --local --removed` on this host, which deletes its k3s data",
    )
}

/// Returns the failed finding for a host that cannot take the requested role.
fn role_refusal(message: String, hint: &str) -> PreflightFinding {
    PreflightFinding::fail(
        PreflightCheck::Role,
        &Error::refused(message).hint(hint.to_owned()),
    )
}

fn vendor_flags(
    syntax: OptionSyntax,
    vendor: &unit::VendorUnit,
    config: &ConfigPlan,
) -> PreflightFinding {
    let configured = config.drop_in.to_flags();
    // A unit passes a boolean flag without a value.
    let configured = configured.iter().map(|flag| flag.trim_end_matches("=true"));
    let flags: K3sFlags = config.own_flags.iter().chain(configured).collect();
    let conflicts = flags.find_conflicts(&vendor.flags);

    match conflicts.first() {
        None => PreflightFinding::ok(
            PreflightCheck::VendorUnit,
            format!(
                "smartup uses the systemd unit {} from the k3s package",
                vendor.path.display()
            ),
        ),
        Some((own_flag, vendor_flag)) => PreflightFinding::fail(
            PreflightCheck::VendorUnit,
            &Error::invalid(format!(
                "{} sets {vendor_flag}, which conflicts with {own_flag}",
                vendor.path.display()
            ))
            .hint(format!(
                "give smartup the same value that the systemd unit sets (for example, with {}), \
                 or override the value in the unit",
                HostOption::Port.name(syntax)
            )),
        ),
    }
}

/// Checks that the host has no data of another cluster. `ca` is the CA certificate of the cluster
/// to join, or `None` for a new cluster.
fn check_leftovers(k3s: &K3sHost, host: &Host, ca: Option<&[u8]>) -> Result<PreflightFinding> {
    for path in [paths::server_ca(k3s), paths::agent_ca(k3s)] {
        // A power cut can leave an empty file, which belongs to no cluster.
        let found = k3s.fs.read_optional(&path)?;
        let Some(found) = found.filter(|file| !file.content.is_empty()) else {
            continue;
        };

        let is_same_cluster = ca.map_or(
            owns_data(host) || k3s.fs.exists(paths::env(Role::Server))?,
            |ca| ca.trim_ascii() == found.content.trim_ascii(),
        );
        if !is_same_cluster {
            let message = format!(
                "{} contains the data of another cluster",
                paths::data(k3s).display()
            );
            // A reset keeps the data that smartup did not create.
            let hint = if owns_data(host) {
                "if you no longer need the data, run `smartup reset --local` on this host, which \
                 deletes the data. Then run the command again"
                    .to_owned()
            } else {
                format!(
                    "make sure that k3s is stopped, and move the data aside with `mv {0} {0}.old`. \
                     Then run the command again",
                    paths::data(k3s).display()
                )
            };
            return Ok(PreflightFinding::fail(
                PreflightCheck::DataDir,
                &Error::refused(message).hint(hint),
            ));
        }
    }

    if k3s.fs.exists(paths::data(k3s).join("server/db/state.db"))? {
        let message = format!(
            "{}/server/db/state.db contains the data of a single-server k3s cluster that uses \
             SQLite instead of etcd",
            paths::data(k3s).display()
        );
        return Ok(PreflightFinding::fail(
            PreflightCheck::DataDir,
            &Error::refused(message).hint(format!(
                "if you no longer need the data, move {} to another location",
                paths::data(k3s).display()
            )),
        ));
    }

    Ok(PreflightFinding::ok(
        PreflightCheck::DataDir,
        "this host has no data of another cluster",
    ))
}

/// Returns a failed finding if k3s has no data yet, and the next boot would mount a disk over the
/// new data. A reset detaches such disks. `targets` are the mount points that the boot activates.
///
/// # Errors
/// Fails if the mount table or the data directory cannot be read.
pub fn check_data_mounts(
    k3s: &K3sHost,
    host: &Host,
    targets: &[PathBuf],
) -> Result<Option<PreflightFinding>> {
    if targets.is_empty() || owns_data(host) {
        return Ok(None);
    }
    let Some(target) = find_unmounted(&k3s.fs, &paths::data(k3s), targets)? else {
        return Ok(None);
    };
    // Mounting the disk now would hide the existing data.
    if k3s.fs.exists(paths::server_ca(k3s))? || k3s.fs.exists(paths::agent_ca(k3s))? {
        return Ok(None);
    }

    let target = target.display();
    let error = Error::refused(format!(
        "{target} is in /etc/fstab but is not mounted, so the next boot would hide the data of k3s"
    ))
    .hint(format!(
        "run `mkdir -p {target} && mount {target}`, or remove the entry from /etc/fstab"
    ));
    Ok(Some(PreflightFinding::fail(
        PreflightCheck::DataDir,
        &error,
    )))
}

/// Returns the TCP ports that this host needs, each with the name prefix of the process that may
/// already listen on the port.
fn required_ports(settings: &K3sSettings) -> Vec<(u16, &'static str)> {
    if settings.role == Role::Agent {
        return PORTS_AGENT.map(|port| (port, "k3s")).into();
    }
    let mut ports = vec![(settings.port.get(), "k3s")];
    ports.extend(PORTS_SERVER.map(|port| (port, "k3s")));
    if !settings.witness && settings.api.vip().is_none() {
        ports.push((HEALTH_PORT, "smartup-node"));
    }
    ports
}

fn check_ports(machine: &Machine, settings: &K3sSettings) -> Result<PreflightFinding> {
    let listeners = system::listeners(machine)?;
    let busy: Vec<String> = required_ports(settings)
        .into_iter()
        .filter_map(|(port, owner)| {
            let process = listeners
                .iter()
                .find(|l| l.protocol == PortProtocol::Tcp && l.port == port)?
                .process_name(machine);
            (!process.starts_with(owner)).then(|| format!("port {port} is in use by {process}"))
        })
        .collect();

    Ok(if busy.is_empty() {
        PreflightFinding::ok(PreflightCheck::Ports, "the ports that k3s needs are free")
    } else {
        PreflightFinding::fail(
            PreflightCheck::Ports,
            &Error::refused(busy.join(", ")).hint(format!(
                "stop the process that uses the port, or select another API port with {}",
                HostOption::Port.name(machine.syntax)
            )),
        )
    })
}

/// Runs the check `fsync`, which measures the disk latency in `dir` for at most one second. Like
/// etcd, the check makes small appends and syncs each append (etcd's hardware page measures 2300
/// bytes with fdatasync). The temporary file is unnamed and is deleted afterwards.
pub fn check_fsync(machine: &Machine, dir: &Path) -> PreflightFinding {
    match fsync_times(machine, dir) {
        Err(e) => PreflightFinding::warn(
            PreflightCheck::Fsync,
            format!("cannot measure the disk latency: {}", e.chain()),
            "make sure that the disk completes fsync within 10ms, as etcd recommends",
        ),
        Ok(times) => {
            let p99 = times[times.len() * 99 / 100];
            if p99 > FSYNC_LATENCY_THRESHOLD {
                PreflightFinding::warn(
                    PreflightCheck::Fsync,
                    format!(
                        "the disk is too slow for etcd: fsync takes {}ms (99th percentile)",
                        p99.as_millis()
                    ),
                    "use an SSD, and move other write-heavy workloads to another disk. An fsync \
                     latency above 10ms can cause etcd leader elections",
                )
            } else {
                PreflightFinding::ok(
                    PreflightCheck::Fsync,
                    format!(
                        "fsync takes {:.1}ms (99th percentile)",
                        p99.as_secs_f64() * 1000.0
                    ),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_refused_connection_shows_that_the_own_address_is_unused() {
        kubernetes::install_tls_provider();
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();

        let mut settings = crate::settings::desired::tests::settings(Role::Server, true);
        settings.node_ip = address.ip();
        settings.port = address.port().to_string().parse().unwrap();
        settings.api = config::ApiAddress::Endpoint(config::Endpoint {
            host: ApiHost::Ip(address.ip()),
            port: None,
        });
        let k3s = K3sHost::at("/");

        let finding = check_endpoint_is_unused(&k3s, &settings).await;
        assert_eq!(finding.outcome, system::PreflightOutcome::Ok);

        // The process on the port closes the connection without a response.
        let listener = socket.listen(1).unwrap();
        tokio::spawn(async move { listener.accept().await.map(drop) });
        let finding = check_endpoint_is_unused(&k3s, &settings).await;
        assert_eq!(finding.outcome, system::PreflightOutcome::Warn);
    }

    #[test]
    fn a_config_file_must_not_override_the_settings_of_smartup() {
        let accepts = |text: &str| {
            let sources = crate::SettingSources {
                argv: vec!["server".into()],
                env: Vec::new(),
                files: vec![(paths::DEFAULT_CONFIG.into(), text.into())],
            };
            let settings = crate::settings::desired::tests::settings(Role::Server, true);
            check_owned_keys(&sources.evaluate().unwrap(), &settings).is_ok()
        };
        assert!(accepts(
            "node-name: a\nhttps-listen-port: 9443\ndisable-helm-controller: true"
        ));
        for text in [
            "t: a",
            "token: ''",
            "agent-token-file: /a",
            "server: https://a",
            "cluster-init: true",
            "https-listen-port: 6443",
            "disable-apiserver: true",
        ] {
            assert!(!accepts(text), "{text}");
        }
    }

    #[test]
    fn the_uninstall_script_is_not_recommended_on_a_configured_node() {
        let cleanup = "run `systemctl disable --now k3s.service`";
        let hint = foreign_k3s_hint(true, cleanup);
        assert!(hint.contains(cleanup) && !hint.contains("k3s-uninstall.sh"));
        assert!(foreign_k3s_hint(false, cleanup).contains("deletes its data"));
    }

    #[test]
    fn only_an_api_server_with_an_endpoint_needs_the_health_port() {
        let needs = |settings: &K3sSettings| {
            required_ports(settings)
                .into_iter()
                .any(|(port, _)| port == HEALTH_PORT)
        };
        let mut settings = crate::settings::desired::tests::settings(Role::Server, true);
        assert!(!needs(&settings));
        settings.api = config::ApiAddress::Endpoint("lb".parse().unwrap());
        assert!(needs(&settings));
        settings.witness = true;
        assert!(!needs(&settings));
    }

    #[tokio::test]
    async fn one_reachable_member_is_sufficient() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // No socket can listen on port 0.
        let closed = SocketAddr::new(open.ip(), 0);
        assert!(any_accepts(&Machine::local(), &[closed, open]).await);
        assert!(!any_accepts(&Machine::local(), &[closed]).await);
    }

    #[test]
    fn warns_about_a_clock_offset_above_five_seconds() {
        use system::PreflightOutcome;
        assert_eq!(clock_offset(Some(-5)).outcome, PreflightOutcome::Ok);
        let f = clock_offset(Some(6));
        assert!(f.outcome == PreflightOutcome::Warn && f.message.contains("6s behind"));
        assert!(clock_offset(Some(-60)).message.contains("60s ahead"));
    }
}
