//! Queries the members of etcd from this host.

use std::sync::Arc;

use kubernetes::quorum::{EtcdView, StopPurpose, StopRefusal, may_stop};
use kubernetes::{ETCD_HEALTH_TIMEOUT, EtcdClient, EtcdCredentials, MemberId, MemberState};
use system::{Context as _, Error, Machine, Result};
use updates_api::api::{EtcdMember, EtcdReport};

use super::datastore::is_remote;
use super::k3s_node::{K3sHost, embedded_etcd};
use super::value::{Datastore, EtcdAccess, EtcdTls, NodeRuntime};
use crate::state_dir::StateDir;
use crate::task::shorten_text;

/// The state file with the client URLs of all members, which list the members if the local one is down.
const MEMBERS_FILE: &str = "etcd-members.json";

struct Members {
    all: Vec<MemberState>,
    local: Option<MemberId>,
    /// The client URLs of all members.
    urls: Vec<String>,
}

/// Returns the members as this host sees them now. Returns `None` if the controller needs no report.
pub(super) async fn report(host: &K3sHost, runtime: &NodeRuntime) -> Option<EtcdReport> {
    let members = match &runtime.datastore {
        Datastore::Embedded | Datastore::Database => return None,
        Datastore::NotFound => return Some(EtcdReport::default()),
        Datastore::Unknown(reason) => Err(Error::failed(reason.clone())),
        Datastore::Etcd(access) => query(host, access).await,
    };
    let members = match members {
        Ok(members) => members,
        Err(e) => {
            return Some(EtcdReport {
                error: Some(shorten_text(&e.chain())),
                ..EtcdReport::default()
            });
        }
    };

    if let Err(e) = remember_urls(host, &members.urls) {
        tracing::warn!("{}", e.chain());
    }
    let voters = members.all.iter().filter(|member| !member.learner);
    let mut voters: Vec<_> = voters
        .map(|member| EtcdMember {
            id: member.id.to_string(),
            name: format!("{:.253}", display_name(member)),
            healthy: member.is_healthy(),
        })
        .collect();
    voters.sort_by(|a, b| a.id.cmp(&b.id));
    Some(EtcdReport {
        members: voters,
        local: members.local.map(|id| id.to_string()),
        error: None,
    })
}

/// Asks each member for its health, and returns the reason why the member on this host must not stop.
/// Needs neither systemd nor the Kubernetes API.
///
/// A repair continues after a failed query, because the host may not recover otherwise.
pub(crate) async fn stop_obstacle(
    host: &K3sHost,
    runtime: &NodeRuntime,
    purpose: StopPurpose,
) -> Option<String> {
    let members = match &runtime.datastore {
        Datastore::Embedded => match embedded_etcd(host).await {
            Ok(client) => query_with(&client?, None).await,
            Err(e) => Err(e),
        },
        Datastore::Etcd(access) if access.local.is_some() => query(host, access).await,
        Datastore::Unknown(reason) => Err(Error::failed(reason.clone())),
        Datastore::Etcd(_) | Datastore::NotFound | Datastore::Database => return None,
    };

    let is_repair = purpose == StopPurpose::Repair;
    let Members { all, local, .. } = match members {
        Ok(members) => members,
        Err(_) if is_repair => return None,
        Err(e) => return Some(format!("cannot check the etcd quorum: {}", e.chain())),
    };
    if is_repair && local.is_none() {
        return None;
    }

    let view = EtcdView::Listed {
        members: &all,
        local,
    };
    match may_stop(view, purpose).err()? {
        StopRefusal::LosesQuorum(quorum) if is_repair => Some(format!(
            "etcd would lose quorum without this server ({quorum})"
        )),
        StopRefusal::LosesQuorum(quorum) => {
            let lost = all.iter().filter(|member| !member.is_healthy());
            let lost: Vec<_> = lost.map(display_name).collect();
            Some(format!(
                "etcd would lose quorum without this server ({quorum}); unhealthy: {}",
                lost.join(", ")
            ))
        }
        _ if is_repair => None,
        StopRefusal::NoSpace => Some("etcd has exceeded its space quota".into()),
        StopRefusal::Unknown(reason) => Some(format!("cannot check the etcd quorum: {reason}")),
    }
}

/// A member has no name before its first start.
fn display_name(member: &MemberState) -> &str {
    if member.name.is_empty() {
        &member.address
    } else {
        &member.name
    }
}

async fn query(host: &K3sHost, access: &EtcdAccess) -> Result<Members> {
    let known: Option<Vec<String>> = StateDir::of(host).read_or_quarantine(MEMBERS_FILE)?;
    let mut others = access.endpoints.clone();
    others.extend(known.into_iter().flatten());

    let credentials = match &access.tls {
        Some(tls) => read_credentials(host, tls)?,
        None => EtcdCredentials::default(),
    };
    let first = access.local.as_ref().map(|local| &local.url);
    let first = first.or(others.first()).cloned().unwrap_or_default();
    others.retain(|url| *url != first);
    let client = EtcdClient::new(Arc::clone(host.connector()), credentials, None, others);

    let name = access.local.as_ref().and_then(|own| own.name.as_deref());
    let mut members = query_with(&client.with_local_url(&first), name).await?;
    if members.all.len() > 2 && !members.urls.iter().any(|url| is_remote(url)) {
        return Err(Error::failed(
            "the members advertise no client URL that another host can reach",
        ));
    }
    if access.local.is_none() {
        members.local = None;
    }
    Ok(members)
}

/// `name` identifies the local member if that member does not respond.
async fn query_with(client: &EtcdClient, name: Option<&str>) -> Result<Members> {
    let (list, status) = tokio::join!(client.list_members(), client.local_status());
    let list = list.map_err(|e| Error::failed(e.to_string()))?;
    let urls = list.iter().flat_map(|member| &member.client_urls);
    let urls = urls.cloned().collect();

    let named = list.iter().find(|member| Some(&*member.name) == name);
    let local = match status {
        Ok(status) => Some(status.health.id),
        Err(_) => named.map(|member| member.id),
    };
    let all = client.health_of(list, ETCD_HEALTH_TIMEOUT).await;
    Ok(Members { all, local, urls })
}

fn read_credentials(host: &Machine, tls: &EtcdTls) -> Result<EtcdCredentials> {
    let read = |path: &std::path::Path| {
        let context = format!("cannot read {}", path.display());
        host.fs.read_to_string(path).context(context)
    };
    Ok(EtcdCredentials {
        ca: read(&tls.ca_file)?,
        certificate: read(&tls.cert_file)?,
        key: read(&tls.key_file)?,
    })
}

fn remember_urls(host: &Machine, urls: &[String]) -> Result<()> {
    let state_dir = StateDir::of(host);
    let known: Option<Vec<String>> = state_dir.read_or_quarantine(MEMBERS_FILE)?;
    if known.as_deref() == Some(urls) {
        return Ok(());
    }
    state_dir.write_json(MEMBERS_FILE, &urls)
}
