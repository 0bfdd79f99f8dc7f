//! A test helper that runs the `updates-packages` crate on a lab host. The usage is
//! `manager MANAGER COMMAND`. The helper reads JSON from stdin and writes JSON to stdout. The command
//! `available` reads its `PackageSelection` from `$MANAGER_SELECTION`, and the known fixes from
//! `$MANAGER_KNOWN_FIXES`.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::process::ExitCode;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use system::{Error, ErrorKind, Machine, Result};
use updates_api::PackageId;
use updates_api::api::RollbackTrigger;
use updates_packages::{
    PackageManager, PackageTransaction, RebootSentinel, needs_reboot, rollback,
};

/// Returns how long an installation may make no progress: `$MANAGER_HANG_SECONDS`, or 20 s. The
/// default tolerates a slow disk. A test that expects a hang sets a shorter time.
fn hang_timeout() -> Duration {
    let seconds = std::env::var("MANAGER_HANG_SECONDS").ok();
    Duration::from_secs(seconds.and_then(|text| text.parse().ok()).unwrap_or(20))
}

#[derive(Deserialize)]
struct ResolveRequest {
    wanted: BTreeSet<PackageId>,
    banned: Vec<PackageId>,
}

fn main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let result = runtime
        .map_err(|e| Error::failed("cannot start tokio").because(e))
        .and_then(|runtime| runtime.block_on(run()));
    match result {
        Ok(output) => {
            println!("{output}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{}", error.chain());
            if error.kind == ErrorKind::Refused {
                ExitCode::from(4)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

async fn run() -> Result<String> {
    let host = Machine::local();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [manager, command] = arguments.as_slice() else {
        return Err(Error::invalid("usage: manager MANAGER COMMAND"));
    };
    if command == "detect" {
        return json(&updates_packages::detect(&host)?.name());
    }
    let managers = updates_packages::supported_managers();
    let known = managers.iter().find(|known| known.name() == manager);
    let manager = known
        .ok_or_else(|| Error::invalid(format!("unknown package manager {manager}")))?
        .as_ref();

    match command.as_str() {
        "available" => {
            let selection = std::env::var("MANAGER_SELECTION");
            let selection = parse(selection.as_deref().unwrap_or("{}"))?;
            let fixes = std::env::var("MANAGER_KNOWN_FIXES");
            let fixes: Vec<_> = parse(fixes.as_deref().unwrap_or("[]"))?;
            json(&manager.available(&host, &selection, &fixes).await?)
        }
        "look-up-fixes" => {
            let available = manager.available(&host, &parse("{}")?, &[]).await?;
            let found = |upgrade: updates_packages::PackageUpgrade| updates_api::FoundUpdate {
                installed: upgrade.installed,
                requires: upgrade.requires,
                ..upgrade.package.into()
            };
            let listed: Vec<_> = available.upgrades.into_iter().map(found).collect();
            json(&manager.look_up_fixes(&host, &stdin()?, &listed).await?)
        }
        "updater-policy" => json(&manager.updater_policy(&host).await?),
        "resolve" => {
            let input: ResolveRequest = stdin()?;
            json(
                &manager
                    .resolve(&host, &input.wanted, &input.banned.iter().collect())
                    .await?,
            )
        }
        "download" => json(
            &manager
                .download(&host, &stdin::<PackageTransaction>()?, &[])
                .await?,
        ),
        "install" => json(
            &abort_on_hang(
                &host,
                manager.install(&host, &stdin::<PackageTransaction>()?),
            )
            .await?,
        ),
        "recover" => json(
            &manager
                .recover(&host, stdin::<Option<PackageTransaction>>()?.as_ref())
                .await?,
        ),
        "update" => json(&update(&host, manager, &stdin()?).await?),
        "rollback-forecast" => {
            let available = manager.available(&host, &parse("{}")?, &[]).await?;
            json(&rollback::forecast(&host, manager, &available).await)
        }
        "rollback-keep" => {
            manager.refresh(&host).await?;
            json(&rollback::keep_installed(&host, manager).await?)
        }
        "rollback-records" => json(&rollback::records(&host)?),
        "rollback-plan" => json(
            &rollback::plan(&host, manager, &stdin()?, true)
                .await?
                .lines(),
        ),
        "rollback" | "rollback-manually" => {
            let (trigger, is_manual) = (RollbackTrigger::Controller, command != "rollback");
            json(&rollback::execute(&host, manager, &stdin()?, trigger, is_manual).await?)
        }
        "rollback-finish" => {
            rollback::finish(&host, manager).await;
            json(&())
        }
        "disruptive" => {
            let installed = manager.installed(&host).await?;
            let mut effects = manager.installed_effects(&host, &installed).await?;
            effects.retain(|_, effects| effects.is_disruptive);
            json(&Vec::from_iter(effects.into_keys()))
        }
        "installed" => json(&manager.installed(&host).await?),
        "reboot-blocker" => {
            json(&updates_packages::reboot_blocker(&host, Some(manager), &[], &[]).await?)
        }
        "needs-reboot" => {
            let sentinel = RebootSentinel::File("/var/run/reboot-required".into());
            json(&needs_reboot(&host, Some(manager), Some(&sentinel)).await?)
        }
        other => Err(Error::invalid(format!("unknown command {other}"))),
    }
}

/// Installs the newest version of every package like the update agent, with a rollback record.
async fn update(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &updates_api::TransactionId,
) -> Result<PackageTransaction> {
    let available = manager.available(host, &parse("{}")?, &[]).await?;
    let mut builds: Vec<_> = available
        .upgrades
        .into_iter()
        .flat_map(|u| u.requires.into_iter().chain([u.package]))
        .collect();
    builds.sort_by(|a, b| b.cmp_build(a));
    builds.dedup_by(|a, b| a.is_same_package(b));

    let allowed = builds.into_iter().collect();
    let transaction = manager
        .download_allowed(host, &allowed, false, &[])
        .await?
        .transaction;
    rollback::fetch(host, manager, &transaction).await;

    rollback::prepare(host, manager, id, &transaction).await?;
    if let Err(error) = manager.install(host, &transaction).await {
        rollback::record_failure(host, manager, id, &error).await?;
        return Err(error);
    }
    manager.clean_cache(host, &transaction).await;
    Ok(transaction)
}

/// Awaits `work`. Drops the future, which kills the running command, if the command makes no
/// progress for [`hang_timeout`].
async fn abort_on_hang(host: &Machine, work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut work = std::pin::pin!(work);
    let mut mark = host.progress_mark();
    loop {
        match tokio::time::timeout(hang_timeout(), &mut work).await {
            Ok(result) => return result,
            Err(_) if !host.progress_mark().has_advanced_since(&mark) => {
                return Err(Error::failed("it hangs"));
            }
            Err(_) => mark = host.progress_mark(),
        }
    }
}

fn stdin<T: DeserializeOwned>() -> Result<T> {
    let mut text = String::new();
    std::io::stdin()
        .read_to_string(&mut text)
        .map_err(|e| Error::failed("cannot read stdin").because(e))?;
    parse(&text)
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text).map_err(|e| Error::invalid("cannot parse the request").because(e))
}

fn json(value: &impl serde::Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|e| Error::failed("cannot write JSON").because(e))
}
