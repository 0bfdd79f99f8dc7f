//! Restores this host from an etcd snapshot, or rejoins this host to a restored cluster.

mod other_servers;

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use config::{HostOptions, HostSettings, JoinCredentials, JoinToken, NodeName, Role};
use k3s::restore::{
    ArchiveDataStep, ClusterResetStep, RestoreMarker, RestoreStage, StopUnitStep, WriteMarkerStep,
    check_server_flag, old_data, remove_rejoin_drop_in, restore_env_step, write_rejoin_drop_in,
};
use k3s::{EtcdSnapshot, ImageSources, K3sHost, KeptSetting, SnapshotFile};
use k3s_safety::restore::OtherMembers;
use kube::Client;
use remote::protocol::WireFailure;
use system::{Error, ErrorReason, Host, HostLock, Machine, Result, StepPlan, run_plans};
use updates_installer::life_cycle::stop_after_restore;

use crate::disruption::acquire_cluster_lease;
use crate::lock::lock_for_changes;
use crate::membership::Membership;
use crate::secrets::join_token::issue_tokens_for_all_roles;
use crate::setup::{HostSetup, SetupParts, SetupRequest, VrrpChoice};
use crate::snapshot::{
    FoundSnapshot, MatchingToken, RestoreResult, RestoreState, StoredToken, own_membership,
    own_token, require_etcd, server_membership, start_new_lineage, token_mismatch_error,
};

/// Returns the state of this host and of the snapshot before a restore. Changes nothing.
///
/// # Errors
/// Fails if the state of this host cannot be read.
pub async fn examine_restore(
    k3s: &K3sHost,
    host: &Host,
    snapshot: &str,
    token: Option<&JoinToken>,
) -> Result<RestoreState> {
    let saved = Membership::load(k3s)?;
    let role = saved.as_ref().map(|m| m.role);

    // A host that smartup has not set up can also run k3s.
    let running = match role.or_else(|| Some(k3s.installation()?.role)) {
        Some(role) => {
            host.systemd
                .is_running(&k3s::paths::unit(k3s, role))
                .await?
        }
        None => false,
    };

    let mut fixed_settings = Vec::new();
    let (mut quorum, mut others) = (None, OtherMembers::LocalDown);
    let mut settings_error = None;
    // An agent node restarts last, so its settings must not block the repair of the servers.
    if let Some(server) = &saved
        && server.role == Role::Server
    {
        require_etcd(k3s)?;
        check_server_flag(k3s)?;
        fixed_settings.extend(KeptSetting::ALL);
        fixed_settings.retain(|setting| setting.require_changeable(k3s, Role::Server).is_err());

        (quorum, others) = other_servers::observe(k3s, host, server, &[]).await?;

        let request = rejoin_request(server, false, None);
        settings_error = Box::pin(HostSetup::resolve(k3s, host, request)).await.err();
    }

    Ok(RestoreState {
        node: match &saved {
            Some(membership) => membership.node_name(k3s)?,
            None => k3s.node_name()?,
        },
        role,
        running,
        quorum,
        others,
        marker: RestoreMarker::load(k3s)?,
        fixed_settings,
        settings_error: settings_error.as_ref().map(WireFailure::from),
        found: match (role, EtcdSnapshot::find(k3s, snapshot)) {
            (Some(Role::Server), Ok(found)) => Some(examine_snapshot(k3s, found, token)?),
            (_, Err(e)) if e.kind != system::ErrorKind::Invalid => return Err(e),
            _ => None,
        },
    })
}

