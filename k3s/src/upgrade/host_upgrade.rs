//! Upgrades k3s on the local host, and rolls back if the new version does not work.
//!
//! The old binary is kept at [`previous_binary`] from before the replacement until the new version
//! works. The upgrade is in progress while that file exists. After an interruption at any point,
//! running the upgrade again either completes the upgrade or rolls back.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use config::{K3sSource, K3sVersion, PreflightCheck, Role, shorten_list};
use kubernetes::list_nodes;
use system::{
    Context as _, Error, Host, HostOption, Machine, OptionSyntax, PreflightFinding, Result,
    RetryPolicy, Step, StepPlan, StepState, backup_path, install_file, last_lines,
};

use crate::api::client::{ClusterApi, api_client, server_version};
use crate::api::deprecated_apis::removed_apis_in_use;
use crate::config_plan::role_flags::unknown_flags;
use crate::etcd::client as etcd;
use crate::etcd::downgrade::{
    CancelDowngradeStep, lower_cluster_version, remove_saved_etcd_version, save_etcd_version,
};
use crate::etcd::local_member::may_stop_here;
use crate::install::binary::{
    BinaryStep, download_source, remove_download, source_binary, version_of,
};
use crate::install::cgroups::check_kubelet_cgroups;
use crate::service::restart::ready_plan;
use crate::service::start::StartStep;
use crate::upgrade::removed_arguments::removed_arguments;
use crate::upgrade::skew::{
    RunningNode, may_change_agent, may_change_etcd, may_change_server, may_join,
};
use crate::{K3sFlags, K3sHost, effective_settings, paths};

/// The target version of a k3s upgrade, and the host settings that the upgrade requires.
#[derive(Debug, Clone)]
pub struct K3sUpgrade {
    pub k3s: K3sHost,
    pub role: Role,
    pub node_ip: IpAddr,
    /// The VIP or the endpoint of the cluster.
    pub api: ClusterApi,
    pub source: K3sSource,
    pub version: K3sVersion,
}

/// The time for which a failed API request is retried during an upgrade, because the VIP may be
/// moving to another server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Retries a read-only request for up to 15 seconds.
///
/// # Errors
/// Returns the error of the last attempt.
pub async fn retry_request<T, Fut>(request: impl FnMut() -> Fut) -> Result<T>
where
    Fut: Future<Output = Result<T>>,
{
    RetryPolicy::every(Duration::from_secs(1))
        .with_timeout(RETRY_TIMEOUT)
        .run(request, |_: &Error| true)
        .await
}

/// Returns the path where the old k3s binary is kept while an upgrade is in progress.
fn previous_binary() -> PathBuf {
    backup_path("k3s-before-upgrade")
}

/// Returns true if both paths exist and resolve to the same file.
fn is_same_file(machine: &Machine, a: &Path, b: &Path) -> Result<bool> {
    let resolve = |path: &Path| {
        machine
            .fs
            .canonicalize(path)
            .context(format!("cannot resolve {}", path.display()))
    };
    Ok(machine.fs.exists(a)? && machine.fs.exists(b)? && resolve(a)? == resolve(b)?)
}

/// Returns the version of the k3s binary at `path`. Fails if the binary reports no version.
async fn require_version(machine: &Machine, path: &Path) -> Result<K3sVersion> {
    version_of(machine, path).await.ok_or_else(|| {
        Error::failed(format!(
            "cannot determine the version of {}",
            path.display()
        ))
        .hint(
            "run the command again. If the binary is damaged, replace the binary with a copy of \
             the same k3s version",
        )
    })
}

/// Returns the installed k3s version, or `None` if the host is not a cluster member or has no k3s
/// binary.
async fn member_version(k3s: &K3sHost, role: Role) -> Result<Option<K3sVersion>> {
    let binary = paths::binary(k3s);
    if !k3s.fs.exists(paths::ca(k3s, role))? || !k3s.fs.exists(&binary)? {
        return Ok(None);
    }

    require_version(k3s, &binary).await.map(Some)
}

