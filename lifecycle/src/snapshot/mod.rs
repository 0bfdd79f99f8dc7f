//! Snapshots of etcd and the restore from one, on this host: for the commands and for
//! `smartup node` alike.

mod backup;
mod report;
pub(crate) mod schedule;
mod sealed_archive;
pub mod store;
mod token_store;

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use cluster::{AgeRecipient, ApiHost, HostOptions, JoinTicket, JoinToken, NodeName, Role};
use engine::{Error, ErrorReason, Host, HostLock, Result, StepPlan, read_optional, run_plans};
use fleet::protocol::WireSecret;
use k3s::restore::{
    ArchiveDataStep, ClusterResetStep, RestoreMarker, RestoreStage, StopUnitStep, WriteMarkerStep,
    check_server_flag, old_data, remove_rejoin_drop_in, restore_env_step, write_rejoin_drop_in,
};
use k3s::{
    EtcdSnapshot, ImageSources, Installation, KeptSetting, Quorum, SnapshotFile, SnapshotName,
};
use kube::Client;

pub(crate) use backup::preview_backup;
pub use backup::{BackupReport, back_up, cluster_digits, newest_snapshots, start_new_lineage};
pub use report::{
    FittingToken, FoundSnapshot, ListedSnapshot, RestoreResult, RestoreState, TokenKeeping,
};
pub use schedule::{load_schedule, schedule_plan};
pub use sealed_archive::{OpenedSnapshot, open_snapshot};
pub use token_store::{KeptToken, SnapshotTokensStep};

use crate::disruption::acquire_cluster_lease;
use crate::membership::Membership;
use crate::setup::{HostSetup, SetupParts, SetupRequest, VrrpChoice};
use crate::ticket::issue_tickets;

fn own_membership() -> Result<Membership> {
    Membership::load()?.ok_or_else(|| {
        Error::refused("smartup has not set up this host")
            .hint("run `smartup apply` from your workstation, or run `smartup init` on this host")
    })
}

/// Membership of this server.
///
/// # Errors
/// Refuses if this host is not a server with etcd.
pub fn server_membership() -> Result<Membership> {
    let membership = own_membership()?;
    if membership.role == Role::Agent {
        return Err(
            Error::refused("this host is an agent node and does not run etcd")
                .hint("run the command on a server"),
        );
    }
    require_etcd()?;
    Ok(membership)
}

/// Refuses on a server whose datastore is SQLite. During a restore, a server can lack etcd data.
fn require_etcd() -> Result<()> {
    if Installation::of_role(Role::Server).uses_sqlite() && RestoreMarker::load()?.is_none() {
        return Err(Error::refused(
            "this operation requires etcd, but the datastore of k3s is SQLite",
        )
        .hint("run `smartup apply` to migrate the datastore to etcd"));
    }
    Ok(())
}

/// The token that this server's k3s has.
pub(crate) fn own_token() -> Result<Option<JoinToken>> {
    let Some(file) = read_optional(&k3s::paths::node_token())? else {
        return Ok(None);
    };
    Ok(Some(JoinToken::parse(&String::from_utf8_lossy(
        &file.content,
    ))?))
}

/// Takes a snapshot, and keeps the token with it, encrypted for these recipients, or else for those
/// that this server was told.
///
/// # Errors
/// When k3s cannot take one, or something cannot be written.
pub async fn save_snapshot(
    name: &SnapshotName,
    recipients: &[AgeRecipient],
) -> Result<ListedSnapshot> {
    let membership = server_membership()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    save_with_token(&membership, name, recipients).await
}

/// The same for an operation that has the host's lock.
///
/// # Errors
/// As [`save_snapshot`].
pub(crate) async fn save_with_token(
    membership: &Membership,
    name: &SnapshotName,
    recipients: &[AgeRecipient],
) -> Result<ListedSnapshot> {
    let token = require_own_token()?;
    engine::audit_changes();
    let snapshot = k3s::save_snapshot(name, membership.port).await?;
    let recipients = or_saved(recipients, membership);
    let token = token_store::store_token(&snapshot.path, &token, recipients)?;
    token_store::tidy_tokens(&k3s::snapshot_folder()?, &membership.snapshot_recipients)?;
    Ok(ListedSnapshot { snapshot, token })
}

