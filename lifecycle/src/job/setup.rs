//! The job of `smartup apply` and `smartup plan`.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::{
    ApiAddress, AuthPass, HostOptions, JoinCredentials, JoinToken, K3sSource, PreflightCheck,
    RegistriesConfig, Role,
};
use engine::{
    Error, Host, ProbeResult, Result, RunEvent, RunMode, StateChange, StepOutcome, StepRun,
};
use fleet::protocol::{
    self, ClusterMember, FromNode, HostPlacement, HostState, SetupJob, SetupSurvey, ToNode,
    VrrpWire,
};
use k3s::{ImageArchive, ImageSources, Installation, Origin};

use super::cluster::cluster_nodes;
use super::describe::api_port;
use super::{Job, JobContext};
use crate::disruption::{Disruption, is_disruptive};
use crate::lock::lock_host;
use crate::membership::{Membership, ca_hash};
use crate::operator_image::check_build;
use crate::removal::reset::roll_back_adoption;
use crate::secrets::encryption;
use crate::secrets::join_token::issue_tokens_for_all_roles;
use crate::setup::planned_installation::{is_adopting, node_address};
use crate::setup::{self, HostSetup, SetupParts, SetupRequest, VrrpChoice};

impl Job for SetupJob {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        check_build(&self.build)?;
        engine::use_cluster_file_syntax();
        Box::pin(set_up(self, context)).await
    }
}

