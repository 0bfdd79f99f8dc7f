//! Another version of k3s in the place of the one that runs here, and back if it does not work.
//!
//! The one before is kept in [`previous_binary`] from before it is replaced until the new one
//! works: while that file is there, an upgrade is not through, and however it was cut off, running
//! it again ends it or puts the old one back.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cluster::{K3sSource, K3sVersion, PreflightCheck, Role, shorten_list};
use engine::{
    Error, Host, HostOption, PreflightFinding, Result, Step, StepPlan, StepState, install_file,
    keep_copy, kept_path, last_lines, same_content,
};

use crate::binary::{BinaryStep, download_source, forget_download, source_version, version_of};
use crate::control_groups::kubelet_starts;
use crate::deprecated_apis::removed_apis_in_use;
use crate::etcd;
use crate::etcd_downgrade::{
    EndDowngradeStep, forget_etcd_version, keep_etcd_version, lower_cluster_version,
};
use crate::ready::{ClusterApi, api_client, list_nodes, server_version};
use crate::removed_arguments::removed_arguments;
use crate::restart::ready_plan;
use crate::role_flags::unknown_flags;
use crate::skew::{
    ComparableVersion, RunningNode, may_change_agent, may_change_etcd, may_change_server, may_join,
};
use crate::steps::{StartStep, check_quorum};
use crate::{Installation, K3sFlags, effective_settings, paths};

/// The version that shall run here, and what must be known of this host for it.
#[derive(Debug, Clone)]
pub struct K3sUpgrade {
    /// Server or agent.
    pub role: Role,
    /// The node's own address.
    pub node_ip: IpAddr,
    /// The VIP or the endpoint of the cluster.
    pub api: ClusterApi,
    /// Source of the new k3s.
    pub source: K3sSource,
    /// Version.
    pub version: ComparableVersion,
}

/// The VIP may be on its way from one server to another when something is asked through it.
const PATIENCE: Duration = Duration::from_secs(15);

/// Retries a read-only request for up to 15 seconds.
///
/// # Errors
/// Returns the error of the last attempt.
pub async fn ask_patiently<T>(mut ask: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(_) if began.elapsed() < PATIENCE => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            answer => return answer,
        }
    }
}

/// The k3s that was here before an upgrade that is not through.
fn previous_binary() -> PathBuf {
    kept_path("k3s-before-upgrade")
}

/// Returns true if both paths exist and resolve to the same file.
fn is_same_file(a: &Path, b: &Path) -> bool {
    fs::canonicalize(a).is_ok_and(|a| fs::canonicalize(b).is_ok_and(|b| a == b))
}

impl K3sUpgrade {
    fn binary_step(&self) -> BinaryStep {
        BinaryStep {
            source: self.source.clone(),
            unit: paths::unit(self.role),
        }
    }