fn require_own_token() -> Result<JoinToken> {
    own_token()?.ok_or_else(|| {
        Error::failed(format!(
            "k3s has not written {} yet",
            k3s::paths::node_token().display()
        ))
        .hint("wait until k3s is ready (see `smartup status --local`), and try again")
    })
}

/// Runs the checks of [`save_snapshot`], and returns the change that saving would make.
pub(crate) fn preview_save(name: &SnapshotName) -> Result<Vec<String>> {
    server_membership()?;
    require_own_token()?;
    Ok(vec![format!(
        "save a snapshot with the prefix {} in {}",
        String::from(name.clone()),
        k3s::snapshot_folder()?.display()
    )])
}

fn or_saved<'a>(given: &'a [AgeRecipient], membership: &'a Membership) -> &'a [AgeRecipient] {
    if given.is_empty() {
        &membership.snapshot_recipients
    } else {
        given
    }
}

/// Keeps the token that the cluster has had until now with each snapshot that has none beside it:
/// k3s's own ones, which nobody could restore without. For whom it is encrypted: as with
/// [`save_snapshot`].
///
/// # Errors
/// When it cannot be written.
pub fn keep_token_of_snapshots(
    token: &JoinToken,
    recipients: &[AgeRecipient],
    membership: &Membership,
) -> Result<()> {
    let recipients = or_saved(recipients, membership);
    for snapshot in k3s::list_snapshots()? {
        if KeptToken::of(&snapshot.path)?.keeping() == TokenKeeping::None {
            token_store::store_token(&snapshot.path, token, recipients)?;
        }
    }
    token_store::tidy_tokens(&k3s::snapshot_folder()?, &membership.snapshot_recipients)
}

/// The snapshots on this host, and how their tokens are kept.
///
/// # Errors
/// When they cannot be read.
pub fn list_snapshots() -> Result<Vec<ListedSnapshot>> {
    server_membership()?;
    k3s::list_snapshots()?
        .into_iter()
        .map(|s| {
            Ok(ListedSnapshot {
                token: KeptToken::of(&s.path)?.keeping(),
                snapshot: s,
            })
        })
        .collect()
}

