//! The job of `smartup apply` and `smartup plan`.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use config::{
    ApiAddress, AuthPass, HostOptions, JoinCredentials, JoinToken, K3sSource, PreflightCheck,
    RegistriesConfig, Role, SetupMode,
};
use k3s::{ImageArchive, ImageSources, K3sHost, Origin};
use remote::protocol::{
    self, ClusterMember, FromNode, HostPlacement, HostState, NodeImpact, SetupJob, SetupSurvey,
    ToNode, VrrpWire,
};
use system::{
    Context as _, Error, Host, OptionSyntax, ProbeResult, Result, RunEvent, RunMode, RunSummary,
    StateChange, StepOutcome, StepRun,
};
use tokio::time::Instant;
use updates_agent::StoredHistory;

use super::cluster::cluster_nodes;
use super::describe::api_port;
use super::{Job, JobContext};
use crate::lock::lock_host;
use crate::membership::{Membership, ca_hash};
use crate::operator_image::check_build;
use crate::removal::reset::roll_back_adoption;
use crate::secrets::join_token::issue_tokens_for_all_roles;
use crate::setup::planned_installation::{effective_mode, node_address};
use crate::setup::restarts::{begin_setup, is_disruptive, report_full_etcd, will_affect};
use crate::setup::rollback::Reconfiguration;
use crate::setup::{self, HostSetup, SetupParts, SetupRequest, VrrpChoice};

impl Job for SetupJob {
    type Output = ();
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<()> {
        check_build(&self.build)?;
        context.k3s = context.k3s.with_syntax(OptionSyntax::ClusterFile);
        Box::pin(set_up(self, context)).await
    }
}

async fn set_up(mut job: SetupJob, context: &mut JobContext) -> Result<()> {
    let timeout = Duration::from_secs(job.timeout_s);
    let mut host = context.open_host(timeout).await?;
    let _lock = lock_host(&host, job.plan)?;

    let k3s = &setup::plan_installation(&context.k3s, &job.options, &job.payload)?;
    // A server that reported no data could be chosen to create a new cluster.
    setup::check_datastore(k3s, &host)?;

    let is_first_adoption = k3s.is_adopted() && Membership::load(k3s)?.is_none();
    let upgrade = pending_upgrade(k3s, &job).await?;
    if upgrade.is_some() || keeps_automatic_upgrade(k3s, &host, &job).await {
        // Only the upgrade replaces the binary. All other steps are checked with the installed
        // binary.
        job.options.k3s = K3sSource::File(k3s::paths::binary(k3s));
    }
    if let K3sSource::Sent { sha256, size, .. } = &job.options.k3s
        && !k3s.fs.has_content(k3s::paths::binary(k3s), sha256, *size)?
    {
        context.send(FromNode::NeedsFile {
            sha256: sha256.clone(),
        });
    }

    context.send(FromNode::State(host_state(k3s, &host, &job.options).await?));

    let begin = match next_message(context).await {
        Some(ToNode::Begin(begin)) => Some(begin),
        Some(ToNode::Measure { servers }) => {
            context.send(FromNode::Measured(
                k3s::measure_etcd_timing(k3s, &servers).await?,
            ));
            match next_message(context).await {
                Some(ToNode::Begin(begin)) => Some(begin),
                _ => None,
            }
        }
        _ => None,
    };
    let Some(begin) = begin else {
        return Err(session_closed_error());
    };

    let ignore = job.ignore.clone();
    let plan_only = job.plan;
    let mut setup = HostSetup::resolve(&context.k3s, &host, setup_request(job, &begin)?).await?;
    let k3s = &setup.planned.clone();
    let role = setup.membership.role;

    let (parts, nodes) = tokio::join!(
        check_host(&host, &mut setup, &ignore, plan_only),
        cluster_nodes(k3s, role)
    );
    let mut parts = parts?;

    let needs_upgrade = upgrade.is_some();
    if let Some(change) = upgrade {
        host.reporter.report(RunEvent::StepDone {
            step: "k3s upgrade".into(),
            outcome: StepOutcome::WouldChange,
            changes: vec![change],
            duration_ms: 0,
        });
    }

    // No server holds the VIP before an adoption, so a request to the VIP would only time out.
    let unsurveyed = (is_first_adoption && setup.membership.vip().is_some())
        .then(|| std::mem::take(&mut parts.cluster_api));
    let found = survey(&host, &parts).await?;
    if let Some(steps) = unsurveyed {
        parts.cluster_api = steps;
    }

    let needs_join_token = setup.awaits_join_token;
    let adopts_without_restart =
        setup.k3s.mode == SetupMode::Adopt && !is_disruptive(k3s, &host, &parts).await?;
    let impact = if found.changed > 0 && is_existing_node(&setup) {
        Some(node_impact(&host, &parts, &k3s::paths::unit(k3s, role)).await?)
    } else {
        None
    };

    context.send(FromNode::Surveyed(SetupSurvey {
        changed: found.changed + usize::from(needs_upgrade),
        unchanged: found.unchanged,
        needs_join_token,
        needs_upgrade,
        adopts_without_restart,
        impact,
        nodes,
    }));
    if plan_only {
        return Ok(());
    }

    let Some(ToNode::Go { issue_join_tokens }) = next_message(context).await else {
        return Err(session_closed_error());
    };

    receive_images(k3s, &mut host, &setup.k3s.images.archives, context).await?;
    host.deadline = Instant::now() + timeout;

    let servers = issue_join_tokens.then_some(begin.servers.as_slice());
    change_host(
        &mut host, &mut setup, parts, &ignore, servers, timeout, context,
    )
    .await
    .map(drop)
}

