//! The preflight checks for keepalived on the host, and for the VIP on the layer 2 network.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use config::{PreflightCheck, VrrpSettings};
use system::{Error, Host, ImageTool, PreflightFinding, PreflightOutcome, Result};

use crate::existing::{ExistingConfig, examine_config, parse_vrrp_settings};
use crate::version::{self, KeepalivedRelease};
use crate::wire::{ClaimKind, ObservedRouter, ProbePace};
use crate::wire_checks::{MIGRATION_HINT, WireObservation, check_wire, for_existing_server};
use crate::{KeepalivedSettings, paths, wire};

/// The number of VRRP advertisements for the VIP after which a joining server stops listening. This
/// number is enough to learn the VRRP settings of the cluster, and to detect a split brain.
const SUFFICIENT_ADVERTISEMENTS: usize = 3;

/// Runs the preflight checks `keepalived` and `keepalived-config`, which verify that a supported
/// keepalived is installed or installable, and that no conflicting configuration exists.
pub async fn preflight(host: &Host, settings: &KeepalivedSettings) -> Vec<PreflightFinding> {
    let release = version::installed_release(host).await;
    let mut found = vec![match &release {
        Ok(None) => match ImageTool::detect(host) {
            Err(e) => PreflightFinding::fail(PreflightCheck::Keepalived, &e),
            Ok(Some(tool)) => PreflightFinding::fail(
                PreflightCheck::Keepalived,
                &tool.missing_package_error("keepalived"),
            ),
            Ok(None) => {
                PreflightFinding::ok(PreflightCheck::Keepalived, "keepalived will be installed")
            }
        },
        Ok(Some(r)) if *r >= KeepalivedRelease::MINIMUM => PreflightFinding::ok(
            PreflightCheck::Keepalived,
            format!("keepalived {}.{}.{} is installed", r.0, r.1, r.2),
        ),
        Ok(Some(r)) => {
            let message = format!(
                "keepalived {}.{}.{} is too old to support the required health checks",
                r.0, r.1, r.2
            );
            PreflightFinding::fail(
                PreflightCheck::Keepalived,
                &Error::failed(message).hint("install keepalived 2.0 or later"),
            )
        }
        Err(e) => PreflightFinding::fail(PreflightCheck::Keepalived, e),
    }];

    found.push(
        match check_replaceable(
            host,
            settings,
            release.ok().flatten().unwrap_or(KeepalivedRelease::NEWEST),
        ) {
            Ok(()) => PreflightFinding::ok(
                PreflightCheck::KeepalivedConfig,
                "no conflicting keepalived configuration found",
            ),
            Err(e) => PreflightFinding::fail(PreflightCheck::KeepalivedConfig, &e),
        },
    );
    found
}

/// Runs the preflight checks `vip` and `router-id`, and also `vrrp-match` if `joining` is true.
/// Takes slightly more than 1 s on the first server, and less on a joining server. Does not probe
/// the network if keepalived on this host is already running for the cluster.
pub async fn wire_preflight(
    host: &Host,
    settings: &KeepalivedSettings,
    joining: bool,
) -> Vec<PreflightFinding> {
    let is_takeover = match host.fs.exists(settings.k3s_tls_dir.join("server-ca.crt")) {
        Ok(has_ca) => has_ca && !host.journal.has_written(Path::new(paths::CONFIG)),
        Err(e) => return vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
    };

    let check = |observation: &WireObservation| {
        let found = check_wire(settings, joining, observation);
        if is_takeover {
            for_existing_server(found)
        } else {
            found
        }
    };

    match is_running_for_cluster(host, settings).await {
        Err(e) => vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
        Ok(true) => vec![PreflightFinding::ok(
            PreflightCheck::Vip,
            "keepalived is already running for this VIP",
        )],
        Ok(false) => match observe_wire(host, settings, joining).await {
            // A failover in progress can look like an address conflict. Report the conflict only if
            // a second observation confirms the conflict.
            Ok(observation) if joining && has_vip_failure(&check(&observation)) => {
                observe_wire(host, settings, joining).await.map_or_else(
                    |e| vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
                    |observation| check(&observation),
                )
            }
            Ok(observation) => check(&observation),
            Err(e) => vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
        },
    }
}

/// Runs the checks of [`wire_preflight`] on a server whose cluster moves to the VIP in `settings`.
/// `joining` is true if another server has already moved. Otherwise, the VIP must be unused.
pub async fn move_preflight(
    host: &Host,
    settings: &KeepalivedSettings,
    joining: bool,
) -> Vec<PreflightFinding> {
    match observe_wire(host, settings, joining).await {
        Ok(mut observation) => {
            // The other servers probe for the VIP at the same time.
            observation
                .claims
                .retain(|claim| claim.kind == ClaimKind::Holds);
            for_existing_server(check_wire(settings, joining, &observation))
        }
        Err(e) => vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
    }
}

fn has_vip_failure(found: &[PreflightFinding]) -> bool {
    found
        .iter()
        .any(|f| f.check == PreflightCheck::Vip && f.outcome == PreflightOutcome::Fail)
}