/// Examines what a restore of this snapshot would find here. Changes nothing.
///
/// # Errors
/// When this host cannot be looked at.
pub async fn examine_restore(
    host: &Host,
    snapshot: &str,
    token: Option<&JoinToken>,
) -> Result<RestoreState> {
    let saved = Membership::load()?;
    let role = saved.as_ref().map(|m| m.role);
    let mut fixed_settings = Vec::new();
    if role == Some(Role::Server) {
        require_etcd()?;
        check_server_flag()?;
        fixed_settings.extend(KeptSetting::ALL);
        fixed_settings.retain(|setting| setting.require_changeable(Role::Server).is_err());
    }
    let running = match role {
        Some(role) => host.systemd.is_running(&k3s::paths::unit(role)).await?,
        None => false,
    };
    let members = if role == Some(Role::Server) && running {
        k3s::etcd_members().await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let own = saved
        .as_ref()
        .map(|m| m.node_ip.to_string())
        .unwrap_or_default();
    let others = members
        .iter()
        .filter(|m| !m.learner && m.is_healthy() && m.address != own);
    Ok(RestoreState {
        node: match &saved {
            Some(membership) => membership.node_name(&host.facts)?,
            None => k3s::node_name(&host.facts)?,
        },
        role,
        running,
        quorum: (!members.is_empty()).then(|| Quorum::of(&members)),
        healthy: others.map(|m| m.name.clone()).collect(),
        marker: RestoreMarker::load()?,
        fixed_settings,
        found: match (role, EtcdSnapshot::find(snapshot)) {
            (Some(Role::Server), Ok(found)) => Some(examine_snapshot(found, token)?),
            (_, Err(e)) if e.kind != engine::ErrorKind::Invalid => return Err(e),
            _ => None,
        },
    })
}

fn examine_snapshot(snapshot: EtcdSnapshot, given: Option<&JoinToken>) -> Result<FoundSnapshot> {
    let kept = KeptToken::of(&snapshot.path)?;
    let read = SnapshotFile::read(&snapshot.path);
    let own = own_token()?;
    let plain = if let KeptToken::Plain(token) = &kept {
        Some(token)
    } else {
        None
    };
    let (error, token) = match &read {
        Ok(file) => (None, fitting_token(file, given, plain, own.as_ref())),
        Err(e) => (Some(e.chain()), FittingToken::None),
    };
    let fitting = match token {
        FittingToken::Provided => given,
        FittingToken::Stored => plain,
        FittingToken::Current => own.as_ref(),
        FittingToken::None => None,
    };
    let same_cluster = match (&read, fitting) {
        (Ok(file), Some(token)) => file.belongs_to_this_cluster(&snapshot.path, token)?,
        _ => false,
    };
    let changed_settings = match (&read, fitting) {
        (Ok(file), Some(token)) => find_changes(file, &snapshot.path, token, own.as_ref())?,
        _ => Vec::new(),
    };
    let encrypted_token = if let KeptToken::Sealed(text) = kept {
        Some(text)
    } else {
        None
    };
    Ok(FoundSnapshot {
        encrypted_secrets: read.is_ok_and(|file| file.encrypted_secrets),
        snapshot,
        error,
        token,
        same_cluster,
        encrypted_token,
        changed_settings,
    })
}

/// Returns the settings in which the snapshot differs from this server. `token` is the server token
/// of the snapshot, and `own` is the current server token.
fn find_changes(
    file: &SnapshotFile,
    path: &Path,
    token: &JoinToken,
    own: Option<&JoinToken>,
) -> Result<Vec<KeptSetting>> {
    let settings = k3s::effective_settings(Role::Server)?;
    let own_agent = settings.agent_token()?.map(|text| JoinToken::parse(&text));
    let own_agent = own_agent.transpose()?;
    let differs = |new: &JoinToken, old: Option<&JoinToken>| {
        old.is_none_or(|old| old.password() != new.password())
    };
    let mut changes = Vec::new();
    if differs(token, own) {
        changes.push(KeptSetting::Token);
    }
    // Without an agent token, agent nodes use the server token.
    if let Some(agent) = file.agents_secret(path, token)?
        && differs(&agent, own_agent.as_ref().or(own))
    {
        changes.push(KeptSetting::AgentToken);
    }
    if file.encrypted_secrets != settings.is_true("secrets-encryption") {
        changes.push(KeptSetting::SecretsEncryption);
    }
    Ok(changes)
}

/// The token that is the snapshot's. Where the file does not tell, the nearest is taken.
fn fitting_token(
    file: &SnapshotFile,
    given: Option<&JoinToken>,
    kept: Option<&JoinToken>,
    own: Option<&JoinToken>,
) -> FittingToken {
    let all = match given {
        Some(token) => vec![(FittingToken::Provided, Some(token))],
        None => vec![(FittingToken::Stored, kept), (FittingToken::Current, own)],
    };
    all.into_iter()
        .find(|(_, token)| token.is_some_and(|token| file.accepts_token(token) != Some(false)))
        .map_or(FittingToken::None, |(which, _)| which)
}

/// Stops k3s on this server, until another one has been restored.
///
/// # Errors
/// Refused when another operation is under way; when k3s does not stop.
pub async fn stop_for_restore(host: &Host) -> Result<Vec<String>> {
    server_membership()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    if let Ok(client) = k3s::api_client(Path::new(k3s::paths::KUBECONFIG), None).await {
        nothing_else(host, &client).await?;
    }
    let mut plan = StepPlan::default();
    plan.push(WriteMarkerStep(RestoreMarker::begin_now(
        RestoreStage::Stopped,
    )));
    plan.push(StopUnitStep {
        unit: k3s::paths::unit(Role::Server),
    });
    run_plans(host, &[&plan]).await?;
    Ok(vec![format!(
        "{}: stopped k3s",
        k3s::node_name(&host.facts)?
    )])
}

/// Checks, where the API answers, that no other operation of smartup's is under way.
async fn nothing_else(host: &Host, client: &Client) -> Result<()> {
    let lease = acquire_cluster_lease(host, client, "restoring a snapshot");
    match tokio::time::timeout(Duration::from_secs(30), lease).await {
        Ok(Ok(lease)) => {
            lease.release().await;
            Ok(())
        }
        Ok(Err(e)) if e.kind == engine::ErrorKind::Refused => Err(e),
        // A restore must also work if the damaged data makes the API deny the request.
        Ok(Err(e)) if !e.is(ErrorReason::ApiUnavailable) => {
            let what = format!(
                "continuing without the Lease that blocks other smartup \
                operations: {}",
                e.chain()
            );
            host.reporter.warn(what, None);
            Ok(())
        }
        Ok(Err(_)) | Err(_) => Ok(()),
    }
}

/// Request that sets this host up as it was, in its new place in the cluster.
fn rejoin_request(membership: &Membership, first: bool, token: Option<JoinToken>) -> SetupRequest {
    SetupRequest {
        options: HostOptions {
            witness: membership.witness,
            port: Some(membership.port),
            interface: Some(membership.interface.clone()),
            node_ip: Some(membership.node_ip),
            runtime: Some(membership.runtime),
            ..HostOptions::new(membership.role, membership.api.clone())
        },
        first,
        token,
        vrrp: VrrpChoice::Own {
            auth: None,
            unicast: Vec::new(),
        },
        etcd: None,
        snapshot_schedule: None,
        cluster_k3s: None,
        agent_token: None,
        images: ImageSources::default(),
        declarative: false,
        payload: cluster::HostPayload::default(),
        adds_vip_san: false,
    }
}

/// Restores this server: a cluster of one, with the data of the snapshot. All other servers must
/// have been stopped. `servers` contains the addresses of the servers that rejoin afterwards.
///
/// # Errors
/// Refused when another server serves the cluster, or no token goes with the snapshot; invalid when
/// the snapshot is none.
pub async fn restore_snapshot(
    host: &Host,
    snapshot: &str,
    token: Option<JoinToken>,
    servers: &[IpAddr],
    last: bool,
) -> Result<RestoreResult> {
    let membership = server_membership()?;
    if membership.witness {
        return Err(Error::refused(
            "cannot restore on a witness (etcd-only server): the restored cluster would have no \
             API server",
        )
        .hint(
            "this host runs only etcd. Restore on a server that also runs the Kubernetes API, \
             then run `smartup snapshot rejoin` on this host",
        ));
    }
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let seen = examine_restore(host, snapshot, token.as_ref()).await?;
    if let Some(found) = &seen.found {
        found.check_settings(&seen)?;
    }
    let found = EtcdSnapshot::find(snapshot)?;
    let Some(FoundSnapshot {
        error: None,
        token: fit,
        encrypted_secrets,
        ..
    }) = seen.found
    else {
        SnapshotFile::read(&found.path)?;
        return Err(Error::failed(format!(
            "cannot restore {}",
            found.path.display()
        )));
    };
    let token = match (fit, token, KeptToken::of(&found.path)?) {
        (FittingToken::Provided, Some(token), _)
        | (FittingToken::Stored, _, KeptToken::Plain(token)) => Some(token),
        (FittingToken::Current, ..) => own_token()?,
        _ => None,
    };
    let token = token.ok_or_else(|| report::no_token(&found.path))?;
    check_alone(host, &membership, &seen).await?;

    let whole = RestoreStage::Restored {
        snapshot: found.path.clone(),
    };
    let begun = RestoreStage::Restoring {
        snapshot: found.path.clone(),
    };
    let mark = match seen.marker {
        Some(mark) if mark.stage == whole || mark.stage == begun => mark,
        _ => {
            ClusterResetStep::forget_earlier_run(host).await?;
            RestoreMarker::begin_now(begun)
        }
    };
    let (at, through) = (mark.started_at, mark.stage == whole);
    // the first server's token is the bare secret: its CA is the one in the snapshot
    let bare = JoinToken::parse(token.password())?;
    let mut before = StepPlan::default();
    if !through {
        let agent_token = SnapshotFile::read(&found.path)?.agents_secret(&found.path, &bare)?;
        before.push(WriteMarkerStep(mark));
        before.push(StopUnitStep {
            unit: k3s::paths::unit(Role::Server),
        });
        before.append(restore_env_step(
            true,
            Some(bare.clone()),
            agent_token,
            Some(encrypted_secrets),
        ));
        before.push(ClusterResetStep {
            snapshot: found.path.clone(),
            encrypted_secrets,
        });
    }
    run_plans(host, &[&before]).await?;
    let setup = HostSetup::resolve(host, rejoin_request(&membership, true, Some(bare))).await?;
    let SetupParts {
        prepare,
        start,
        api,
        node,
        ..
    } = setup.plan_parts(host).await?;
    run_plans(host, &[&prepare, &start, &api, &node]).await?;
    start_new_lineage().await?;
    if last {
        RestoreMarker::clear()?;
    }
    let name = k3s::node_name(&host.facts)?;
    Ok(RestoreResult {
        changes: vec![if through {
            format!(
                "{name}: resumed and completed the interrupted restore from {}",
                found.path.display()
            )
        } else {
            format!("{name}: restored from {}", found.path.display())
        }],
        old_data_dirs: old_data(at),
        tickets: issue_tickets(&setup.membership, servers).await?,
    })
}

/// Checks that no other server still runs the old cluster. Both clusters would use one API address
/// and the same agents.
async fn check_alone(host: &Host, membership: &Membership, seen: &RestoreState) -> Result<()> {
    if !seen.healthy.is_empty() {
        return Err(other_servers_error(format!(
            "cannot restore while other etcd members are running: {}",
            seen.healthy.join(", ")
        )));
    }
    let is_served_elsewhere = match membership.vip() {
        Some(_) if membership.holds_vip(&engine::HostFacts::gather().await?) => false,
        Some(vip) => {
            let connection = tokio::net::TcpStream::connect((vip.addr(), membership.port.get()));
            let connection = tokio::time::timeout(Duration::from_secs(2), connection).await;
            connection.is_ok_and(|result| result.is_ok())
        }
        // A load balancer accepts connections even if no server is running. If the local API is
        // ready, the response through the endpoint could come from this server.
        None => {
            let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
            let own = ApiHost::Ip(membership.node_ip).url(membership.port);
            let endpoint = membership.api_url();
            let is_ready_here = seen.running && k3s::check_api(kubeconfig, &own).await.is_ok();
            !is_ready_here && k3s::check_api(kubeconfig, &endpoint).await.is_ok()
        }
    };
    if is_served_elsewhere {
        return Err(other_servers_error(format!(
            "cannot restore on {} while another server is serving the API at {}",
            k3s::node_name(&host.facts)?,
            membership.api.host()
        )));
    }
    Ok(())
}

/// Refusal of a restore beside other servers that run.
fn other_servers_error(what: String) -> Error {
    Error::refused(what).hint("run `smartup snapshot stop` on every other server first")
}

/// Brings this host into the restored cluster: a server's old data is set aside, and it joins; an
/// agent starts anew.
///
/// # Errors
/// Refused on a server that was not stopped for a restore; when the cluster does not take it.
pub async fn rejoin_cluster(
    host: &Host,
    ticket: Option<JoinTicket>,
    last: bool,
) -> Result<Vec<String>> {
    let membership = own_membership()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let name = k3s::node_name(&host.facts)?;
    let setup = rejoin_setup(host, &membership, ticket).await?;
    if membership.role == Role::Agent {
        if Installation::is_adopted() && !accepts_own_agent_token(&setup).await? {
            let plan = k3s::token_step(Role::Agent, setup.k3s.token.clone(), None);
            run_plans(host, &[&plan]).await?;
        }
        engine::mark_changed(&k3s::paths::unit(Role::Agent))?;
        return settle_in(host, &setup)
            .await
            .map(|()| vec![format!("{name}: restarted k3s")]);
    }
    let mark = stopped_marker(&name)?;
    let folder = ArchiveDataStep::archive_folder(mark.started_at);
    if mark.stage == RestoreStage::Stopped {
        let joined = setup.k3s.join_target().ask_cluster(Role::Server).await?;
        k3s::check_etcd_access(&setup.k3s).await?;
        let here = read_optional(&k3s::paths::server_ca())?;
        let identity = here.is_none_or(|ca| ca.content.trim_ascii() != joined.ca.trim_ascii());
        let mut before = StepPlan::default();
        before.push(StopUnitStep {
            unit: k3s::paths::unit(Role::Server),
        });
        before.append(restore_env_step(
            false,
            Some(setup.k3s.token.clone()),
            joined.agent_token.or_else(|| setup.k3s.agent_token.clone()),
            joined.secrets_encryption,
        ));
        before.push(ArchiveDataStep { identity });
        run_plans(host, &[&before]).await?;
    }
    write_rejoin_drop_in(host, &membership.api_url()).await?;
    settle_in(host, &setup).await?;
    remove_rejoin_drop_in(host).await?;
    if last {
        RestoreMarker::clear()?;
    } else {
        RestoreMarker {
            started_at: mark.started_at,
            stage: RestoreStage::Rejoined,
        }
        .save()?;
    }
    Ok(vec![format!(
        "{name}: rejoined the cluster (previous data moved to {})",
        folder.display()
    )])
}

/// True if the restored cluster accepts the token that this agent node already has. An adopted
/// agent node keeps such a token, because smartup cannot change a token on the command line.
async fn accepts_own_agent_token(setup: &HostSetup) -> Result<bool> {
    let Some(text) = k3s::effective_settings(Role::Agent)?.token()? else {
        return Ok(false);
    };
    let mut target = setup.k3s.join_target();
    target.token = JoinToken::parse(&text)?;
    match target.ask_cluster(Role::Agent).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind == engine::ErrorKind::Invalid => Ok(false),
        Err(e) => Err(e),
    }
}