/// Enforces the preflight checks, validates the k3s settings, and returns the steps of the setup.
pub(super) async fn check_host(
    host: &Host,
    setup: &mut HostSetup,
    ignore: &[PreflightCheck],
    dry_run: bool,
) -> Result<SetupParts> {
    setup::enforce_preflight(host, &Box::pin(setup.preflight(host)).await?, ignore)?;
    setup.download_and_validate(host, dry_run).await?;

    let parts = setup.plan_parts(host).await?;
    if dry_run && setup.membership.role == Role::Server {
        report_full_etcd(&setup.planned, host, &parts).await?;
    }
    Ok(parts)
}

/// Checks every step, and changes nothing.
pub(super) async fn survey(host: &Host, parts: &SetupParts) -> Result<RunSummary> {
    let mut run = StepRun::new(host, RunMode::DryRun, parts.total());
    for part in parts.all() {
        run.run_part(part).await?;
    }

    let mut summary = run.summary();
    if host.checkpoint.exists()? {
        summary.changed += 1;
        host.reporter.report(RunEvent::StepDone {
            step: "interrupted change".into(),
            outcome: StepOutcome::WouldChange,
            changes: vec![StateChange::new(
                "verify the change of an interrupted run, or restore the previous files",
            )],
            duration_ms: 0,
        });
    }
    Ok(summary)
}

/// Returns true if the setup changes a node of the cluster, instead of adding or adopting a node.
fn is_existing_node(setup: &HostSetup) -> bool {
    setup.k3s.registered && setup.k3s.mode != SetupMode::Adopt && !setup.awaits_join_token
}

async fn node_impact(host: &Host, parts: &SetupParts, unit: &str) -> Result<NodeImpact> {
    if host.checkpoint.exists()? || !host.systemd.is_active(unit).await? {
        Ok(NodeImpact::Repair)
    } else if will_affect(host, parts, unit).await? {
        Ok(NodeImpact::Restart)
    } else {
        Ok(NodeImpact::Live)
    }
}

/// Runs [`apply`] as a disruption of the cluster, and rolls back after a failure.
pub(super) async fn change_host(
    host: &mut Host,
    setup: &mut HostSetup,
    parts: SetupParts,
    ignore: &[PreflightCheck],
    servers: Option<&[IpAddr]>,
    timeout: Duration,
    context: &mut JobContext,
) -> Result<RunSummary> {
    let k3s = &setup.planned.clone();
    let membership = setup.membership.clone();
    let is_first_adoption = k3s.is_adopted() && Membership::load(k3s)?.is_none();

    // The servers have left the old API address, so another node cannot return to its old files.
    let can_roll_back = setup.address_move.is_none() || membership.runs_api();
    let change = if (is_existing_node(setup) && can_roll_back) || host.checkpoint.exists()? {
        Reconfiguration::begin(k3s, host, &membership).await?
    } else {
        None
    };

    // The journal cannot record the creation of its own directory.
    k3s.fs
        .create_private_dir_all(Host::STATE)
        .context(format!("cannot create directory {}", Host::STATE))?;

    let reachable = match &setup.address_move {
        Some(moving) => Box::pin(moving.reachable(k3s, &membership)).await,
        None => membership.clone(),
    };
    let mut disruption = begin_setup(k3s, host, &reachable, &parts).await?;

    let result = match Box::pin(apply(host, setup, parts, ignore, servers, timeout, context)).await
    {
        // An interrupted adoption keeps its changes, so that the next run can resume.
        Err(error) if is_first_adoption && !host.stop.is_cancelled() => {
            host.report_waiting("rollback", "rolling back the adoption");
            let unit = k3s::paths::unit(k3s, membership.role);
            let rollback = Box::pin(roll_back_adoption(k3s, host)).await;
            Err(failed_adoption(error, rollback, &unit))
        }
        result => match change {
            Some(change) => Box::pin(change.finish(host, &mut disruption, result, timeout)).await,
            None => result,
        },
    };

    disruption.end(host, result).await
}

