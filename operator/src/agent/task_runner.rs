//! The runner of tasks: the same program as the agent, but on the host itself, in a unit of
//! its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use engine::{Context as _, Error, ErrorKind, Result, Systemd, run_hook};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use packages::{
    HostAccess, PackageManager, ReadyKernel, RebootSentinel, RebootStatus, ResolvedUpdate,
    needs_reboot, reboot_blocker,
};
use updates::api::{HostRules, Phase, RebootNeed, SecurityFix};
use updates::{BannedPackages, HostCommand, K3sRelease, K3sUpdate, PackageName, PatchName};

use super::host_command::find_host_command;
use super::outdated_services::{OutdatedServices, restart_services, with_outdated_services};
use super::packet_filters::request_reboot_for_filters;
use super::processes::process_ids;
use super::state_dir::StateDir;
use super::task::{
    CheckResult, FoundUpdate, HostTask, InstallItems, TaskKind, TaskLog, TaskOutput, TaskResult,
    TaskUnit, host_uptime, reboot_need, shorten_text,
};

/// Interval in which it looks whether there is progress.
const SIGN: Duration = Duration::from_secs(5);
/// A gate command may take so long.
const GATE: Duration = Duration::from_secs(300);
/// A command that somebody has asked for may take so long; the agent ends one that hangs before.
const COMMAND: Duration = Duration::from_secs(24 * 3600);
/// Time limit for asking whether a reboot is needed, at the end of an installation, which has not
/// ended until then.
const NEED: Duration = Duration::from_secs(60);
/// Within this time systemd takes processes out of our unit.
const TAKEN_OUT: Duration = Duration::from_secs(5);
/// A reboot command may take so long; systemd would have ended us by then. So long the reboot also
/// waits for those who want the host to stay up.
const REBOOT: Duration = Duration::from_secs(600);

/// A task that concerns a host's k3s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum K3sTask {
    /// Find out whether it may change to the release, and fetch that.
    Download(K3sRelease),
    /// Update it; where a release does not work, it goes back to the one before.
    Update(K3sUpdate),
}

/// Carries out what the agent on this host has ordered, and writes down how it ended. `change_k3s`
/// does what concerns k3s; its errors are of the kind Refused where nothing was changed.
///
/// # Errors
/// When there is no order, it was begun before, or nothing can be written down. What the order
/// itself leads to is no error here.
pub async fn run_task(
    unit: TaskUnit,
    change_k3s: impl AsyncFn(K3sTask) -> Result<()>,
) -> Result<()> {
    let state_dir = StateDir::in_root(Path::new("/"));
    state_dir.create_folders()?;
    let task = state_dir
        .read_task(unit)?
        .ok_or_else(|| Error::failed("this host has no pending update task to run"))?;
    if state_dir.read_log(unit)?.is_some_and(|j| j.task == task.at) {
        return Err(Error::refused(
            "refusing to run an update task that was already started",
        ));
    }
    let worker = TaskRunner {
        host: HostAccess::this_host(),
        state_dir: state_dir.clone(),
        unit,
        at: task.at,
        change_k3s,
    };
    let ended = tokio::select! {
        ended = worker.carry_out(&task) => ended,
        never = worker.signal_progress() => match never {},
    };
    let begun = state_dir.read_log(unit)?.filter(|j| j.task == task.at);
    let installs = matches!(task.action, TaskKind::Install { .. });
    let result = match ended {
        Ok(result) => result,
        Err(e) => {
            tracing::error!("{}", e.chain_with_hint());
            let why = shorten_text(&e.chain_with_hint());
            if installs && (begun.is_none() || e.left_host_unchanged()) {
                TaskResult::Refused(why)
            } else {
                TaskResult::Failed(why)
            }
        }
    };
    if installs && !matches!(result, TaskResult::Refused(_)) && shuts_down().await {
        // who asked for that was most likely what was installed: it did not come to an end in this
        // boot
        return Err(Error::failed("the host is shutting down"));
    }
    let journal = |transaction| TaskLog {
        task: task.at,
        transaction,
        result: Some(result),
    };
    match begun {
        Some(begun) => state_dir.note_end(unit, &journal(begun.transaction))?,
        None => state_dir.write_log(unit, &journal(None))?,
    }
    if matches!(
        task.action,
        TaskKind::Install { .. } | TaskKind::Recover { .. } | TaskKind::Reboot { .. }
    ) && let Err(e) = keep_daemons().await
    {
        tracing::warn!(
            "daemons started by package scripts will stop when the update task exits: cannot move \
             the daemons to a separate systemd scope: {}",
            e.chain()
        );
    }
    Ok(())
}

