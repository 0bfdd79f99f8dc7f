//! Prepares an installation. A package that cannot be resolved or downloaded blocks only itself and
//! the packages that depend on it.

pub(crate) mod cache;
pub(crate) mod failure_cause;
pub(crate) mod first_cause;
pub(crate) mod locks;
pub(crate) mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use system::{Error, ErrorKind, Machine, Result};
use tokio::time::Instant;
use updates_api::api::BootCheck;
use updates_api::{BannedPackages, PackageId};

use self::cache::{CACHE_LIMIT, TransactionState, trim_cache};
use self::failure_cause::failure_cause;
use crate::resolve::{DryRun, ExcludedPackage, ResolvedUpdate, resolve_requested};
use crate::{DownloadRetry, PackageManager, PackageTransaction};

/// Maximum time to search for the packages that cannot be downloaded. Each attempt can wait for a
/// network timeout, and the default of `timeouts.download` is one hour.
const SEARCH_TIMEOUT: Duration = Duration::from_mins(20);

impl dyn PackageManager + '_ {
    /// Downloads the largest part of `allowed` that can be installed without other builds. Checks
    /// the free space first if `check_space` is true. Omits the boot checks in `skipped_checks`.
    ///
    /// # Errors
    /// Fails if the host needs a repair, has too little space or stays locked, or if no package can
    /// be downloaded.
    pub async fn download_allowed(
        &self,
        host: &Machine,
        allowed: &BTreeSet<PackageId>,
        check_space: bool,
        skipped_checks: &[BootCheck],
    ) -> Result<ResolvedUpdate> {
        self.wait_until_idle(host).await?;
        self.ensure_consistent(host, allowed).await?;
        let planned = self.resolve_allowed(host, allowed).await?;
        if planned.transaction.is_empty() {
            return Ok(planned);
        }

        if check_space {
            self.make_room(host, &planned.transaction).await?;
        }
        match self
            .download(host, &planned.transaction, skipped_checks)
            .await
        {
            Ok(()) => return Ok(planned),
            Err(e) if failure_cause(&e).is_some() => return Err(e),
            Err(e) => tracing::warn!("{}", e.chain()),
        }

        // A repository may have replaced a build since the last check.
        self.refresh(host).await?;
        let current = self.resolve_allowed(host, allowed).await?;
        if current.transaction.is_empty() {
            return Ok(current);
        }
        let Err(error) = self
            .download(host, &current.transaction, skipped_checks)
            .await
        else {
            return Ok(current);
        };

        let error = with_remedy(error);
        let mut rest = self
            .download_rest(host, &current.transaction, &error, skipped_checks)
            .await?;
        if rest.transaction.is_empty() && current.transaction == planned.transaction {
            return Err(error);
        }
        rest.excluded.extend(current.excluded);
        Ok(rest)
    }

    /// Limits the package cache to 512 MiB after the installation of `transaction`, and deletes
    /// superseded builds. A failure is only logged.
    pub async fn clean_cache(&self, host: &Machine, transaction: &PackageTransaction) {
        trim_cache(
            self,
            host,
            transaction,
            TransactionState::Installed,
            CACHE_LIMIT,
        )
        .await;
    }

    /// Trims the cache before a download. If the space is insufficient, empties the cache. The
    /// files for rollbacks remain, because a bad update can be the cause of a full disk.
    async fn make_room(&self, host: &Machine, transaction: &PackageTransaction) -> Result<()> {
        let check_with = async |limit| {
            trim_cache(self, host, transaction, TransactionState::Pending, limit).await;
            self.check_download_space(host, transaction).await
        };
        match check_with(CACHE_LIMIT).await {
            Err(e) if e.kind == ErrorKind::Refused => check_with(0).await,
            checked => checked,
        }
    }

    /// Downloads the largest possible part of a transaction whose download failed with `error`.
    async fn download_rest(
        &self,
        host: &Machine,
        failed: &PackageTransaction,
        error: &Error,
        skipped_checks: &[BootCheck],
    ) -> Result<ResolvedUpdate> {
        if !self.supports_partial_upgrades() {
            return Err(error.clone());
        }

        let DownloadRetry { missing, requested } = self.download_retry(host, failed, error).await?;
        let allowed = &failed.packages().cloned().collect::<BTreeSet<_>>() - &missing;

        let added = failed.changes.iter().filter(|c| c.from.is_none());
        let new_packages = &added.map(|c| c.to.clone()).collect::<BTreeSet<_>>() - &missing;

        let started = Instant::now();
        let attempt = async |subset: &BTreeSet<PackageId>| {
            if started.elapsed() > SEARCH_TIMEOUT {
                return Ok(Err(error.chain_with_hint()));
            }
            let dry_run = self.dry_run_within(host, subset, &allowed, &new_packages);
            let transaction = match dry_run.await? {
                Ok(transaction) => transaction,
                rejected => return Ok(rejected),
            };

            match self.download(host, &transaction, skipped_checks).await {
                Ok(()) => Ok(Ok(transaction)),
                Err(e) if failure_cause(&e).is_some() => Err(e),
                Err(e) => Ok(Err(with_remedy(e).chain_with_hint())),
            }
        };

        let mut rest = resolve_requested(&requested, &BannedPackages::default(), attempt).await?;

        let reason = error.chain_with_hint();
        rest.excluded
            .splice(..0, exclude_all(&missing, &reason).excluded);
        Ok(rest)
    }

    /// Resolves the largest part of `allowed` that needs no other builds. Without support for
    /// partial upgrades, the transaction contains either all available upgrades or nothing.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn resolve_allowed(
        &self,
        host: &Machine,
        allowed: &BTreeSet<PackageId>,
    ) -> Result<ResolvedUpdate> {
        let refuse_partial = |cause: String| {
            let reason = format!(
                "{} does not support partial upgrades, and {cause}",
                self.name()
            );
            Ok(exclude_all(allowed, &reason))
        };
        let omitted = self.omitted_upgrades(host, allowed).await?;
        if !omitted.is_empty() {
            return refuse_partial(format!("the update omits {}", omitted.join(", ")));
        }

        // A new package is installed only as a dependency, unless the package replaces an installed
        // package.
        let installed = self.installed(host).await?;
        let names: BTreeSet<_> = installed.iter().map(PackageId::name).collect();
        let is_new = |package: &PackageId| !names.contains(package.name());
        let successors = if allowed.iter().any(is_new) {
            self.successors(host).await?
        } else {
            BTreeMap::new()
        };
        let mut requested = allowed - &installed;
        requested.retain(|package| !is_new(package) || successors.contains_key(package));
        let new_packages = allowed.iter().filter(|p| is_new(p)).cloned().collect();

        let resolved = resolve_requested(&requested, &BannedPackages::default(), async |subset| {
            self.dry_run_within(host, subset, allowed, &new_packages)
                .await
        })
        .await?;
        match resolved.excluded.first() {
            Some(ExcludedPackage { package, reason }) if !self.supports_partial_upgrades() => {
                refuse_partial(format!("{package} cannot be installed: {reason}"))
            }
            _ => Ok(resolved),
        }
    }

    /// Simulates the installation of `requested`, and rejects any build outside `allowed`.
    /// `new_packages` has the allowed builds of the packages that are not installed.
    async fn dry_run_within(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
        allowed: &BTreeSet<PackageId>,
        new_packages: &BTreeSet<PackageId>,
    ) -> Result<DryRun> {
        let within = |transaction: PackageTransaction| {
            if let Some(other) = transaction.packages().find(|p| !allowed.contains(p)) {
                return Err(format!("requires {other}, which is not part of the update"));
            }
            Ok(transaction)
        };
        let result = self.dry_run(host, requested).await?.and_then(within);
        if result.is_ok() || new_packages.is_empty() {
            return Ok(result);
        }

        let completed = requested | &self.new_dependencies(host, requested, new_packages).await?;
        if completed == *requested {
            return Ok(result);
        }
        Ok(self.dry_run(host, &completed).await?.and_then(within))
    }
}

fn exclude_all(packages: &BTreeSet<PackageId>, reason: &str) -> ResolvedUpdate {
    let excluded = packages.iter().map(|package| ExcludedPackage {
        package: package.clone(),
        reason: reason.to_owned(),
    });
    ResolvedUpdate {
        transaction: PackageTransaction::default(),
        excluded: excluded.collect(),
    }
}

/// Adds a hint to the error of a download. A refusal already has a hint.
fn with_remedy(error: Error) -> Error {
    if error.kind == ErrorKind::Refused {
        return error;
    }
    error.hint("check the repository, or skip the version with `smartup updates ban VERSION`")
}