fn failed_adoption(error: Error, rollback: Result<()>, unit: &str) -> Error {
    match rollback {
        Ok(()) => error.within("the adoption failed and was rolled back"),
        Err(cause) => Error::failed(format!(
            "the adoption failed ({}), and the rollback also failed",
            error.chain()
        ))
        .because(cause)
        .hint(format!(
            "on the host, check the log with `journalctl -u {unit}`. To revert any remaining \
             changes, run `smartup reset --local`"
        )),
    }
}

/// Returns the k3s upgrade that must precede the setup of this host, if any.
async fn pending_upgrade(k3s: &K3sHost, job: &SetupJob) -> Result<Option<StateChange>> {
    let (Some(target), Some(membership)) = (&job.upgrade_to, Membership::load(k3s)?) else {
        return Ok(None);
    };
    let installed = k3s::version_to_upgrade(k3s, membership.role, target).await?;
    Ok(installed.map(|installed| {
        StateChange::new(if installed == *target {
            format!("finish the interrupted upgrade to k3s {target}")
        } else {
            format!("upgrade k3s from {installed} to {target}")
        })
    }))
}

/// Returns true if the operator has upgraded k3s beyond the version in cluster.yaml, and then warns.
/// The setup keeps such a release, although it refuses any other downgrade.
async fn keeps_automatic_upgrade(k3s: &K3sHost, host: &Host, job: &SetupJob) -> bool {
    let releases = StoredHistory::read(k3s).k3s_releases();
    if releases.is_empty() || job.options.k3s == K3sSource::Host {
        return false;
    }
    let installed = k3s::version_of(k3s, &k3s::paths::binary(k3s)).await;
    let Some(installed) = installed.filter(|installed| releases.contains(installed)) else {
        return false;
    };

    // The version of a binary on the workstation is unknown if `apply` selects single hosts.
    let desired = match &job.upgrade_to {
        Some(target) => Some(target.clone()),
        None => k3s::source_version(k3s, &job.options.k3s).await,
    };
    if desired.is_some_and(|desired| desired >= installed) {
        return false;
    }

    host.reporter.warn(
        format!("keeping k3s {installed}, which the operator has installed"),
        Some("specify that release in cluster.yaml, so that new hosts also get it".to_owned()),
    );
    true
}

/// Runs the setup steps that change the host. A joining host waits for its join token after the
/// preparation steps. If `servers` has the addresses of all listed servers, an API server also
/// issues join tokens.
async fn apply(
    host: &mut Host,
    setup: &mut HostSetup,
    mut parts: SetupParts,
    ignore: &[PreflightCheck],
    servers: Option<&[IpAddr]>,
    timeout: Duration,
    context: &mut JobContext,
) -> Result<RunSummary> {
    let mut run = StepRun::new(host, RunMode::Apply, parts.total());
    run.run_part(&parts.prepare).await?;
    let prepared = run.summary();

    if setup.awaits_join_token {
        host.report_waiting("join token", "waiting for a join token from a server");
        let Some(ToNode::Join { token: join_token }) = next_message(context).await else {
            return Err(session_closed_error());
        };
        setup.accept_join_token(JoinCredentials::parse(&join_token.0)?)?;
        setup::enforce_preflight(host, &setup.cluster_preflight(host).await?, ignore)?;
        // The remaining steps need the token.
        parts = setup.plan_parts(host).await?;
        host.deadline = Instant::now() + timeout;
    }

    let mut run = StepRun::resume_after(prepared, host, RunMode::Apply, parts.total());
    run.run_part(&parts.start).await?;
    // The remaining steps do not affect whether k3s works.
    host.checkpoint.stop_recording();

    run.run_part(&parts.vote).await?;
    if setup.membership.role == Role::Server {
        context.send(FromNode::Voted);
    }
    run.run_part(&parts.api).await?;
    run.run_part(&parts.cluster_api).await?;

    if setup.membership.runs_api() {
        context.send(match servers {
            Some(servers) => FromNode::Joined(
                issue_tokens_for_all_roles(&setup.planned, &setup.membership, servers).await?,
            ),
            None => FromNode::ApiReady,
        });
    }

    run.run_part(&parts.node).await?;
    Ok(run.summary())
}

