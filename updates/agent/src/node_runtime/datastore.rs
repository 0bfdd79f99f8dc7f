//! Finds the datastore of the cluster in the processes of the API server and of etcd.

use std::net::IpAddr;
use std::path::PathBuf;

use kubernetes::ETCD_CLIENT_PORT;
use serde::Deserialize;
use system::{Context as _, Machine, Result};

use super::kubelet::KNOWN_SUPERVISORS;
use super::listeners;
use super::process::{Process, flag};
use super::value::{Datastore, EtcdAccess, EtcdTls, LocalMember};

/// The defaults of etcd.
const DEFAULT_NAME: &str = "default";
const DEFAULT_URL: &str = "http://localhost:2379";

/// The options of an etcd process, in the format of its config file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct EtcdOptions {
    #[serde(skip)]
    pub process: u32,
    name: Option<String>,
    pub data_dir: Option<PathBuf>,
    advertise_client_urls: Option<String>,
    client_transport_security: TlsOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
#[expect(
    clippy::struct_field_names,
    reason = "the names are those of etcd's options"
)]
struct TlsOptions {
    trusted_ca_file: Option<String>,
    cert_file: Option<String>,
    key_file: Option<String>,
}

impl TlsOptions {
    fn files(&self) -> Option<EtcdTls> {
        Some(EtcdTls {
            ca_file: self.trusted_ca_file.as_ref()?.into(),
            cert_file: self.cert_file.as_ref()?.into(),
            key_file: self.key_file.as_ref()?.into(),
        })
    }
}

impl EtcdOptions {
    /// Returns `None` if the process has exited, or is no member.
    fn of_process(host: &Machine, process: &Process) -> Result<Option<Self>> {
        let Some(arguments) = process.arguments(host) else {
            return Ok(None);
        };
        let subcommand = arguments.first().map(String::as_str);
        if matches!(subcommand, Some("gateway" | "grpc-proxy" | "--version")) {
            return Ok(None);
        }

        let option = |name: &str| {
            let of_flag = flag(&arguments, name).map(str::to_owned);
            of_flag.or_else(|| process.etcd_variable(host, name))
        };
        // With a config file, etcd ignores all other options.
        if let Some(path) = option("config-file") {
            let context = format!("cannot read the etcd config file {path}");
            let text = host.fs.read_to_string(&path).context(&context)?;
            // The snippet of an error quotes the file.
            let options = serde_saphyr::from_str::<Self>(&text);
            let options = options.map_err(|e| e.without_snippet().to_string());
            return Ok(Some(Self {
                process: process.id,
                ..options.context(&context)?
            }));
        }

        Ok(Some(Self {
            process: process.id,
            name: option("name"),
            data_dir: option("data-dir").map(PathBuf::from),
            advertise_client_urls: option("advertise-client-urls"),
            client_transport_security: TlsOptions {
                trusted_ca_file: option("trusted-ca-file"),
                cert_file: option("cert-file"),
                key_file: option("key-file"),
            },
        }))
    }

    fn has_data_on(&self, host: &Machine) -> Result<bool> {
        match &self.data_dir {
            Some(directory) if directory.is_absolute() => host.fs.exists(directory.join("member")),
            _ => Ok(false),
        }
    }

    fn url(&self) -> &str {
        let urls = self.advertise_client_urls.as_deref();
        urls.and_then(|urls| urls.split(',').find(|url| is_http(url)))
            .unwrap_or(DEFAULT_URL)
    }
}

/// The datastore that the running processes show.
pub(super) struct FoundDatastore {
    pub datastore: Datastore,
    /// The options of the member that runs on this host.
    pub member: Option<EtcdOptions>,
}

pub(super) fn find(host: &Machine, processes: &[Process], stored: &Datastore) -> FoundDatastore {
    find_etcd(host, processes, stored).unwrap_or_else(|e| FoundDatastore {
        datastore: Datastore::Unknown(e.chain()),
        member: None,
    })
}