/// Runs the checks of [`rejoin_cluster`], and returns the changes that rejoining would make.
pub(crate) async fn preview_rejoin(host: &Host, ticket: Option<JoinTicket>) -> Result<Vec<String>> {
    let membership = own_membership()?;
    let setup = rejoin_setup(host, &membership, ticket).await?;
    let mut changes = Vec::new();
    if membership.role == Role::Server {
        let marker = stopped_marker(&k3s::node_name(&host.facts)?)?;
        if marker.stage == RestoreStage::Stopped {
            setup.k3s.join_target().ask_cluster(Role::Server).await?;
            k3s::check_etcd_access(&setup.k3s).await?;
            let directory = ArchiveDataStep::archive_folder(marker.started_at);
            changes.push(format!("move the etcd data to {}", directory.display()));
        }
    }
    changes.push("restart k3s and join the restored cluster".into());
    Ok(changes)
}

/// Returns the setup with which this host rejoins. Fails if the host has no token.
async fn rejoin_setup(
    host: &Host,
    membership: &Membership,
    ticket: Option<JoinTicket>,
) -> Result<HostSetup> {
    let mut setup = HostSetup::resolve(host, rejoin_request(membership, false, None)).await?;
    if let Some(ticket) = ticket {
        setup.accept_ticket(ticket)?;
    }
    if setup.awaits_ticket {
        return Err(
            Error::invalid("this host has no token for the restored cluster").hint(format!(
                "run `smartup token create --role {}` on the restored server, and then `smartup \
                 snapshot rejoin --join-token-file FILE` on this host",
                membership.role
            )),
        );
    }
    Ok(setup)
}