fn examine_snapshot(
    k3s: &K3sHost,
    snapshot: EtcdSnapshot,
    provided: Option<&JoinToken>,
) -> Result<FoundSnapshot> {
    let stored = StoredToken::of(k3s, &snapshot.path)?;
    let read = SnapshotFile::read(k3s, &snapshot.path);
    let own = own_token(k3s)?;

    let plain = if let StoredToken::Plain(token) = &stored {
        Some(token)
    } else {
        None
    };
    let (error, token) = match &read {
        Ok(file) => (
            None,
            find_matching_token(file, provided, plain, own.as_ref()),
        ),
        Err(e) if e.kind == system::ErrorKind::Invalid => (Some(e.chain()), MatchingToken::None),
        Err(e) => return Err(e.clone()),
    };

    let matching = match token {
        MatchingToken::Provided => provided,
        MatchingToken::Stored => plain,
        MatchingToken::Current => own.as_ref(),
        MatchingToken::None => None,
    };

    let same_cluster = match (&read, matching) {
        (Ok(file), Some(token)) => file.belongs_to_this_cluster(k3s, &snapshot.path, token)?,
        _ => false,
    };
    let changed_settings = match (&read, matching) {
        (Ok(file), Some(token)) => find_changes(k3s, file, &snapshot.path, token, own.as_ref())?,
        _ => Vec::new(),
    };

    let encrypted_token = if let StoredToken::Sealed(text) = stored {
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
    k3s: &K3sHost,
    file: &SnapshotFile,
    path: &Path,
    token: &JoinToken,
    own: Option<&JoinToken>,
) -> Result<Vec<KeptSetting>> {
    let settings = k3s::effective_settings(k3s, Role::Server)?;
    let own_agent = settings
        .agent_token(k3s)?
        .map(|text| JoinToken::parse(&text))
        .transpose()?;
    let differs = |new: &JoinToken, old: Option<&JoinToken>| {
        old.is_none_or(|old| old.password() != new.password())
    };

    let mut changes = Vec::new();
    if differs(token, own) {
        changes.push(KeptSetting::Token);
    }
    // Without an agent token, agent nodes use the server token.
    if let Some(agent) = file.stored_agent_token(k3s, path, token)?
        && differs(&agent, own_agent.as_ref().or(own))
    {
        changes.push(KeptSetting::AgentToken);
    }
    if file.encrypted_secrets != settings.is_true("secrets-encryption") {
        changes.push(KeptSetting::SecretsEncryption);
    }

    Ok(changes)
}

/// Returns which server token matches the snapshot. If a token is provided, only that token is
/// checked. If the snapshot contains no token hash, the stored token takes precedence over the
/// current token.
fn find_matching_token(
    file: &SnapshotFile,
    provided: Option<&JoinToken>,
    stored: Option<&JoinToken>,
    own: Option<&JoinToken>,
) -> MatchingToken {
    let candidates = match provided {
        Some(token) => vec![(MatchingToken::Provided, Some(token))],
        None => vec![
            (MatchingToken::Stored, stored),
            (MatchingToken::Current, own),
        ],
    };
    candidates
        .into_iter()
        .find(|(_, token)| token.is_some_and(|token| file.accepts_token(token) != Some(false)))
        .map_or(MatchingToken::None, |(source, _)| source)
}

/// Stops k3s on this server until another server has been restored. Returns a description of each
/// change.
///
/// # Errors
/// Refuses if another operation is in progress. Fails if k3s does not stop.
pub async fn stop_for_restore(k3s: &K3sHost, host: &Host) -> Result<Vec<String>> {
    server_membership(k3s)?;
    let _lock = lock_for_changes(k3s, HostLock::PATH)?;
    if let Ok(client) = k3s::api_client(k3s, Path::new(k3s::paths::KUBECONFIG), None).await {
        check_no_other_operation(k3s, host, &client).await?;
    }
    if k3s
        .dry_run
        .skips("stop k3s until this server rejoins the restored cluster")
    {
        return Ok(Vec::new());
    }

    let mut plan = StepPlan::default();
    plan.push(WriteMarkerStep(RestoreMarker::begin_now(
        k3s,
        RestoreStage::Stopped,
    )));
    plan.push(StopUnitStep {
        unit: k3s::paths::unit(k3s, Role::Server),
    });
    run_plans(host, &[&plan]).await?;
    Ok(vec![format!("{}: stopped k3s", k3s.node_name()?)])
}

/// Refuses if another smartup operation is in progress. The check is skipped if the API is
/// unavailable.
async fn check_no_other_operation(k3s: &K3sHost, host: &Host, client: &Client) -> Result<()> {
    let lease = acquire_cluster_lease(k3s, host, client, "restoring a snapshot");
    match tokio::time::timeout(Duration::from_secs(30), lease).await {
        Ok(Ok(lease)) => {
            lease.release().await;
            Ok(())
        }
        Ok(Err(e)) if e.kind == system::ErrorKind::Refused => Err(e),
        // A restore must also work if the damaged data makes the API deny the request.
        Ok(Err(e)) if !e.is(ErrorReason::ApiUnavailable) => {
            let description = format!(
                "continuing without the Lease that blocks other smartup \
                operations: {}",
                e.chain()
            );
            host.reporter.warn(description, None);
            Ok(())
        }
        Ok(Err(_)) | Err(_) => Ok(()),
    }
}

/// Returns the request that sets up this host with its recorded options after a restore. `first` is
/// true for the server on which the snapshot was restored.
fn rejoin_request(membership: &Membership, first: bool, token: Option<JoinToken>) -> SetupRequest {
    // The setup keeps the other recorded settings. An outdated runtime would be refused.
    let settings = HostSettings {
        interface: Some(membership.interface.clone()),
        ..HostSettings::default()
    };

    SetupRequest {
        options: HostOptions {
            witness: membership.witness,
            port: Some(membership.port),
            settings,
            node_ip: Some(membership.node_ip),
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
        payload: config::HostPayload::default(),
        adds_vip_san: false,
    }
}

/// Restores this server from a snapshot as a cluster with one member. All other servers must have
/// been stopped. `servers` contains the addresses of the servers that rejoin afterwards. Returns
/// `None` in a dry run.
///
/// # Errors
/// Refuses if another server still serves the cluster, or if no server token matches the snapshot.
/// Returns `Invalid` if the file is not a snapshot.
pub async fn restore_snapshot(
    k3s: &K3sHost,
    host: &Host,
    snapshot: &str,
    token: Option<JoinToken>,
    servers: &[IpAddr],
) -> Result<Option<RestoreResult>> {
    let membership = server_membership(k3s)?;
    refuse_witness(&membership)?;
    let _lock = lock_for_changes(k3s, HostLock::PATH)?;

    let state = examine_restore(k3s, host, snapshot, token.as_ref()).await?;
    if let Some(found) = &state.found {
        found.check_settings(&state)?;
    }

    let found = EtcdSnapshot::find(k3s, snapshot)?;
    let Some(FoundSnapshot {
        error: None,
        token: token_source,
        encrypted_secrets,
        ..
    }) = state.found
    else {
        SnapshotFile::read(k3s, &found.path)?;
        return Err(Error::failed(format!(
            "cannot restore {}",
            found.path.display()
        )));
    };

    let token = snapshot_token(k3s, &found.path, token_source, token)?;

    // After the cluster reset, a running server belongs to the restored cluster.
    let restored = RestoreStage::Restored {
        snapshot: found.path.clone(),
    };
    let is_restored = state.marker.as_ref().is_some_and(|m| m.stage == restored);
    let path = found.path.display();
    let change = if is_restored {
        format!("resume the interrupted restore (etcd is already restored from {path})")
    } else {
        format!("stop k3s, archive the old etcd data, restore {path}, and start k3s")
    };

    // A dry run has not stopped the other servers, so the next check does not apply.
    if k3s.dry_run.skips(change) {
        return Ok(None);
    }

    if !is_restored {
        other_servers::require_stopped(k3s, host, &membership, servers).await?;
    }

    let marker = resume_or_begin_restore(host, &found.path, state.marker).await?;
    let started_at = marker.started_at;

    // The first server uses the token without a CA hash, because the CA comes from the snapshot.
    let bare_token = JoinToken::parse(token.password())?;
    let before = if is_restored {
        StepPlan::default()
    } else {
        cluster_reset_plan(k3s, &found.path, marker, &bare_token, encrypted_secrets)?
    };
    run_plans(host, &[&before]).await?;

    let setup = HostSetup::resolve(
        k3s,
        host,
        rejoin_request(&membership, true, Some(bare_token)),
    )
    .await?;
    let SetupParts {
        prepare,
        start,
        api,
        node,
        ..
    } = setup.plan_parts(host).await?;
    run_plans(host, &[&prepare, &start, &api]).await?;
    let connect = async || k3s::api_client(k3s, Path::new(k3s::paths::KUBECONFIG), None).await;
    let suspension = stop_after_restore(connect).await;
    run_plans(host, &[&node]).await?;

    start_new_lineage(k3s).await?;

    let name = k3s.node_name()?;
    let change = if is_restored {
        format!("{name}: resumed and completed the interrupted restore from {path}")
    } else {
        format!("{name}: restored from {path}")
    };
    Ok(Some(RestoreResult {
        changes: [change].into_iter().chain(suspension).collect(),
        old_data_dirs: old_data(k3s, started_at)?,
        join_tokens: issue_tokens_for_all_roles(k3s, &setup.membership, servers).await?,
    }))
}

/// Refuses a restore on a witness, which cannot serve the Kubernetes API.
fn refuse_witness(membership: &Membership) -> Result<()> {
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
    Ok(())
}

/// Returns the server token of a snapshot, from the location that `source` names. Refuses if no
/// token matches the snapshot.
fn snapshot_token(
    k3s: &K3sHost,
    snapshot: &Path,
    source: MatchingToken,
    provided: Option<JoinToken>,
) -> Result<JoinToken> {
    let token = match (source, provided, StoredToken::of(k3s, snapshot)?) {
        (MatchingToken::Provided, Some(token), _)
        | (MatchingToken::Stored, _, StoredToken::Plain(token)) => Some(token),
        (MatchingToken::Current, ..) => own_token(k3s)?,
        _ => None,
    };
    token.ok_or_else(|| token_mismatch_error(snapshot))
}

/// Returns the restore marker for restoring `snapshot`. Reuses `existing` if that marker belongs to
/// an interrupted restore of the same snapshot. Otherwise, stops the cluster reset of any earlier
/// run and returns a new marker.
async fn resume_or_begin_restore(
    host: &Host,
    snapshot: &Path,
    existing: Option<RestoreMarker>,
) -> Result<RestoreMarker> {
    let restored = RestoreStage::Restored {
        snapshot: snapshot.to_owned(),
    };
    let restoring = RestoreStage::Restoring {
        snapshot: snapshot.to_owned(),
    };

    match existing {
        Some(marker) if marker.stage == restored || marker.stage == restoring => Ok(marker),
        _ => {
            ClusterResetStep::stop_earlier_run(host).await?;
            Ok(RestoreMarker::begin_now(host, restoring))
        }
    }
}

/// Returns the steps that write the restore marker, stop k3s and reset etcd to the snapshot.
/// `token` is the server token of the snapshot, without a CA hash.
fn cluster_reset_plan(
    k3s: &K3sHost,
    snapshot: &Path,
    marker: RestoreMarker,
    token: &JoinToken,
    encrypted_secrets: bool,
) -> Result<StepPlan> {
    let agent_token =
        SnapshotFile::read(k3s, snapshot)?.stored_agent_token(k3s, snapshot, token)?;

    let mut plan = StepPlan::default();
    plan.push(WriteMarkerStep(marker));
    plan.push(StopUnitStep {
        unit: k3s::paths::unit(k3s, Role::Server),
    });
    plan.append(restore_env_step(
        k3s,
        true,
        Some(token.clone()),
        agent_token,
        Some(encrypted_secrets),
    ));
    plan.push(ClusterResetStep {
        k3s: k3s.clone(),
        snapshot: snapshot.to_owned(),
        encrypted_secrets,
    });
    Ok(plan)
}

/// Joins this host to the restored cluster. A server archives its old data and then joins. An agent
/// node restarts k3s. If `finish` is true, a server also removes its restore marker. Returns a
/// description of each change.
///
/// # Errors
/// Refuses on a server that was not stopped for a restore. Fails if the cluster does not admit the
/// host.
pub async fn rejoin_cluster(
    k3s: &K3sHost,
    host: &Host,
    credentials: Option<JoinCredentials>,
    finish: bool,
) -> Result<Vec<String>> {
    const RESTART: &str = "restart k3s and join the restored cluster";

    let membership = own_membership(k3s)?;
    let _lock = lock_for_changes(k3s, HostLock::PATH)?;
    let name = k3s.node_name()?;
    let setup = rejoin_setup(k3s, host, &membership, credentials).await?;

    if membership.role == Role::Agent {
        if k3s.dry_run.skips(RESTART) {
            return Ok(Vec::new());
        }

        if k3s.is_adopted() && !accepts_own_agent_token(k3s, &setup).await? {
            let plan = k3s::token_step(k3s, Role::Agent, setup.k3s.token.clone(), None);
            run_plans(host, &[&plan]).await?;
        }

        system::mark_changed(k3s, &k3s::paths::unit(k3s, Role::Agent))?;
        return match run_setup(host, &setup).await {
            Ok(()) => Ok(vec![format!("{name}: restarted k3s")]),
            Err(error) if error.is(ErrorReason::NodePasswordRejected) => Err(error.hint(format!(
                "if this host was reinstalled after the snapshot, run `kubectl -n kube-system \
                 delete secret {name}.node-password.k3s` on a server. Then run `smartup snapshot \
                 rejoin` on this host"
            ))),
            Err(error) => Err(error),
        };
    }

    let marker = stopped_marker(k3s, &name)?;
    let directory = ArchiveDataStep::archive_directory(k3s, marker.started_at);
    let is_stopped = marker.stage == RestoreStage::Stopped;
    let keeps_data = is_stopped && is_still_member(k3s, host, &setup).await?;

    if is_stopped && !keeps_data {
        let joined = setup
            .k3s
            .join_target()
            .query_cluster(k3s, Role::Server)
            .await?;
        k3s::check_etcd_access(k3s, &setup.k3s).await?;
        let local_ca = k3s.fs.read_optional(k3s::paths::server_ca(k3s))?;
        let identity = local_ca.is_none_or(|ca| ca.content.trim_ascii() != joined.ca.trim_ascii());

        let encrypts = joined.encrypts_secrets();
        let mut before = StepPlan::default();
        before.push(StopUnitStep {
            unit: k3s::paths::unit(k3s, Role::Server),
        });
        before.append(restore_env_step(
            k3s,
            false,
            Some(setup.k3s.token.clone()),
            joined.agent_token.or_else(|| setup.k3s.agent_token.clone()),
            encrypts,
        ));
        before.push(ArchiveDataStep {
            k3s: k3s.clone(),
            identity,
        });

        if !k3s
            .dry_run
            .skips(format!("move the etcd data to {}", directory.display()))
        {
            run_plans(host, &[&before]).await?;
        }
    }

    if k3s.dry_run.skips(RESTART) {
        return Ok(Vec::new());
    }

    write_rejoin_drop_in(k3s, &membership.api_url()).await?;
    k3s::remove_data_guard(k3s).await?;
    run_setup(host, &setup).await?;
    remove_rejoin_drop_in(k3s).await?;

    if finish {
        RestoreMarker::clear(k3s)?;
    } else {
        RestoreMarker {
            started_at: marker.started_at,
            stage: RestoreStage::Rejoined,
        }
        .save(k3s)?;
    }

    if keeps_data {
        return Ok(vec![format!(
            "{name}: started k3s with its existing data, because the server is still an etcd member"
        )]);
    }
    Ok(vec![format!(
        "{name}: rejoined the cluster (previous data moved to {})",
        directory.display()
    )])
}

/// Returns true if the cluster still has the etcd member of this server, because no snapshot was
/// restored after the stop. Without its data, k3s would reject the server as a duplicate.
async fn is_still_member(k3s: &K3sHost, host: &Host, setup: &HostSetup) -> Result<bool> {
    let target = setup.k3s.join_target();
    let members = target.etcd_addresses(k3s).await?;
    if members.is_empty() {
        // A rejected token has a more specific error.
        target.query_cluster(k3s, Role::Server).await?;
        return Err(
            Error::failed("cannot rejoin: the cluster did not report its etcd members")
                .hint("check the other servers with `smartup status`, and try again"),
        );
    }

    Ok(members
        .iter()
        .any(|member| host.facts.has_address(member.ip())))
}

/// Returns true if the restored cluster accepts the token that this agent node already has. An
/// adopted agent node keeps such a token, because smartup cannot change a token on the command line
/// of k3s.
async fn accepts_own_agent_token(k3s: &K3sHost, setup: &HostSetup) -> Result<bool> {
    let Some(text) = k3s::effective_settings(k3s, Role::Agent)?.token(k3s)? else {
        return Ok(false);
    };
    let mut target = setup.k3s.join_target();
    target.token = JoinToken::parse(&text)?;
    match target.query_cluster(k3s, Role::Agent).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind == system::ErrorKind::Invalid => Ok(false),
        Err(e) => Err(e),
    }
}

/// Returns the setup with which this host rejoins the restored cluster. Fails if the host has no
/// token for that cluster.
async fn rejoin_setup(
    k3s: &K3sHost,
    host: &Host,
    membership: &Membership,
    credentials: Option<JoinCredentials>,
) -> Result<HostSetup> {
    let mut setup = HostSetup::resolve(k3s, host, rejoin_request(membership, false, None)).await?;
    if let Some(credentials) = credentials {
        setup.accept_join_token(credentials)?;
    }

    if setup.awaits_join_token {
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
fn stopped_marker(machine: &Machine, name: &NodeName) -> Result<RestoreMarker> {
    RestoreMarker::load(machine)?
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

async fn run_setup(host: &Host, setup: &HostSetup) -> Result<()> {
    let parts = setup.plan_parts(host).await?;
    run_plans(host, &parts.all()).await
}