impl K3sUpgrade {
    fn binary_step(&self) -> BinaryStep {
        BinaryStep {
            k3s: self.k3s.clone(),
            source: self.source.clone(),
            unit: paths::unit(&self.k3s, self.role),
        }
    }

    /// Returns true if the new k3s binary is not installed yet.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub async fn replaces_binary(&self, host: &Host) -> Result<bool> {
        Ok(self.binary_step().check(host).await? != StepState::InSync)
    }

    /// Returns true if the target has a different minor version than the installed k3s. Also
    /// returns true if the installed version is unknown, so that a required drain is not skipped.
    pub async fn changes_minor(&self) -> bool {
        let installed = version_of(&self.k3s, &paths::binary(&self.k3s)).await;
        installed.is_none_or(|installed| installed.minor() != self.version.minor())
    }

    /// Returns true if k3s must be restarted on this host.
    ///
    /// # Errors
    /// Fails if a file cannot be read or systemd does not respond.
    pub async fn needs_restart(&self, host: &Host) -> Result<bool> {
        Ok(self.replaces_binary(host).await?
            || self.start_step().check(host).await? != StepState::InSync)
    }

    /// Returns true if an upgrade was started on this host and has not finished.
    ///
    /// # Errors
    /// Fails if the backup directory cannot be read.
    pub fn is_in_progress(&self) -> Result<bool> {
        self.k3s.fs.exists(previous_binary())
    }

    /// Checks that this host may change to the target version, given the current state of the
    /// cluster. If `ordered` is true, the servers are upgraded before this agent node, so the
    /// current server version is not checked.
    ///
    /// # Errors
    /// Returns `Refused` with the violated rule if the change is not allowed. Fails if the cluster
    /// cannot be queried.
    pub async fn check_allowed(&self, host: &Host, ordered: bool) -> Result<()> {
        match self.k3s.installation().filter(|k3s| k3s.role == self.role) {
            Some(k3s) if is_same_file(&self.k3s, &k3s.binary, &paths::binary(&self.k3s))? => {}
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
                    paths::unit(&self.k3s, self.role)
                ))
                .hint("run `smartup doctor --local` on this host"));
            }
        }

        if !self.replaces_binary(host).await? {
            return Ok(());
        }

        let flags = effective_settings(&self.k3s, self.role)?.flags();
        check_kubelet_cgroups(&self.k3s, &self.version, &flags)?;
        self.refuse_unknown(&removed_arguments(&self.version, &flags))?;

        let name = self.k3s.node_name()?.to_string();
        match self.role {
            Role::Server => {
                let client = api_client(
                    &self.k3s,
                    &paths::kubeconfig(&self.k3s, self.role),
                    Some(&self.api.url()),
                )
                .await?;
                let nodes = retry_request(|| list_nodes(&client)).await?;
                let running: Vec<RunningNode> = nodes
                    .iter()
                    .map(RunningNode::try_from)
                    .collect::<Result<_>>()?;
                may_change_server(&name, &self.version, &running)?;

                if self.k3s.uses_sqlite()? {
                    return Ok(());
                }
                let members = etcd::etcd_members_via(&self.k3s, &nodes).await?;
                let allowed = may_change_etcd(&self.version, &members);
                if allowed.is_err() {
                    // A member that is down reports no version. The risk to quorum matters more.
                    may_stop_here(&self.k3s, host, self.node_ip).await?;
                }
                allowed
            }
            Role::Agent => {
                let installed = require_version(&self.k3s, &paths::binary(&self.k3s)).await?;
                let server = if ordered {
                    None
                } else {
                    Some(
                        retry_request(|| async {
                            server_version(&self.k3s, self.role, &self.api.url()).await
                        })
                        .await?,
                    )
                };
                may_change_agent(&name, &installed, &self.version, server.as_ref())
            }
        }
    }

    /// Downloads the new k3s binary without replacing the installed binary. Verifies that the new
    /// binary runs, reports the target version and supports the configured flags.
    ///
    /// # Errors
    /// Fails if the download or the verification fails. The installed k3s is unchanged in that
    /// case.
    pub async fn fetch_binary(&mut self, host: &Host) -> Result<()> {
        if !self.replaces_binary(host).await? {
            return Ok(());
        }

        self.source = download_source(&self.k3s, host, &self.source).await?;
        let file = match &self.source {
            K3sSource::File(path) | K3sSource::Sent { path, .. } => path.clone(),
            K3sSource::Host | K3sSource::Release { .. } => {
                return Err(Error::invalid(
                    "no source for the new k3s binary is specified",
                ));
            }
        };

        let verification = match version_of(&self.k3s, &file).await {
            Some(version) if version == self.version => self.check_flags_supported(&file).await,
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
        if verification.is_err() {
            remove_download(&self.k3s)?;
        }
        verification
    }

    async fn check_flags_supported(&self, binary: &Path) -> Result<()> {
        let flags = effective_settings(&self.k3s, self.role)?.flags();
        let mut removed = unknown_flags(&self.k3s, binary, self.role, &flags).await?;
        // A server ignores unknown config keys, so a key that the installed k3s does not know
        // either is harmless. If the installed k3s cannot be queried, every unknown key counts.
        if let Ok(ignored) =
            unknown_flags(&self.k3s, &paths::binary(&self.k3s), self.role, &removed).await
        {
            removed.remove_all(&ignored);
        }
        self.refuse_unknown(&removed)
    }

    fn refuse_unknown(&self, removed: &K3sFlags) -> Result<()> {
        if removed.is_empty() {
            return Ok(());
        }
        let hint = format!(
            "remove the unsupported settings from cluster.yaml. On each host, also remove the \
             settings from {}, its drop-ins, and the environment and command line of {}. The \
             installed k3s is unchanged",
            paths::config_file(&self.k3s).display(),
            paths::unit(&self.k3s, self.role)
        );
        let description = format!("k3s {} no longer supports {removed}", self.version);
        Err(Error::refused(description).hint(hint))
    }

    /// Warns if clients use APIs that the target version no longer serves.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub async fn warn_of_removed_apis(&self, host: &Host) -> Result<()> {
        if self.role == Role::Agent || !self.replaces_binary(host).await? {
            return Ok(());
        }

        match removed_apis_in_use(&self.k3s, &self.version).await {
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
        StartStep::new(&self.k3s, self.role, self.node_ip, true)
    }

    pub fn replace_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        plan.push(ReplaceStep {
            upgrade: self.clone(),
        });
        plan.push(self.start_step());
        plan
    }

    /// Returns the steps that wait until the node is ready with the target version.
    pub fn wait_plan(&self) -> StepPlan {
        self.wait_for(Some(self.version.clone()))
    }

    /// Returns the steps that finish the upgrade and delete the old binary.
    pub fn cleanup_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        if self.role == Role::Server {
            plan.push(CancelDowngradeStep {
                k3s: self.k3s.clone(),
            });
        }
        plan.push(CleanupStep);
        plan
    }

    /// Ensures that the old k3s version can start again, by lowering the etcd cluster version on a
    /// server. Call this method while the new version is still running.
    ///
    /// # Errors
    /// Fails if the old etcd version would not be able to start with the other members.
    pub async fn prepare_rollback(&self, host: &Host) -> Result<()> {
        match self.role {
            Role::Server => lower_cluster_version(&self.k3s, host).await,
            Role::Agent => Ok(()),
        }
    }

    /// Returns the steps that restore the old binary and wait until the node is ready.
    /// If k3s `has_restarted` with the new binary, an unresponsive etcd does not block the rollback.
    pub async fn rollback_plan(&self, has_restarted: bool) -> StepPlan {
        let mut start = self.start_step();
        start.is_repair = has_restarted;

        let mut plan = StepPlan::default();
        plan.push(RollbackStep {
            k3s: self.k3s.clone(),
            unit: paths::unit(&self.k3s, self.role),
        });
        plan.push(start);
        plan.append(self.wait_for(version_of(&self.k3s, &previous_binary()).await));
        plan.append(self.cleanup_plan());
        plan
    }

    fn wait_for(&self, version: Option<K3sVersion>) -> StepPlan {
        ready_plan(&self.k3s, self.role, &self.api, version)
    }

    /// Waits until k3s is in a crash loop, and then returns an error that contains the last log
    /// lines. Without this check, systemd would restart k3s forever.
    pub async fn wait_for_crash_loop(&self, host: &Host) -> Error {
        let unit = paths::unit(&self.k3s, self.role);
        let mut baseline = u32::MAX;
        loop {
            // A failed query is no evidence of a crash, and must not cause a rollback.
            let Ok(system::UnitState { restarts, .. }) = host.systemd.unit_state(&unit).await
            else {
                tokio::time::sleep(CRASH_POLL_INTERVAL).await;
                continue;
            };

            // A manual restart resets systemd's counter.
            baseline = baseline.min(restarts);
            if restarts - baseline >= CRASH_LOOP_THRESHOLD {
                let lines = last_lines(&self.k3s, &unit, 10, None).await.join("\n  ");
                return Error::failed(format!(
                    "{unit} exited {CRASH_LOOP_THRESHOLD} times in a row with these log lines:\n  {lines}"
                ))
                .hint(format!("read the full log with `journalctl -u {unit}`"));
            }
            tokio::time::sleep(CRASH_POLL_INTERVAL).await;
        }
    }
}