fn find_etcd(host: &Machine, processes: &[Process], stored: &Datastore) -> Result<FoundDatastore> {
    let named = |name: &'static str| processes.iter().filter(move |p| p.name == name);
    let without_member = |datastore| {
        Ok(FoundDatastore {
            datastore,
            member: None,
        })
    };
    if named("k8s-dqlite").next().is_some() {
        return without_member(Datastore::Unknown("the host runs dqlite".into()));
    }

    let api_server = named("kube-apiserver").find_map(|process| process.arguments(host));
    let api_server = api_server.unwrap_or_default();
    let servers = flag(&api_server, "etcd-servers");
    let endpoints: Vec<_> = (servers.into_iter().flat_map(|urls| urls.split(',')))
        .filter(|url| is_http(url))
        .map(str::to_owned)
        .collect();

    let known_urls: Vec<_> = match stored {
        Datastore::Etcd(stored) if endpoints.is_empty() => {
            let local = stored.local.iter().map(|own| &own.url);
            local.chain(&stored.endpoints).collect()
        }
        _ => endpoints.iter().collect(),
    };
    let ports: Vec<_> = known_urls.into_iter().filter_map(|url| port(url)).collect();
    let member = find_member(host, processes, &ports)?;

    if member.is_none() && endpoints.is_empty() {
        return without_member(match servers {
            Some(_) => Datastore::Database,
            None => Datastore::NotFound,
        });
    }

    let options = member.as_ref();
    let of_api_server = TlsOptions {
        trusted_ca_file: flag(&api_server, "etcd-cafile").map(str::to_owned),
        cert_file: flag(&api_server, "etcd-certfile").map(str::to_owned),
        key_file: flag(&api_server, "etcd-keyfile").map(str::to_owned),
    };
    // A member can also use its own certificate as a client, because its HTTP gateway does.
    let tls = (of_api_server.files()).or_else(|| options?.client_transport_security.files());
    let local = match options {
        Some(options) => Some(LocalMember {
            url: options.url().to_owned(),
            name: Some(options.name.as_deref().unwrap_or(DEFAULT_NAME).to_owned()),
        }),
        None => stopped_member(host, processes, &endpoints)?,
    };

    Ok(FoundDatastore {
        datastore: Datastore::Etcd(EtcdAccess {
            local,
            endpoints,
            tls,
        }),
        member,
    })
}

/// Returns the etcd process that belongs to Kubernetes. `ports` has the client ports that the cluster is
/// known to use. kubespray can run a second etcd for Events, and an application can run its own.
fn find_member(
    host: &Machine,
    processes: &[Process],
    ports: &[u16],
) -> Result<Option<EtcdOptions>> {
    let (mut members, mut failure) = (Vec::new(), None);
    for process in processes.iter().filter(|process| process.name == "etcd") {
        // The static pod of a member has its files at the same paths as the host.
        let needs_host_data = ports.is_empty() && process.is_in_container(host);
        match EtcdOptions::of_process(host, process) {
            Ok(Some(options)) if needs_host_data && !options.has_data_on(host)? => {}
            Ok(options) => members.extend(options),
            Err(_) if needs_host_data => {}
            Err(e) => failure = Some(e),
        }
    }

    // A proxy between the API server and etcd can have another port than the members.
    let rank = |options: &EtcdOptions| match port(options.url()) {
        Some(own) if ports.contains(&own) => Some(0_u8),
        Some(ETCD_CLIENT_PORT) => Some(1),
        _ => ports.is_empty().then_some(2),
    };
    let best = (members.into_iter())
        .filter_map(|options| Some((rank(&options)?, options)))
        .min_by_key(|(rank, _)| *rank);
    match (best, failure) {
        (None, Some(e)) => Err(e),
        (best, _) => Ok(best.map(|(_, options)| options)),
    }
}

/// Returns the member that an API server expects on the loopback address, although no member runs.
fn stopped_member(
    host: &Machine,
    processes: &[Process],
    endpoints: &[String],
) -> Result<Option<LocalMember>> {
    let Some(url) = endpoints.iter().find(|url| is_loopback(url)) else {
        return Ok(None);
    };

    // On a server without etcd, the supervisor forwards that address to the other servers.
    let supervisors: Vec<_> = (processes.iter())
        .filter(|process| KNOWN_SUPERVISORS.contains(&process.name.as_str()))
        .collect();
    let proxies = listeners::on_port(host, port(url).unwrap_or(ETCD_CLIENT_PORT), &supervisors)?;
    Ok(proxies.is_empty().then(|| LocalMember {
        url: url.clone(),
        name: None,
    }))
}

/// Returns true if another host can use a client URL.
pub(super) fn is_remote(url: &str) -> bool {
    is_http(url) && !is_loopback(url)
}

fn is_http(url: &str) -> bool {
    url.starts_with("http")
}

fn port(url: &str) -> Option<u16> {
    url.parse::<http::Uri>().ok()?.port_u16()
}

fn is_loopback(url: &str) -> bool {
    let name = kubernetes::host_of(url).trim_matches(['[', ']']);
    name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