async fn is_running_for_cluster(host: &Host, settings: &KeepalivedSettings) -> Result<bool> {
    Ok((host.journal.has_written(Path::new(paths::CONFIG))
        || matches_manual_config(host, settings)?)
        && host.systemd.is_active(paths::UNIT).await?)
}

/// Returns true if a manually written keepalived configuration has the same VRRP settings as
/// `settings`.
fn matches_manual_config(host: &Host, settings: &KeepalivedSettings) -> Result<bool> {
    manual_vrrp_settings(host, settings.vip.addr())
        .map(|v| v.is_some_and(|v| v.agrees_with(&settings.vrrp)))
}

async fn observe_wire(
    host: &Host,
    settings: &KeepalivedSettings,
    joining: bool,
) -> Result<WireObservation> {
    let vip = settings.vip.addr();
    // A VIP that an interrupted run of smartup left on this host is not a conflict.
    let has_unmanaged_vip =
        host.facts.has_address(vip) && !host.journal.has_written(Path::new(paths::CONFIG));

    let timeout = settings.vrrp.advert_interval.listen_duration();
    let count = AtomicUsize::new(0);
    let is_done = move |router: &ObservedRouter| {
        joining
            && router.advertisement.addresses.contains(&vip)
            && count.fetch_add(1, Ordering::Relaxed) + 1 >= SUFFICIENT_ADVERTISEMENTS
    };

    let (claims, routers) = tokio::try_join!(
        wire::who_has(
            host,
            &settings.interface,
            vip,
            if joining {
                ProbePace::Quick
            } else {
                ProbePace::Careful
            }
        ),
        wire::listen_for_advertisements(host, &settings.interface, vip.is_ipv6(), timeout, is_done)
    )?;
    let claims =
        wire::without_sibling_nics(host, &settings.interface, vip, claims, &routers).await?;

    Ok(WireObservation {
        has_unmanaged_vip,
        claims,
        routers,
    })
}

/// Returns the VRRP settings of a manually written keepalived configuration for the VIP on this
/// host. Returns `None` if there is no such configuration, or if smartup cannot represent the
/// settings.
///
/// # Errors
/// Fails if the configuration file cannot be read.
pub fn manual_vrrp_settings(host: &Host, vip: IpAddr) -> Result<Option<VrrpSettings>> {
    let path = Path::new(paths::CONFIG);
    if host.journal.has_written(path) {
        return Ok(None);
    }
    let Some(file) = host.fs.read_optional(path)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&file.content);
    Ok(
        matches!(examine_config(&text, vip), ExistingConfig::SameVip(_))
            .then(|| parse_vrrp_settings(&text))
            .flatten(),
    )
}

/// Checks that smartup may replace the keepalived configuration. The file must be absent, managed
/// by smartup, unused, or set up for the same VIP with the same VRRP settings.
///
/// # Errors
/// Returns `Refused` with the names of the configured blocks if the file is in use.
pub(crate) fn check_replaceable(
    host: &Host,
    settings: &KeepalivedSettings,
    release: KeepalivedRelease,
) -> Result<()> {
    let path = Path::new(paths::CONFIG);
    // A move to an endpoint removes the drop-in, and returns keepalived to the administrator.
    if host.journal.has_written(path) && host.fs.exists(paths::DROP_IN)? {
        return Ok(());
    }

    let Some(file) = host.fs.read_optional(path)? else {
        return Ok(());
    };
    let text = String::from_utf8_lossy(&file.content);
    if text == settings.render_config(release)? {
        return Ok(());
    }

    match examine_config(&text, settings.vip.addr()) {
        ExistingConfig::Empty | ExistingConfig::Sample => Ok(()),
        // smartup takes over only with identical VRRP settings, so that migrated and unmigrated
        // servers remain compatible.
        ExistingConfig::SameVip(_)
            if parse_vrrp_settings(&text).is_some_and(|v| v.agrees_with(&settings.vrrp)) =>
        {
            Ok(())
        }
        ExistingConfig::SameVip(name) if parse_vrrp_settings(&text).is_none() => {
            let message = format!(
                "{} already configures this VIP, with VRRP settings that smartup does not support, \
                 such as version 2 without a password (vrrp_instance {name})",
                paths::CONFIG
            );
            Err(Error::refused(message).hint(MIGRATION_HINT))
        }
        ExistingConfig::SameVip(name) => {
            let message = format!(
                "{} already configures this VIP, with VRRP settings that differ from the \
                 requested settings (vrrp_instance {name})",
                paths::CONFIG
            );
            let hint = "to avoid a split brain: (1) stop keepalived on every server, (2) move the \
                configuration file elsewhere on every server, (3) run smartup on one server at a \
                time";
            Err(Error::refused(message).hint(hint))
        }
        ExistingConfig::Foreign(names) => {
            let message = format!(
                "{} is in use by another service: {}",
                paths::CONFIG,
                names.join(", ")
            );
            Err(Error::refused(message).hint(format!(
                "use a different host as the server, or move the other service and its keepalived \
                 configuration off this host. If keepalived also serves the Kubernetes API, \
                 {MIGRATION_HINT}"
            )))
        }
    }
}