/// Returns the next message from the workstation, or `None` if the session is closed. Serves
/// requests for join tokens while waiting.
async fn next_message(context: &mut JobContext) -> Option<ToNode> {
    loop {
        match context.incoming.recv().await? {
            ToNode::GetJoinTokens { servers } => {
                let k3s = &context.k3s;
                let membership = Membership::load(k3s).and_then(|m| {
                    m.ok_or_else(|| Error::failed("smartup has not set up this host"))
                });
                let join_tokens = match membership {
                    Ok(membership) => issue_tokens_for_all_roles(k3s, &membership, &servers).await,
                    Err(e) => Err(e),
                };
                context.send(match join_tokens {
                    Ok(join_tokens) => FromNode::Joined(join_tokens),
                    Err(e) => FromNode::NoJoinTokens((&e).into()),
                });
            }
            other => return Some(other),
        }
    }
}

/// Returns the error for a closed session. The workstation also closes the session of a host that
/// needs no change.
fn session_closed_error() -> Error {
    Error::failed("lost the connection to the smartup process that started this run")
        .hint("run the same command again to resume")
}

/// Requests a file from the workstation unless `path` exists, and waits until the file arrives. The
/// wait ends if the workstation disconnects.
pub(super) async fn receive_file(
    host: &mut Host,
    description: &str,
    path: &Path,
    sha256: &str,
    context: &JobContext,
) -> Result<()> {
    const TRANSFER_TIMEOUT: Duration = Duration::from_hours(24);
    if host.fs.exists(path)? {
        return Ok(());
    }

    context.send(FromNode::NeedsFile {
        sha256: sha256.to_owned(),
    });

    host.deadline = Instant::now() + TRANSFER_TIMEOUT;
    host.wait_for("files", description, async || {
        Ok(if host.fs.exists(path)? {
            ProbeResult::Done(())
        } else {
            ProbeResult::still_missing(format!("receiving {description}"))
        })
    })
    .await
}

pub(super) async fn receive_images(
    k3s: &K3sHost,
    host: &mut Host,
    archives: &[ImageArchive],
    context: &JobContext,
) -> Result<()> {
    for archive in archives {
        if k3s.fs.exists(archive.path(k3s))? {
            continue;
        }
        receive_file(
            host,
            "an image archive",
            &archive.upload_path,
            &archive.sha256,
            context,
        )
        .await?;
    }
    Ok(())
}

/// Returns the state of this host before any change.
async fn host_state(k3s: &K3sHost, host: &Host, options: &HostOptions) -> Result<HostState> {
    let saved = Membership::load(k3s)?;
    let mut member = member_of(k3s, host, saved.as_ref(), &options.api)?;

    if let Some(member) = &mut member
        && member.role == Role::Server
        && !options.witness
        && k3s.is_adopted()
    {
        let port = api_port(&k3s::effective_settings(k3s, Role::Server)?)?;
        let serves = k3s::serves_address(k3s, port, &options.api.host()).await;
        // If k3s is down, a server that is already adopted loads the address from its drop-in.
        member.lacks_vip_san = serves.map_or(saved.is_none(), |serves| !serves);
    }

    // `HostSetup::resolve` reports the errors of both calls later.
    let node_ip = node_address(
        k3s,
        &host.facts,
        options,
        saved.as_ref(),
        effective_mode(k3s, options)?,
    );
    let placed = host
        .facts
        .place_node(k3s.syntax, options, node_ip.unwrap_or(options.node_ip));
    let vip = options.api.vip();

    let previous = saved.filter(|saved| saved.moves_to(&options.api));
    let holds_old_vip = previous
        .as_ref()
        .is_some_and(|old| old.holds_vip(&host.facts));

    Ok(HostState {
        name: k3s.node_name().ok(),
        member,
        address: placed.ok().map(|(_, own)| own.addr()),
        holds_vip: holds_old_vip || vip.is_some_and(|vip| host.facts.has_address(vip.addr())),
        moves_from: previous.map(|old| old.api),
    })
}

/// Returns the cluster membership of this host, even if smartup did not install k3s. The caller
/// must set `lacks_vip_san`.
pub(super) fn member_of(
    k3s: &K3sHost,
    host: &Host,
    saved: Option<&Membership>,
    api: &ApiAddress,
) -> Result<Option<ClusterMember>> {
    let Some(role) = saved.map_or_else(|| joined_role(k3s), |m| Ok(Some(m.role)))? else {
        return Ok(None);
    };

    let settings = k3s::effective_settings(k3s, role)?;
    // A manually installed server without a URL to join created the cluster.
    let created_cluster = role == Role::Server && settings.value("server").is_none();
    Ok(Some(ClusterMember {
        role,
        first: saved.map_or(created_cluster, |m| m.first),
        ca: ca_hash(k3s, role)?,
        lacks_vip_san: false,
        vrrp: match role {
            Role::Server => setup::existing_vrrp_settings(host, saved, api)?
                .as_ref()
                .map(VrrpWire::from_settings),
            Role::Agent => None,
        },
        etcd: if role == Role::Server {
            settings.flags().etcd_timing()
        } else {
            None
        },
    }))
}