/// Returns the restore marker of this server. Refuses if the server was not stopped for a restore.
fn stopped_marker(name: &NodeName) -> Result<RestoreMarker> {
    RestoreMarker::load()?
        .filter(|m| {
            matches!(
                m.stage,
                RestoreStage::Stopped | RestoreStage::Archived | RestoreStage::Rejoined
            )
        })
        .ok_or_else(|| {
            Error::refused(format!(
                "cannot rejoin {name}: the server was not stopped with `smartup snapshot stop`"
            ))
            .hint(
                "if you restored a snapshot on another server, run `smartup snapshot stop` on \
                 this host first",
            )
        })
}

async fn settle_in(host: &Host, setup: &HostSetup) -> Result<()> {
    let parts = setup.plan_parts(host).await?;
    run_plans(host, &parts.all()).await
}

/// The restore is through. Forgets nodes that are new hosts now: their passwords would be refused.
///
/// # Errors
/// When the API does not do it.
pub async fn finish_restore(host: &Host, forget: &[NodeName]) -> Result<Vec<String>> {
    let mut done = Vec::new();
    if !forget.is_empty() {
        let client = k3s::api_client(Path::new(k3s::paths::KUBECONFIG), None).await?;
        for name in forget {
            if k3s::delete_node_with_password(host, &client, name.as_str()).await? {
                done.push(format!("deleted node {name} and its node password Secret"));
            }
        }
    }
    remove_rejoin_drop_in(host).await?;
    RestoreMarker::clear()?;
    Ok(done)
}

/// A secret that came as text.
///
/// # Errors
/// When it is no token.
pub fn parse_token(secret: Option<WireSecret>) -> Result<Option<JoinToken>> {
    Ok(secret.map(|s| JoinToken::parse(&s.0)).transpose()?)
}