    /// True if the new k3s is not at its place yet.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub async fn replaces_binary(&self, host: &Host) -> Result<bool> {
        Ok(self.binary_step().check(host).await? != StepState::InSync)
    }

    /// True if the k3s that comes is of another minor version than the one that is here; false
    /// where that one does not run.
    pub async fn changes_minor(&self) -> bool {
        let now = version_of(&paths::binary()).await;
        let now: Option<ComparableVersion> = now.and_then(|v| v.parse().ok());
        now.is_some_and(|now| now.minor() != self.version.minor())
    }

    /// True if k3s is to be restarted here.
    ///
    /// # Errors
    /// When a file cannot be read, or systemd does not answer.
    pub async fn needs_restart(&self, host: &Host) -> Result<bool> {
        Ok(self.replaces_binary(host).await?
            || self.start_step().check(host).await? != StepState::InSync)
    }

    /// True if an upgrade was begun here and is not through.
    pub fn is_under_way(&self) -> bool {
        previous_binary().exists()
    }

    /// Checks that this host may change to that version, with the cluster as it is now. `ordered`:
    /// the servers change before this agent.
    ///
    /// # Errors
    /// Refused with the rule that forbids it; failed when the cluster cannot be asked.
    pub async fn check_allowed(&self, host: &Host, ordered: bool) -> Result<()> {
        match Installation::current().filter(|k3s| k3s.role == self.role) {
            Some(k3s) if is_same_file(&k3s.binary, &paths::binary()) => {}
            Some(k3s) => {
                return Err(Error::refused(format!(
                    "cannot upgrade k3s: {} runs {}, which smartup does not manage",
                    k3s.unit,
                    k3s.binary.display()
                ))
                .hint("upgrade k3s with the package manager that installed the binary"));
            }
            None => {
                return Err(Error::refused(format!(
                    "{} does not exist on this host",
                    paths::unit(self.role)
                ))
                .hint("run `smartup doctor --local` on this host"));
            }
        }
        if !self.replaces_binary(host).await? {
            return Ok(());
        }
        let flags = effective_settings(self.role)?.flags();
        kubelet_starts(&self.version, &flags)?;
        self.refuse_unknown(&removed_arguments(&self.version, &flags))?;
        let name = crate::node_name(&host.facts)?.to_string();
        match self.role {
            Role::Server => {
                let client =
                    api_client(&paths::kubeconfig(self.role), Some(&self.api.url())).await?;
                let all = ask_patiently(async || list_nodes(&client).await).await?;
                let running: Vec<RunningNode> = all
                    .iter()
                    .map(RunningNode::try_from)
                    .collect::<Result<_>>()?;
                may_change_server(&name, &self.version, &running)?;
                if crate::Installation::of_role(self.role).uses_sqlite() {
                    return Ok(());
                }
                let members = etcd::etcd_members().await?;
                may_change_etcd(&self.version, &members).or_else(|error| {
                    // A member that is down reports no version. The risk to quorum matters more.
                    check_quorum(host, self.node_ip, &members)?;
                    Err(error)
                })
            }
            Role::Agent => {
                let now = version_of(&paths::binary()).await;
                let now: ComparableVersion = now
                    .ok_or_else(|| {
                        Error::failed(format!(
                            "cannot determine the version of {}",
                            paths::binary().display()
                        ))
                    })?
                    .parse()?;
                let server = if ordered {
                    None
                } else {
                    Some(
                        ask_patiently(async || server_version(self.role, &self.api.url()).await)
                            .await?,
                    )
                };
                may_change_agent(&name, &now, &self.version, server.as_ref())
            }
        }
    }

    /// Has the new k3s on this host, beside the one that runs, and makes sure that it can be run
    /// and says that version.
    ///
    /// # Errors
    /// When it cannot be downloaded, run, or says another version; nothing is replaced then.
    pub async fn fetch_binary(&mut self, host: &Host) -> Result<()> {
        if !self.replaces_binary(host).await? {
            return Ok(());
        }
        self.source = download_source(host, &self.source).await?;
        let file = match &self.source {
            K3sSource::File(path) | K3sSource::Sent { path, .. } => path.clone(),
            K3sSource::Host | K3sSource::Release { .. } => {
                return Err(Error::invalid(
                    "no source for the new k3s binary is specified",
                ));
            }
        };
        let fits = match version_of(&file).await {
            Some(version) if version == self.version.as_str() => self.takes_the_flags(&file).await,
            Some(version) => Err(Error::refused(format!(
                "the new k3s binary reports version {version} instead of {}",
                self.version
            ))
            .hint(
                "check that --k3s-binary or the mirror provides the requested k3s version. The \
                 installed k3s is unchanged",
            )),
            None => Err(
                Error::failed("cannot run the new k3s binary on this host").hint(
                    "check that the binary is executable and built for the CPU architecture of \
                     this host. The installed k3s is unchanged",
                ),
            ),
        };
        if fits.is_err() {
            forget_download()?;
        }
        fits
    }

    /// Checks that the new k3s still knows the flags that are set here.
    async fn takes_the_flags(&self, k3s: &Path) -> Result<()> {
        let flags = effective_settings(self.role)?.flags();
        let mut removed = unknown_flags(k3s, self.role, &flags).await?;
        // A server ignores unknown config keys, so a key that the installed k3s does not know
        // either is harmless. If the installed k3s cannot be queried, every unknown key counts.
        if let Ok(ignored) = unknown_flags(&paths::binary(), self.role, &removed).await {
            removed.remove_all(&ignored);
        }
        self.refuse_unknown(&removed)
    }

    fn refuse_unknown(&self, gone: &K3sFlags) -> Result<()> {
        if gone.is_empty() {
            return Ok(());
        }
        let hint = format!(
            "remove the unsupported settings from cluster.yaml. On each host, also remove the \
             settings from {}, its drop-ins, and the environment and command line of {}. The \
             installed k3s is unchanged",
            paths::config_file().display(),
            paths::unit(self.role)
        );
        let what = format!("k3s {} no longer supports {gone}", self.version);
        Err(Error::refused(what).hint(hint))
    }

    /// Warns of APIs that somebody uses and that the new version does not serve.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub async fn warn_of_removed_apis(&self, host: &Host) -> Result<()> {
        if self.role == Role::Agent || !self.replaces_binary(host).await? {
            return Ok(());
        }
        match removed_apis_in_use(&self.version).await {
            Ok(used) if used.is_empty() => {}
            Ok(used) => {
                let used: Vec<String> = used.into_iter().collect();
                host.reporter.warn(
                    format!(
                        "clients have recently used APIs that k3s {} no longer serves: {}",
                        self.version,
                        shorten_list(&used, 5, ", ")
                    ),
                    Some(
                        "migrate the clients to newer API versions, or their requests will fail. \
                         See https://kubernetes.io/docs/reference/using-api/deprecation-guide/"
                            .into(),
                    ),
                );
            }
            Err(e) => host.reporter.warn(
                format!(
                    "cannot check whether clients still use APIs that are removed in the new k3s \
                     version: {}",
                    e.chain()
                ),
                None,
            ),
        }
        Ok(())
    }

    fn start_step(&self) -> StartStep {
        StartStep::new(self.role, self.node_ip, true)
    }

    /// The steps: the new one in its place and started.
    pub fn replace_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        plan.push(ReplaceStep {
            upgrade: self.clone(),
        });
        plan.push(self.start_step());
        plan
    }

    /// The steps that wait until it works.
    pub fn wait_plan(&self) -> StepPlan {
        self.wait_for(Some(self.version.clone()))
    }

    /// The steps after which the one before is not needed any more.
    pub fn cleanup_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        if self.role == Role::Server {
            plan.push(EndDowngradeStep);
        }
        plan.push(CleanupStep);
        plan
    }

    /// Makes sure that the one before can start again, while the new one still runs.
    ///
    /// # Errors
    /// When its etcd will not start beside the others.
    pub async fn prepare_rollback(&self, host: &Host) -> Result<()> {
        match self.role {
            Role::Server => lower_cluster_version(host).await,
            Role::Agent => Ok(()),
        }
    }

    /// The steps that put the one before back, and wait until it works.
    pub async fn rollback_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        plan.push(RollbackStep {
            unit: paths::unit(self.role),
        });
        plan.push(self.start_step());
        plan.append(
            self.wait_for(
                version_of(&previous_binary())
                    .await
                    .and_then(|v| v.parse().ok()),
            ),
        );
        plan.append(self.cleanup_plan());
        plan
    }

    fn wait_for(&self, version: Option<ComparableVersion>) -> StepPlan {
        ready_plan(self.role, &self.api, version)
    }

    /// Ends when k3s has ended again and again, and says so: systemd would start it for ever.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn keeps_ending(&self, host: &Host) -> Result<Error> {
        let unit = paths::unit(self.role);
        let mut first = u32::MAX;
        loop {
            let now = host.systemd.unit_state(&unit).await?.restarts;
            // a restart by hand counts from nothing again
            first = first.min(now);
            if now - first >= ENDED {
                let lines = last_lines(&unit, 10, None).await.join("\n  ");
                return Ok(Error::failed(format!(
                    "{unit} exited {ENDED} times in a row with these log lines:\n  {lines}"
                ))
                .hint(format!("read the full log with `journalctl -u {unit}`")));
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// A k3s that has ended so often since its start, by itself, does not come up. Once may be bad
/// luck.
const ENDED: u32 = 3;

/// The new k3s in the place of the old one, which is kept.
struct ReplaceStep {
    upgrade: K3sUpgrade,
}

#[async_trait(?Send)]
impl Step for ReplaceStep {
    fn name(&self) -> String {
        "k3s binary".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if !self.upgrade.replaces_binary(host).await? {
            return Ok(StepState::InSync);
        }
        let now = version_of(&paths::binary())
            .await
            .unwrap_or_else(|| "(unknown version)".into());
        Ok(StepState::drifted(format!(
            "replace k3s {now} with {}",
            self.upgrade.version
        )))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if self.upgrade.role == Role::Server {
            keep_etcd_version().await?;
        }
        // one that is kept already is the last one that worked
        keep_copy(&paths::binary(), &previous_binary())?;
        self.upgrade.binary_step().apply(host).await
    }
}

/// The old k3s in its place again.
struct RollbackStep {
    unit: String,
}

#[async_trait(?Send)]
impl Step for RollbackStep {
    fn name(&self) -> String {
        "k3s binary rollback".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let right = same_content(&previous_binary(), &paths::binary())?;
        Ok(if right {
            StepState::InSync
        } else {
            StepState::drifted("restore the previous k3s binary")
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        install_file(
            host,
            &previous_binary(),
            &paths::binary(),
            0o755,
            &self.unit,
        )
        .await
    }
}

/// Nothing is left of an upgrade.
struct CleanupStep;

#[async_trait(?Send)]
impl Step for CleanupStep {
    fn name(&self) -> String {
        "upgrade cleanup".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let kept = previous_binary();
        Ok(if kept.exists() {
            StepState::drifted(format!("remove {}", kept.display()))
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        forget_etcd_version()?;
        engine::remove_file(&previous_binary())
    }
}

/// Returns the installed version if this host belongs to a cluster and must be upgraded to
/// `target`.
pub async fn version_to_upgrade(
    role: Role,
    target: &ComparableVersion,
) -> Option<ComparableVersion> {
    if !paths::ca(role).exists() {
        return None;
    }
    let installed = version_of(&paths::binary()).await?.parse().ok()?;
    needs_upgrade(&installed, target, previous_binary().exists()).then_some(installed)
}

/// An interrupted upgrade is resumed even if the binary was already replaced.
fn needs_upgrade(
    installed: &ComparableVersion,
    target: &ComparableVersion,
    interrupted: bool,
) -> bool {
    installed < target || (interrupted && installed == target)
}

/// Refuses a setup that would change the k3s version of a cluster member. Only an upgrade checks
/// the version skew, and k3s does not support downgrades. Returns `None` if the version is
/// unchanged or unknown.
pub async fn another_version(role: Role, source: &K3sSource) -> Option<PreflightFinding> {
    if !paths::ca(role).exists() {
        return None;
    }
    if matches!(source, K3sSource::Host) {
        return None;
    }
    let wanted = source_version(source).await?;
    let installed = version_of(&paths::binary())
        .await
        .filter(|installed| *installed != wanted)?;
    let error = version_change_error(&installed, &wanted);
    Some(PreflightFinding::fail(PreflightCheck::K3sVersion, &error))
}

fn version_change_error(installed: &str, wanted: &str) -> Error {
    let parse = |version: &str| version.parse::<ComparableVersion>().ok();
    let versions = parse(wanted).zip(parse(installed));
    if versions.is_some_and(|(wanted, installed)| wanted < installed) {
        return Error::refused(format!("cannot downgrade k3s from {installed} to {wanted}")).hint(
            format!(
                "specify the installed version with {}. If you use {}, point it to a k3s \
                 {installed} binary",
                HostOption::K3sVersion.with_value(installed),
                HostOption::K3sPath
            ),
        );
    }
    Error::refused(format!(
        "changing k3s from {installed} to {wanted} requires an upgrade"
    ))
    .hint(format!(
        "first upgrade to {wanted} with `smartup upgrade {}`, or keep the installed \
         version with {}",
        engine::target_flag(),
        HostOption::K3sVersion.with_value(installed)
    ))
}

/// Refuses a k3s that does not go with that of the cluster that a host is about to join, as its
/// ticket has it. None = it goes, or cannot be told.
pub async fn check_joiner_version(
    role: Role,
    source: &K3sSource,
    cluster: &K3sVersion,
) -> Option<PreflightFinding> {
    let own = source_version(source).await?.parse().ok()?;
    let cluster = cluster.release().parse().ok()?;
    let error = may_join(role, &own, &cluster).err()?;
    Some(PreflightFinding::fail(PreflightCheck::K3sVersion, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_version_or_an_interrupted_upgrade_starts_an_upgrade() {
        let installed = "v1.36.3+k3s1".parse().unwrap();
        for (target, interrupted, expected) in [
            ("v1.36.3+k3s2", false, true),
            ("v1.37.0+k3s1", false, true),
            ("v1.36.3+k3s1", false, false),
            ("v1.36.3+k3s1", true, true),
            ("v1.36.2+k3s1", false, false),
            ("v1.36.2+k3s1", true, false),
        ] {
            let needed = needs_upgrade(&installed, &target.parse().unwrap(), interrupted);
            assert_eq!(needed, expected, "{target}, interrupted: {interrupted}");
        }
    }
}
