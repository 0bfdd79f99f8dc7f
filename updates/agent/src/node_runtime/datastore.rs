//! Finds the datastore of the cluster in the processes of the API server and of etcd.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::Deserialize;
use system::{Context as _, Machine, Result};

use super::process::{Process, flag};
use super::value::{Datastore, EtcdAccess, EtcdTls, LocalMember};

/// The defaults of etcd.
const DEFAULT_NAME: &str = "default";
const DEFAULT_URL: &str = "http://localhost:2379";

/// The options of an etcd process, in the format of its config file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct EtcdOptions {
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
            let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            let of_flag = flag(&arguments, name).map(str::to_owned);
            of_flag.or_else(|| process.variable(host, &variable))
        };
        // With a config file, etcd ignores all other options.
        if let Some(path) = option("config-file") {
            let context = format!("cannot read the etcd config file {path}");
            let text = host.fs.read_to_string(&path).context(&context)?;
            return serde_saphyr::from_str(&text).context(&context);
        }

        Ok(Some(Self {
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

    fn url(&self) -> &str {
        let urls = self.advertise_client_urls.as_deref();
        urls.and_then(|urls| urls.split(',').next())
            .unwrap_or(DEFAULT_URL)
    }
}

/// The datastore that the running processes show.
pub(super) struct FoundDatastore {
    pub datastore: Datastore,
    /// The options of the member that runs on this host.
    pub member: Option<EtcdOptions>,
}

pub(super) fn find(host: &Machine, processes: &[Process]) -> FoundDatastore {
    find_etcd(host, processes).unwrap_or_else(|e| FoundDatastore {
        datastore: Datastore::Unknown(e.chain()),
        member: None,
    })
}

fn find_etcd(host: &Machine, processes: &[Process]) -> Result<FoundDatastore> {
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
        .filter(|url| url.starts_with("http"))
        .map(str::to_owned)
        .collect();

    let mut members = Vec::new();
    for process in named("etcd") {
        members.extend(EtcdOptions::of_process(host, process)?);
    }
    // kubespray can run a second etcd cluster for Events, on another port.
    members.sort_by_key(|own| !endpoints.iter().any(|url| port(url) == port(own.url())));
    let member = members.into_iter().next();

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
        None => (endpoints.iter().find(|url| is_loopback(url))).map(|url| LocalMember {
            url: url.clone(),
            name: None,
        }),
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

fn port(url: &str) -> Option<u16> {
    url.parse::<http::Uri>().ok()?.port_u16()
}

fn is_loopback(url: &str) -> bool {
    let name = kubernetes::host_of(url).trim_matches(['[', ']']);
    name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