/// Returns the role in which k3s has run on a host that smartup did not set up.
fn joined_role(k3s: &K3sHost) -> Result<Option<Role>> {
    if let Some(adopted) = k3s
        .installation()
        .filter(|own| own.origin == Origin::Adopted)
    {
        return Ok(setup::has_joined(k3s, adopted.role)?.then_some(adopted.role));
    }

    // A planned installation also exists on a new host, so only the environment file is evidence.
    for role in [Role::Server, Role::Agent] {
        if k3s.fs.exists(k3s::paths::env(role))? && setup::has_joined(k3s, role)? {
            return Ok(Some(role));
        }
    }
    Ok(None)
}

pub(super) fn image_archives(images: Vec<protocol::ImageArchiveWire>) -> Vec<ImageArchive> {
    images
        .into_iter()
        .map(|image| ImageArchive {
            upload_path: image.path,
            sha256: image.sha256,
            suffix: image.suffix,
        })
        .collect()
}

fn setup_request(job: protocol::SetupJob, begin: &HostPlacement) -> Result<SetupRequest> {
    let auth = job
        .auth_pass
        .as_ref()
        .map(|p| AuthPass::parse(&p.0))
        .transpose()?;

    let vrrp = match &begin.vrrp {
        Some(cluster) => {
            let mut vrrp = cluster.to_settings()?;
            // The existing servers learn the new peers before a new server starts.
            if !vrrp.unicast.is_empty() && !job.unicast.is_empty() {
                vrrp.unicast = job.unicast;
            }
            VrrpChoice::Cluster(vrrp)
        }
        None => VrrpChoice::Own {
            auth,
            unicast: job.unicast,
        },
    };

    Ok(SetupRequest {
        first: begin.first,
        token: match &begin.token {
            Some(token) => Some(JoinToken::parse(&token.0)?),
            None => None,
        },
        vrrp,
        etcd: match job.options.role {
            Role::Server => begin.etcd,
            Role::Agent => None,
        },
        snapshot_schedule: job.snapshot_schedule,
        cluster_k3s: None,
        agent_token: None,
        images: ImageSources {
            archives: image_archives(job.images),
            registries: job
                .registries
                .map(|text| RegistriesConfig::parse(&text.0))
                .transpose()
                .map_err(|e| Error::invalid(e.to_string()))?,
        },
        payload: job.payload,
        adds_vip_san: begin.adds_vip_san,
        options: job.options,
    })
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn a_failed_adoption_reports_the_outcome_of_the_rollback() {
        let error = || Error::refused("k3s did not start").hint("read the log");
        let restored = failed_adoption(error(), Ok(()), "k3s.service");
        assert_eq!(restored.kind, ErrorKind::Failed);
        insta::assert_snapshot!(restored.chain_with_hint(), @"the adoption failed and was rolled back: k3s did not start (hint: read the log)");
        let broken = failed_adoption(error(), Err(Error::failed("disk full")), "k3s.service");
        insta::assert_snapshot!(broken.chain(), @"the adoption failed (k3s did not start), and the rollback also failed: disk full");
    }

    #[tokio::test]
    async fn a_host_refuses_the_setup_of_another_build() {
        let api = ApiAddress::Endpoint("lb".parse().unwrap());
        let job = SetupJob {
            plan: true,
            build: "0123456789ab".into(),
            options: HostOptions::new(Role::Agent, api),
            auth_pass: None,
            unicast: Vec::new(),
            images: Vec::new(),
            registries: None,
            payload: config::HostPayload::default(),
            snapshot_schedule: None,
            ignore: Vec::new(),
            timeout_s: 1,
            upgrade_to: None,
        };
        let stop = tokio_util::sync::CancellationToken::new();
        let mut context = JobContext::connected(
            K3sHost::at("/"),
            stop,
            tokio::sync::mpsc::unbounded_channel().1,
            tokio::sync::mpsc::unbounded_channel().0,
        );
        let error = Box::pin(job.run(&mut context)).await.unwrap_err();
        assert_eq!(error.kind, system::ErrorKind::Refused);
        assert!(error.message.contains("0123456789ab"), "{error}");
    }
}