/// Daemons that scripts of packages have started, other than by systemd, outlive this unit.
async fn keep_daemons() -> Result<()> {
    let (own, began) = (std::process::id(), Instant::now());
    let scope = format!("smartup-daemons-{own}.scope");
    let mut moved = Ok(());
    loop {
        let all = other_processes(own)?;
        if all.is_empty() {
            return Ok(());
        }
        if began.elapsed() > TAKEN_OUT {
            return moved;
        }
        // again, where one of them has ended meanwhile; once there is the scope, that is refused
        tracing::info!(
            scope,
            "package scripts started background processes (PIDs {all:?}); moving them to their \
             own systemd scope so that they keep running after the update"
        );
        moved = Systemd::connect()
            .await?
            .into_scope(
                &scope,
                "Daemons started by package scripts during a smartup update",
                &all,
            )
            .await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The other processes in a process's control groups.
fn other_processes(own: u32) -> Result<Vec<u32>> {
    let ours = control_groups(own).context("cannot read the cgroup of this process")?;
    Ok(process_ids(Path::new("/proc"))?
        .filter(|id| *id != own && control_groups(*id).is_ok_and(|theirs| theirs == ours))
        .collect())
}

/// Control groups of a process, as the kernel lists them.
fn control_groups(id: u32) -> std::io::Result<Vec<u8>> {
    fs::read(format!("/proc/{id}/cgroup"))
}

/// A bus that cannot be asked is no sign: what was installed may just have started it anew.
async fn shuts_down() -> bool {
    match Systemd::connect().await {
        Ok(systemd) => systemd.is_stopping().await.unwrap_or(false),
        Err(_) => false,
    }
}

struct TaskRunner<K> {
    host: HostAccess,
    state_dir: StateDir,
    unit: TaskUnit,
    at: Timestamp,
    change_k3s: K,
}

impl<K: AsyncFn(K3sTask) -> Result<()>> TaskRunner<K> {
    /// Writes down that the order begins.
    fn record_begin(&self, transaction: Option<packages::PackageTransaction>) -> Result<()> {
        self.state_dir.write_log(
            self.unit,
            &TaskLog {
                task: self.at,
                transaction,
                result: None,
            },
        )
    }

    /// Says that there is progress whenever there is.
    async fn signal_progress(&self) -> std::convert::Infallible {
        let mut before = self.host.progress_mark();
        loop {
            let mark = self.host.progress_mark();
            if mark.is_beyond(&before)
                && let Err(e) = self.state_dir.give_sign(self.unit, host_uptime())
            {
                tracing::warn!("{}", e.chain());
            }
            before = mark;
            tokio::time::sleep(SIGN).await;
        }
    }

    async fn carry_out(&self, task: &HostTask) -> Result<TaskResult> {
        let output = match &task.action {
            TaskKind::Check { listing, rules } => {
                self.record_begin(None)?;
                Ok(TaskOutput::Checked(
                    self.check_updates(*listing, rules).await,
                ))
            }
            TaskKind::Gate { command } => {
                self.record_begin(None)?;
                self.run_command(command, GATE).await
            }
            TaskKind::Command { command } => {
                self.record_begin(None)?;
                self.run_command(command, COMMAND).await
            }
            TaskKind::Download { packages } => {
                let log = self.state_dir.read_log(self.unit)?;
                let previous = log.and_then(|log| log.result);
                let check_space = needs_space_check(task.phase, previous.as_ref());
                self.record_begin(None)?;
                self.download_all(packages, check_space).await
            }
            TaskKind::Install {
                items: InstallItems::Patches(patches),
                rules,
            } => self.install_patches(patches, rules).await,
            TaskKind::Install {
                items: InstallItems::Packages(packages),
                rules,
            } => self.install_packages(packages, rules).await,
            TaskKind::Install {
                items: InstallItems::K3s(update),
                rules,
            } => {
                self.record_begin(None)?;
                (self.change_k3s)(K3sTask::Update(update.clone())).await?;
                Ok(TaskOutput::Installed {
                    reboot: self.reboot_need(rules).await,
                })
            }
            TaskKind::Recover { interrupted, k3s } => {
                self.record_begin(interrupted.clone())?;
                match k3s {
                    Some(update) => (self.change_k3s)(K3sTask::Update(update.clone())).await?,
                    None => {
                        PackageManager::detect(&self.host)?
                            .recover(&self.host, interrupted.as_ref())
                            .await?;
                    }
                }
                Ok(TaskOutput::Nothing {})
            }
            TaskKind::Reboot {
                command,
                rolls_back,
            } => {
                self.record_begin(None)?;
                return self.reboot(command.as_ref(), *rolls_back).await;
            }
        };
        output.map(TaskResult::Done)
    }

    /// Reboots the host, or returns `Refused` if the host might not boot again. A rollback is never
    /// blocked, because the previous system has already booted.
    async fn reboot(&self, command: Option<&HostCommand>, rolls_back: bool) -> Result<TaskResult> {
        if rolls_back {
            PackageManager::detect(&self.host)?
                .roll_back(&self.host)
                .await?;
        }
        if command.is_none() {
            wait_for_inhibitors().await?;
        }
        if !rolls_back && let Some(blocker) = self.find_reboot_blocker().await {
            tracing::error!("refusing to reboot the host: {blocker}");
            return Ok(TaskResult::Refused(shorten_text(&blocker)));
        }
        rustix::fs::sync();
        if let Some(command) = command {
            self.run_command(command, REBOOT).await?;
        } else {
            Systemd::connect().await?.reboot().await?;
        }
        Ok(TaskResult::Done(TaskOutput::Nothing {}))
    }

    /// Returns why the host must not reboot. A check that fails also blocks the reboot.
    async fn find_reboot_blocker(&self) -> Option<String> {
        let manager = PackageManager::detect(&self.host).ok();
        match tokio::time::timeout(NEED, reboot_blocker(&self.host, manager)).await {
            Ok(Ok(blocker)) => blocker,
            Ok(Err(e)) => Some(format!(
                "cannot check whether a reboot is safe: {}",
                e.chain()
            )),
            Err(_) => Some(format!(
                "the check of the package database timed out after {}s",
                NEED.as_secs()
            )),
        }
    }

    async fn run_command(&self, command: &HostCommand, limit: Duration) -> Result<TaskOutput> {
        let program = find_host_command(command)?;
        let out = run_hook(&program.to_string_lossy(), limit).await?;
        if out.success() {
            return Ok(TaskOutput::Nothing {});
        }
        let how = out.code.map_or_else(
            || "was killed by a signal".to_owned(),
            |code| format!("exited with code {code}"),
        );
        Err(Error::failed(format!(
            "host command {command} {how}: {}",
            out.last_lines(3)
        )))
    }

    async fn check_updates(&self, listing: bool, rules: &HostRules) -> CheckResult {
        let mut unreachable = Vec::new();
        let (packages, patches) = if listing {
            let packages = match PackageManager::detect(&self.host) {
                Ok(manager) => Some(
                    self.list_upgrades(manager, &mut unreachable)
                        .await
                        .map_err(|e| shorten_text(&e.chain())),
                ),
                Err(_) => None,
            };
            let patches = match ReadyKernel::detect(&self.host) {
                Some(live) => Some(
                    live.available(&self.host)
                        .await
                        .map_err(|e| shorten_text(&e.chain())),
                ),
                None => None,
            };
            (packages, patches)
        } else {
            (None, None)
        };
        CheckResult {
            packages,
            unreachable,
            patches,
            certificates: if listing { certificate_renewal() } else { None },
            reboot: self.reboot_need(rules).await,
        }
    }

    /// The upgrades, and what would come along anew; adds the repositories that cannot be asked to
    /// `unreachable`.
    async fn list_upgrades(
        &self,
        manager: PackageManager,
        unreachable: &mut Vec<String>,
    ) -> Result<Vec<FoundUpdate<PackageName>>> {
        let available = manager.available(&self.host).await?;
        let failed = available.unreachable.iter();
        unreachable.extend(failed.map(|repository| shorten_text(&repository.to_string())));
        let upgrades = available.upgrades;
        let names: BTreeSet<_> = upgrades.iter().map(|u| u.package.clone()).collect();
        let all = manager
            .resolve(&self.host, &names, &BannedPackages::default())
            .await?;
        // a fix may need what is new, as each kernel of Debian's is; that is installed only with
        // what needs it, and must not keep a fix waiting
        let any_fix = upgrades
            .iter()
            .any(|upgrade| upgrade.security.is_some())
            .then(SecurityFix::default);
        let anew: Vec<_> = all
            .transaction
            .packages()
            .filter(|p| !names.contains(p))
            .map(|p| FoundUpdate {
                security: any_fix.clone(),
                ..FoundUpdate::from(p.clone())
            })
            .collect();
        let upgrades = upgrades.into_iter().map(|upgrade| FoundUpdate {
            name: upgrade.package,
            published: upgrade.published,
            security: upgrade.security,
        });
        Ok(upgrades.chain(anew).collect())
    }

    async fn reboot_need(&self, rules: &HostRules) -> RebootNeed {
        let command = rules.sentinel_command.as_ref().map(find_host_command);
        let (sentinel, missing) = match (command, &rules.sentinel_file) {
            (Some(Err(e)), _) => (None, Some(e.chain())),
            (Some(Ok(path)), _) => {
                let argv = vec![path.to_string_lossy().into_owned()];
                (Some(RebootSentinel::Command(argv)), None)
            }
            (None, Some(file)) => (Some(RebootSentinel::File(file.as_str().into())), None),
            (None, None) => (None, None),
        };
        let manager = PackageManager::detect(&self.host).ok();
        let asked = needs_reboot(&self.host, manager, sentinel.as_ref());
        let reboot = match tokio::time::timeout(NEED, asked).await {
            Ok(Ok(reboot)) => reboot,
            Ok(Err(e)) => RebootStatus::Unknown(e.chain()),
            Err(_) => RebootStatus::Unknown(format!(
                "the reboot check timed out after {}s",
                NEED.as_secs()
            )),
        };
        let reboot = match (reboot, missing) {
            (RebootStatus::No | RebootStatus::Unknown(_), Some(why)) => RebootStatus::Unknown(why),
            (reboot, _) => reboot,
        };
        let outdated = find_outdated_services(rules).await;
        let reboot = with_outdated_services(reboot, &outdated);
        let blocker = self.find_reboot_blocker().await;
        reboot_need(reboot, &outdated.unwrap_or_default(), blocker)
    }

    async fn download_all(
        &self,
        wanted: &BTreeSet<PackageName>,
        check_space: bool,
    ) -> Result<TaskOutput> {
        let packages: BTreeSet<_> = wanted
            .iter()
            .filter(|p| !p.is_k3s_update())
            .cloned()
            .collect();
        let (mut left_out, mut drain_first) = if packages.is_empty() {
            (Vec::new(), false)
        } else {
            self.download_packages(&packages, check_space).await?
        };
        for package in wanted.iter().filter(|p| p.is_k3s_update()) {
            let Some(K3sUpdate::Release(release)) = K3sUpdate::of_package(package) else {
                continue;
            };
            match (self.change_k3s)(K3sTask::Download(release)).await {
                Ok(()) => drain_first = true,
                // packages do not wait for a k3s that cannot be had
                Err(e) if e.kind == ErrorKind::Refused || !packages.is_empty() => {
                    tracing::warn!(%package, "skipping package: {}", e.chain());
                    left_out.push(package.clone());
                }
                Err(e) => return Err(e),
            }
        }
        Ok(TaskOutput::Downloaded {
            left_out,
            drain_first,
        })
    }

    /// Packages that are left out, and whether the other packages require a drain.
    async fn download_packages(
        &self,
        wanted: &BTreeSet<PackageName>,
        check_space: bool,
    ) -> Result<(Vec<PackageName>, bool)> {
        let manager = PackageManager::detect(&self.host)?;
        self.in_order(manager, wanted).await?;
        let there = manager.installed(&self.host).await?;
        let resolved = self.resolve_transaction(manager, wanted, &there).await?;
        if !resolved.transaction.is_empty() {
            if check_space {
                manager
                    .check_download_space(&self.host, &resolved.transaction)
                    .await?;
            }
            manager.download(&self.host, &resolved.transaction).await?;
        }
        let installs: BTreeSet<_> = resolved.transaction.packages().collect();
        let left_out = left_out(wanted, &installs, &there);
        Ok((left_out, !resolved.transaction.impact().is_empty()))
    }

    /// That no other package is half installed: apt would set it up again together with these, and
    /// what it did then would be laid to their account.
    async fn in_order(
        &self,
        manager: PackageManager,
        wanted: &BTreeSet<PackageName>,
    ) -> Result<()> {
        if manager != PackageManager::Apt {
            return manager.recover(&self.host, None).await;
        }
        let wanted: BTreeSet<_> = wanted.iter().map(PackageName::name).collect();
        let mut half = manager.unclean_packages(&self.host).await?;
        half.retain(|name| !wanted.contains(name.as_str()));
        if half.is_empty() {
            return Ok(());
        }
        Err(Error::refused(format!(
            "partially installed packages require manual repair: {}",
            half.join(", ")
        ))
        .hint(
            "on the node: (1) list the affected packages with `dpkg --audit`, (2) run `dpkg \
             --configure -a`, (3) run `apt-get -f install`",
        ))
    }

    /// The transaction of as much of `allowed` as needs nothing else, where `there` is installed;
    /// with Arch, of all that is available, or nothing.
    async fn resolve_transaction(
        &self,
        manager: PackageManager,
        allowed: &BTreeSet<PackageName>,
        there: &BTreeSet<PackageName>,
    ) -> Result<ResolvedUpdate> {
        let left = manager.left_behind(&self.host, allowed).await?;
        if !left.is_empty() {
            tracing::warn!(
                "skipping all package updates to avoid a partial upgrade, because these packages \
                 cannot be updated yet: {}",
                left.join(", ")
            );
            return Ok(ResolvedUpdate::default());
        }
        let names: BTreeSet<_> = there.iter().map(PackageName::name).collect();
        let is_new = |package: &&PackageName| !names.contains(package.name());
        let successors = if allowed.iter().any(|package| is_new(&package)) {
            manager.successors(&self.host).await?
        } else {
            BTreeMap::new()
        };
        // what is new comes along with what needs it, unless it takes another's place
        let wanted = allowed
            .iter()
            .filter(|p| !there.contains(p) && (!is_new(p) || successors.contains_key(p)))
            .cloned()
            .collect();
        let mut others: BTreeSet<PackageName> = BTreeSet::new();
        loop {
            let resolved = manager
                .resolve(&self.host, &wanted, &others.iter().collect())
                .await?;
            let more: Vec<_> = resolved
                .transaction
                .packages()
                .filter(|p| !allowed.contains(p))
                .cloned()
                .collect();
            if more.is_empty() {
                for left in &resolved.excluded {
                    tracing::warn!(package = %left.package, "skipping package: {}", left.reason);
                }
                let partial = manager == PackageManager::Pacman && !resolved.excluded.is_empty();
                return Ok(if partial {
                    ResolvedUpdate::default()
                } else {
                    resolved
                });
            }
            others.extend(more);
        }
    }

    async fn install_packages(
        &self,
        allowed: &BTreeSet<PackageName>,
        rules: &HostRules,
    ) -> Result<TaskOutput> {
        let manager = PackageManager::detect(&self.host)?;
        let there = manager.installed(&self.host).await?;
        let transaction = self
            .resolve_transaction(manager, allowed, &there)
            .await?
            .transaction;
        self.record_begin(Some(transaction.clone()))?;
        if let Err(e) = manager.install(&self.host, &transaction).await {
            if e.kind != ErrorKind::Refused
                && let Err(also) = manager.recover(&self.host, Some(&transaction)).await
            {
                tracing::error!("{}", also.chain());
            }
            return Err(e);
        }
        if let Err(e) = request_reboot_for_filters(&self.host, &transaction).await {
            tracing::warn!(
                "cannot request a reboot for the updated packet filter: {}",
                e.chain()
            );
        }
        if let Err(e) = renew_services(rules).await {
            tracing::warn!("cannot restart all outdated services: {}", e.chain());
        }
        Ok(TaskOutput::Installed {
            reboot: self.reboot_need(rules).await,
        })
    }

    async fn install_patches(
        &self,
        patches: &BTreeSet<PatchName>,
        rules: &HostRules,
    ) -> Result<TaskOutput> {
        let live = ReadyKernel::detect(&self.host).ok_or_else(|| {
            Error::failed("cannot install live patches: ReadyKernel is not installed on this host")
        })?;
        self.record_begin(None)?;
        // each holds all before it
        if let Some(newest) = patches.last() {
            live.install(&self.host, *newest).await?;
        }
        Ok(TaskOutput::Installed {
            reboot: self.reboot_need(rules).await,
        })
    }
}

/// Returns true if a download must check the free space. `previous` is the result of the previous
/// task. The phase `Downloading` normally finds the files in the cache, but `smartup updates run`
/// also starts an update after a failed download.
fn needs_space_check(phase: Option<Phase>, previous: Option<&TaskResult>) -> bool {
    phase.is_none() || matches!(previous, Some(TaskResult::Failed(_)))
}

/// Waits until no inhibitor lock blocks a shutdown, for at most [`REBOOT`]. Package managers hold
/// such a lock while they run.
async fn wait_for_inhibitors() -> Result<()> {
    let (systemd, began) = (Systemd::connect().await?, Instant::now());
    while began.elapsed() < REBOOT {
        let blockers = systemd.shutdown_blockers().await;
        if blockers.is_empty() {
            break;
        }
        tracing::info!(
            "the reboot is blocked by systemd inhibitor locks: {}",
            blockers.join(", ")
        );
        tokio::time::sleep(SIGN).await;
    }
    Ok(())
}

/// The renewal of k3s's certificates, where it is due.
fn certificate_renewal() -> Option<FoundUpdate<PackageName>> {
    let certificates = k3s::RenewableCertificates::read();
    let first = certificates.due().next()?;
    let end = first.not_after.to_zoned(TimeZone::UTC).date();
    Some(FoundUpdate {
        // it waits for no stage: it is known since they were made
        published: Some(first.issued),
        ..FoundUpdate::from(K3sUpdate::renewal_package(end).ok()?)
    })
}

async fn find_outdated_services(rules: &HostRules) -> Result<OutdatedServices> {
    OutdatedServices::find(&Systemd::connect().await?, rules).await
}

/// Restarts the services that run what an installation has replaced.
async fn renew_services(rules: &HostRules) -> Result<()> {
    let systemd = Systemd::connect().await?;
    let outdated = OutdatedServices::find(&systemd, rules).await?;
    restart_services(&systemd, &outdated.restartable).await
}

/// Packages that are not on the host when `installs` are. What is `there` already was asked for by
/// a list that is older than its installation.
fn left_out(
    wanted: &BTreeSet<PackageName>,
    installs: &BTreeSet<&PackageName>,
    there: &BTreeSet<PackageName>,
) -> Vec<PackageName> {
    wanted
        .iter()
        .filter(|p| !installs.contains(p) && !there.contains(p))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_download_does_not_bypass_the_space_check() {
        let done = TaskResult::Done(TaskOutput::Nothing {});
        let failed = TaskResult::Failed("insufficient space".into());
        assert!(needs_space_check(None, Some(&done)));
        assert!(needs_space_check(Some(Phase::Downloading), Some(&failed)));
        assert!(!needs_space_check(Some(Phase::Downloading), Some(&done)));
    }

    #[test]
    fn what_is_installed_already_is_not_left_out() {
        let set = |names: &[&str]| {
            names
                .iter()
                .map(|n| n.parse().unwrap())
                .collect::<BTreeSet<PackageName>>()
        };
        let (wanted, installs, there) = (
            set(&["bash=5", "vim=9", "zsh=6"]),
            set(&["bash=5"]),
            set(&["vim=9", "zsh=5"]),
        );
        assert_eq!(
            left_out(&wanted, &installs.iter().collect(), &there),
            ["zsh=6".parse().unwrap()]
        );
    }
}