async fn set_up(mut job: SetupJob, context: &mut JobContext) -> Result<()> {
    let timeout = Duration::from_secs(job.timeout_s);
    let mut host = context.open_host(timeout).await?;
    let _lock = lock_host(&host, job.plan)?;
    setup::plan_installation(&job.options, &job.payload)?;
    let is_first_adoption = Installation::is_adopted() && Membership::load()?.is_none();
    let upgrade = pending_upgrade(&job).await?;
    if upgrade.is_some() {
        // Only the upgrade replaces the binary. All other steps are checked with the installed
        // binary.
        job.options.k3s = K3sSource::File(k3s::paths::binary());
    }
    if let K3sSource::Sent { sha256, size, .. } = &job.options.k3s
        && !engine::has_content(&k3s::paths::binary(), sha256, *size)?
    {
        context.send(FromNode::NeedsFile {
            sha256: sha256.clone(),
        });
    }
    context.send(FromNode::State(host_state(&host, &job.options).await?));

    let begin = match next_message(context).await {
        Some(ToNode::Begin(begin)) => Some(begin),
        Some(ToNode::Measure { servers }) => {
            context.send(FromNode::Measured(
                k3s::measure_etcd_timing(&servers).await?,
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
    let mut setup = HostSetup::resolve(&host, setup_request(job, &begin)?).await?;
    let role = setup.membership.role;
    let (checks, nodes) = tokio::join!(setup.preflight(&host), cluster_nodes(role));
    setup::enforce_preflight(&host, &checks?, &ignore)?;
    setup.leave_out_flags(&host, plan_only).await?;
    let mut parts = setup.plan_parts(&host).await?;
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
    let mut survey = StepRun::new(&host, RunMode::DryRun, parts.total());
    for part in parts.all() {
        survey.run_part(part).await?;
    }
    let found = survey.summary();
    if let Some(steps) = unsurveyed {
        parts.cluster_api = steps;
    }
    let needs_join_token = setup.awaits_join_token;
    let adopts_without_restart = setup.k3s.adopts && !is_disruptive(&host, &parts).await?;
    context.send(FromNode::Surveyed(SetupSurvey {
        changed: found.changed + usize::from(needs_upgrade),
        unchanged: found.unchanged,
        needs_join_token,
        needs_upgrade,
        adopts_without_restart,
        nodes,
    }));
    if plan_only {
        return Ok(());
    }

    let Some(ToNode::Go { issue_join_tokens }) = next_message(context).await else {
        return Err(session_closed_error());
    };
    receive_images(&mut host, &setup.k3s.images.archives, context).await?;
    host.deadline = Instant::now() + timeout;
    let membership = setup.membership.clone();
    let disruption = Disruption::begin_setup(&host, &membership, &parts).await?;
    let result = match apply(
        &mut host,
        &mut setup,
        parts,
        &ignore,
        issue_join_tokens.then_some(&begin.servers),
        timeout,
        context,
    )
    .await
    {
        // An interrupted adoption keeps its changes, so that the next run can resume.
        Err(error) if is_first_adoption && !host.stop.is_cancelled() => {
            host.report_waiting("rollback", "rolling back the adoption");
            let unit = k3s::paths::unit(role);
            let rollback = Box::pin(roll_back_adoption(&mut host)).await;
            Err(failed_adoption(error, rollback, &unit))
        }
        result => result,
    };
    disruption.end(&host, result).await
}

/// Adds the outcome of the rollback to the error of an adoption.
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
async fn pending_upgrade(job: &SetupJob) -> Result<Option<StateChange>> {
    let (Some(target), Some(membership)) = (&job.upgrade_to, Membership::load()?) else {
        return Ok(None);
    };
    let installed = k3s::version_to_upgrade(membership.role, target).await;
    Ok(installed.map(|installed| {
        StateChange::new(if installed == *target {
            format!("finish the interrupted upgrade to k3s {target}")
        } else {
            format!("upgrade k3s from {installed} to {target}")
        })
    }))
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
) -> Result<()> {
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
    run.run_part(&parts.vote).await?;
    if setup.membership.role == Role::Server {
        context.send(FromNode::Voted);
    }
    run.run_part(&parts.api).await?;
    run.run_part(&parts.cluster_api).await?;
    if setup.membership.runs_api() {
        context.send(match servers {
            Some(servers) => {
                FromNode::Joined(issue_tokens_for_all_roles(&setup.membership, servers).await?)
            }
            None => FromNode::ApiReady,
        });
    }
    run.run_part(&parts.node).await
}

/// Returns the next message from the workstation, or `None` if the session is closed. Serves
/// requests for join tokens while waiting.
async fn next_message(context: &mut JobContext) -> Option<ToNode> {
    loop {
        match context.incoming.recv().await? {
            ToNode::GetJoinTokens { servers } => {
                let membership = Membership::load().and_then(|m| {
                    m.ok_or_else(|| Error::failed("smartup has not set up this host"))
                });
                let join_tokens = match membership {
                    Ok(membership) => issue_tokens_for_all_roles(&membership, &servers).await,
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
    const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
    if path.exists() {
        return Ok(());
    }
    context.send(FromNode::NeedsFile {
        sha256: sha256.to_owned(),
    });
    host.deadline = Instant::now() + TRANSFER_TIMEOUT;
    host.wait_for("files", description, async || {
        Ok(if path.exists() {
            ProbeResult::Done(())
        } else {
            ProbeResult::still_missing(format!("receiving {description}"))
        })
    })
    .await
}

pub(super) async fn receive_images(
    host: &mut Host,
    archives: &[ImageArchive],
    context: &JobContext,
) -> Result<()> {
    for archive in archives.iter().filter(|archive| !archive.path().exists()) {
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
async fn host_state(host: &Host, options: &HostOptions) -> Result<HostState> {
    let saved = Membership::load()?;
    let mut member = member_of(host, saved.as_ref(), &options.api)?;
    if let Some(member) = &mut member
        && member.role == Role::Server
        && !options.witness
        && Installation::is_adopted()
    {
        let port = api_port(&k3s::effective_settings(Role::Server)?)?;
        let serves = k3s::serves_address(port, &options.api.host()).await;
        // If k3s is down, a server that is already adopted loads the address from its drop-in.
        member.lacks_vip_san = serves.map_or(saved.is_none(), |serves| !serves);
    }
    // `HostSetup::resolve` reports the errors of both calls later.
    let node_ip = node_address(&host.facts, options, saved.as_ref(), !is_adopting(options));
    let placed = host
        .facts
        .place_node(options, node_ip.unwrap_or(options.node_ip));
    let vip = options.api.vip();
    Ok(HostState {
        name: k3s::node_name(&host.facts).ok(),
        member,
        address: placed.ok().map(|(_, own)| own.addr()),
        holds_vip: vip.is_some_and(|vip| host.facts.has_address(vip.addr())),
    })
}

/// Returns the cluster membership of this host, even if smartup did not install k3s. The caller
/// must set `lacks_vip_san`.
pub(super) fn member_of(
    host: &Host,
    saved: Option<&Membership>,
    api: &ApiAddress,
) -> Result<Option<ClusterMember>> {
    let Some(role) = saved.map(|m| m.role).or_else(joined_role) else {
        return Ok(None);
    };
    let settings = k3s::effective_settings(role)?;
    // A manually installed server without a URL to join created the cluster.
    let created_cluster = role == Role::Server && settings.value("server").is_none();
    Ok(Some(ClusterMember {
        role,
        first: saved.map_or(created_cluster, |m| m.first),
        ca: ca_hash(role)?,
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
        encrypts_secrets: role == Role::Server && encryption::is_complete(),
    }))
}

/// Returns the role in which k3s has run on a host that smartup did not set up.
fn joined_role() -> Option<Role> {
    if let Some(adopted) = Installation::current().filter(|k3s| k3s.origin == Origin::Adopted) {
        return setup::has_joined(adopted.role).then_some(adopted.role);
    }
    // A planned installation also exists on a new host, so only the environment file is evidence.
    [Role::Server, Role::Agent]
        .into_iter()
        .find(|role| k3s::paths::env(*role).exists() && setup::has_joined(*role))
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
        etcd: begin.etcd.filter(|_| job.options.role == Role::Server),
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
        declarative: true,
        payload: job.payload,
        adds_vip_san: begin.adds_vip_san,
        options: job.options,
    })
}

#[cfg(test)]
mod tests {
    use engine::ErrorKind;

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
            payload: cluster::HostPayload::default(),
            snapshot_schedule: None,
            ignore: Vec::new(),
            timeout_s: 1,
            upgrade_to: None,
        };
        let stop = tokio_util::sync::CancellationToken::new();
        let mut context = JobContext::local(engine::EventReporter::default(), stop);
        let error = Box::pin(job.run(&mut context)).await.unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Refused);
        assert!(error.message.contains("0123456789ab"), "{error}");
    }
}