/// The number of unexpected k3s exits that counts as a crash loop. A single exit may be a transient
/// failure.
const CRASH_LOOP_THRESHOLD: u32 = 3;
const CRASH_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The step that replaces the k3s binary during an upgrade and keeps a copy of the old binary.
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
        let installed = version_of(&self.upgrade.k3s, &paths::binary(&self.upgrade.k3s))
            .await
            .map_or_else(|| "(unknown version)".to_owned(), String::from);
        Ok(StepState::drifted(format!(
            "replace k3s {installed} with {}",
            self.upgrade.version
        )))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if self.upgrade.role == Role::Server {
            save_etcd_version(&self.upgrade.k3s).await?;
        }
        // An existing copy is not overwritten, because the copy is the last version that worked.
        self.upgrade
            .k3s
            .fs
            .back_up_file(paths::binary(&self.upgrade.k3s), previous_binary())?;
        self.upgrade.binary_step().apply(host).await
    }
}

/// The step that restores the k3s binary from before the upgrade.
struct RollbackStep {
    k3s: K3sHost,
    unit: String,
}

#[async_trait(?Send)]
impl Step for RollbackStep {
    fn name(&self) -> String {
        "k3s binary rollback".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let is_restored = self
            .k3s
            .fs
            .same_content(previous_binary(), paths::binary(&self.k3s))?;
        Ok(if is_restored {
            StepState::InSync
        } else {
            StepState::drifted("restore the previous k3s binary")
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        install_file(
            host,
            &previous_binary(),
            &paths::binary(&self.k3s),
            0o755,
            &self.unit,
        )
        .await
    }
}

/// The step that deletes the old k3s binary and the saved etcd version after an upgrade or a
/// rollback.
struct CleanupStep;

#[async_trait(?Send)]
impl Step for CleanupStep {
    fn name(&self) -> String {
        "upgrade cleanup".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let kept = previous_binary();
        Ok(if host.fs.exists(&kept)? {
            StepState::drifted(format!("remove {}", kept.display()))
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        remove_saved_etcd_version(host)?;
        host.fs.remove_file(previous_binary())
    }
}

/// Returns the installed k3s version if this host belongs to a cluster and must be upgraded to
/// `target`. Otherwise, returns `None`.
///
/// # Errors
/// Fails if the installed version is unknown.
pub async fn version_to_upgrade(
    k3s: &K3sHost,
    role: Role,
    target: &K3sVersion,
) -> Result<Option<K3sVersion>> {
    let installed = member_version(k3s, role).await?;
    let interrupted = k3s.fs.exists(previous_binary())?;

    Ok(installed.filter(|installed| needs_upgrade(installed, target, interrupted)))
}

/// Returns true if `target` is newer than the installed version, or if an upgrade to `target` was
/// interrupted after the binary was replaced.
fn needs_upgrade(installed: &K3sVersion, target: &K3sVersion, interrupted: bool) -> bool {
    installed < target || (interrupted && installed == target)
}

/// Returns a failed preflight check if a setup would change the k3s version of a cluster member.
/// Only an upgrade checks the version skew, and k3s does not support downgrades. Returns `None` if
/// the host is not a member, if the version is unchanged, or if the new binary is not on the host
/// yet.
pub async fn check_version_unchanged(
    k3s: &K3sHost,
    role: Role,
    source: &K3sSource,
) -> Option<PreflightFinding> {
    let error = require_same_version(k3s, role, source).await.err()?;
    Some(PreflightFinding::fail(PreflightCheck::K3sVersion, &error))
}

async fn require_same_version(k3s: &K3sHost, role: Role, source: &K3sSource) -> Result<()> {
    if !matches!(source, K3sSource::Host)
        && let Some(installed) = member_version(k3s, role).await?
        && let Some(desired) = offered_version(k3s, source).await?
        && installed != desired
    {
        return Err(version_change_error(k3s.syntax, &installed, &desired));
    }

    Ok(())
}

/// Returns the k3s version of `source`, or `None` if the binary is not on this host. Fails if the
/// binary reports no version.
async fn offered_version(k3s: &K3sHost, source: &K3sSource) -> Result<Option<K3sVersion>> {
    let binary = match source {
        K3sSource::Release { version, .. } => return Ok(Some(version.version().clone())),
        _ => source_binary(k3s, source).await?,
    };

    match binary {
        Some(path) if k3s.fs.exists(&path)? => require_version(k3s, &path).await.map(Some),
        _ => Ok(None),
    }
}

fn version_change_error(
    syntax: OptionSyntax,
    installed: &K3sVersion,
    desired: &K3sVersion,
) -> Error {
    if desired < installed {
        return Error::refused(format!(
            "cannot downgrade k3s from {installed} to {desired}"
        ))
        .hint(format!(
            "specify the installed version with {}. If you use {}, point it to a k3s \
                 {installed} binary",
            HostOption::K3sVersion.with_value(syntax, installed.as_str()),
            HostOption::K3sPath.name(syntax)
        ));
    }
    Error::refused(format!(
        "changing k3s from {installed} to {desired} requires an upgrade"
    ))
    .hint(format!(
        "first upgrade to {desired} with `smartup upgrade {target_flag}`, or keep the installed \
         version with {}",
        HostOption::K3sVersion.with_value(syntax, installed.as_str()),
        target_flag = syntax.target_flag()
    ))
}

/// Returns a failed preflight check if the k3s version of a joining host is incompatible with the
/// cluster version from the join token. Returns `None` if the versions are compatible, or if the
/// binary is not on the host yet.
pub async fn check_join_version(
    k3s: &K3sHost,
    role: Role,
    source: &K3sSource,
    cluster: &K3sVersion,
) -> Option<PreflightFinding> {
    let own = offered_version(k3s, source).await.transpose()?;
    let error = own
        .and_then(|own| may_join(k3s.syntax, role, &own, cluster))
        .err()?;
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
