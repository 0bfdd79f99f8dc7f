//! keepalived's checks of a host and of the wire.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cluster::{PreflightCheck, VrrpSettings};
use engine::{CheckVerdict, Error, Host, ImageTool, PreflightFinding, Result, read_optional};

use crate::config::paths;
use crate::existing::{ExistingConfig, examine_config, parse_vrrp_settings};
use crate::version::{self, KeepalivedRelease};
use crate::wire::{HeardRouter, ProbePace};
use crate::wire_checks::{MIGRATION_HINT, WireObservation, check_wire, for_existing_server};
use crate::{KeepalivedSettings, wire};

/// Routers announce each second by default, so a little more than a second hears them all; longer
/// intervals once.
const LISTEN: Duration = Duration::from_millis(1200);

/// So many adverts of the VIP tell a joiner how the cluster speaks, and whether two hosts hold it.
const ENOUGH: usize = 3;

/// The checks `keepalived` and `keepalived-config`.
pub async fn preflight(host: &Host, settings: &KeepalivedSettings) -> Vec<PreflightFinding> {
    let release = version::installed_release().await;
    let mut found = vec![match &release {
        Ok(None) => match ImageTool::detect(Path::new("/")) {
            Some(tool) => PreflightFinding::fail(
                PreflightCheck::Keepalived,
                &tool.lacks_package("keepalived"),
            ),
            None => {
                PreflightFinding::ok(PreflightCheck::Keepalived, "keepalived will be installed")
            }
        },
        Ok(Some(r)) if *r >= KeepalivedRelease::LEAST => PreflightFinding::ok(
            PreflightCheck::Keepalived,
            format!("keepalived {}.{}.{} is installed", r.0, r.1, r.2),
        ),
        Ok(Some(r)) => {
            let what = format!(
                "keepalived {}.{}.{} is too old to support the required health checks",
                r.0, r.1, r.2
            );
            PreflightFinding::fail(
                PreflightCheck::Keepalived,
                &Error::failed(what).hint("install keepalived 2.0 or later"),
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

/// The checks `vip`, `router-id` and, when `joining`, `vrrp-match`: a second and a bit for the
/// first server, less for one that joins. The wire is left alone where this host's keepalived
/// already takes part in the cluster.
pub async fn wire_preflight(
    host: &Host,
    settings: &KeepalivedSettings,
    joining: bool,
) -> Vec<PreflightFinding> {
    let is_takeover = settings.k3s_tls_dir.join("server-ca.crt").exists()
        && !host.journal.has_written(Path::new(paths::CONFIG));
    let check = |seen: &WireObservation| {
        let found = check_wire(settings, joining, seen);
        if is_takeover {
            for_existing_server(found)
        } else {
            found
        }
    };
    match takes_part(host, settings).await {
        Err(e) => vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
        Ok(true) => vec![PreflightFinding::ok(
            PreflightCheck::Vip,
            "keepalived is already running for this VIP",
        )],
        Ok(false) => match observe_wire(host, settings, joining).await {
            // the VIP may just have been on its way from one server to another: only who is there
            // twice is a stranger
            Ok(seen) if joining && has_refusal(&check(&seen)) => {
                observe_wire(host, settings, joining).await.map_or_else(
                    |e| vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
                    |seen| check(&seen),
                )
            }
            Ok(seen) => check(&seen),
            Err(e) => vec![PreflightFinding::fail(PreflightCheck::Vip, &e)],
        },
    }
}

fn has_refusal(found: &[PreflightFinding]) -> bool {
    found
        .iter()
        .any(|f| f.check == PreflightCheck::Vip && f.verdict == CheckVerdict::Fail)
}

async fn takes_part(host: &Host, settings: &KeepalivedSettings) -> Result<bool> {
    Ok(
        (host.journal.has_written(Path::new(paths::CONFIG)) || agrees_by_hand(host, settings)?)
            && host.systemd.active_state(paths::UNIT).await? == "active",
    )
}

/// True if a configuration that was made by hand has the same VRRP settings.
fn agrees_by_hand(host: &Host, settings: &KeepalivedSettings) -> Result<bool> {
    by_hand(host, settings.vip.addr()).map(|v| v.is_some_and(|v| v.agrees_with(&settings.vrrp)))
}

async fn observe_wire(
    host: &Host,
    settings: &KeepalivedSettings,
    joining: bool,
) -> Result<WireObservation> {
    let vip = settings.vip.addr();
    // the leftover of a run of ours that was cut short is no stranger's
    let here = host.facts.has_address(vip) && !host.journal.has_written(Path::new(paths::CONFIG));
    let long_enough = LISTEN.max(settings.vrrp.advert.as_duration().mul_f32(1.2));
    let adverts = AtomicUsize::new(0);
    let enough = move |h: &HeardRouter| {
        joining
            && h.advert.addresses.contains(&vip)
            && adverts.fetch_add(1, Ordering::Relaxed) + 1 >= ENOUGH
    };
    let (claims, heard) = tokio::try_join!(
        wire::who_has(
            &settings.interface,
            vip,
            if joining {
                ProbePace::Quick
            } else {
                ProbePace::Careful
            }
        ),
        wire::listen_for_adverts(&settings.interface, vip.is_ipv6(), long_enough, enough)
    )?;
    let claims = wire::without_sibling_nics(&settings.interface, vip, claims, &heard).await?;
    Ok(WireObservation {
        here,
        claims,
        heard,
    })
}

/// VRRP settings that this host's keepalived uses for the VIP, where it was set up by hand for it;
/// None where it was not, or where smartup cannot say the same.
///
/// # Errors
/// When its configuration cannot be read.
pub fn by_hand(host: &Host, vip: IpAddr) -> Result<Option<VrrpSettings>> {
    let path = Path::new(paths::CONFIG);
    if host.journal.has_written(path) {
        return Ok(None);
    }
    let Some(file) = read_optional(path)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&file.content);
    Ok(
        matches!(examine_config(&text, vip), ExistingConfig::SameVip(_))
            .then(|| parse_vrrp_settings(&text))
            .flatten(),
    )
}

/// Checks that keepalived's configuration may be replaced: it is smartup's, serves nobody, or there
/// is none.
///
/// # Errors
/// Refused, with the names of what it serves.
pub(crate) fn check_replaceable(
    host: &Host,
    settings: &KeepalivedSettings,
    release: KeepalivedRelease,
) -> Result<()> {
    let path = Path::new(paths::CONFIG);
    if host.journal.has_written(path) {
        return Ok(());
    }
    let Some(file) = read_optional(path)? else {
        return Ok(());
    };
    let text = String::from_utf8_lossy(&file.content);
    if text == settings.render_config(release)? {
        return Ok(());
    }
    match examine_config(&text, settings.vip.addr()) {
        ExistingConfig::Empty | ExistingConfig::Sample => Ok(()),
        // taken over as it is on the wire, so that servers that have been changed and those that
        // have not understand each other
        ExistingConfig::SameVip(_)
            if parse_vrrp_settings(&text).is_some_and(|v| v.agrees_with(&settings.vrrp)) =>
        {
            Ok(())
        }
        ExistingConfig::SameVip(name) if parse_vrrp_settings(&text).is_none() => {
            let what = format!(
                "{} already configures this VIP, with VRRP settings that smartup does not support, \
                 such as version 2 without a password (vrrp_instance {name})",
                paths::CONFIG
            );
            Err(Error::refused(what).hint(MIGRATION_HINT))
        }
        ExistingConfig::SameVip(name) => {
            let what = format!(
                "{} already configures this VIP, with VRRP settings that differ from the \
                 requested settings (vrrp_instance {name})",
                paths::CONFIG
            );
            let hint = "to avoid a split brain: (1) stop keepalived on every server, (2) move the \
                configuration file elsewhere on every server, (3) run smartup on one server at a \
                time";
            Err(Error::refused(what).hint(hint))
        }
        ExistingConfig::Foreign(names) => {
            let what = format!(
                "{} is in use by another service: {}",
                paths::CONFIG,
                names.join(", ")
            );
            Err(Error::refused(what).hint(format!(
                "use a different host as the server, or move the other service and its keepalived \
                 configuration off this host. If keepalived also serves the Kubernetes API, \
                 {MIGRATION_HINT}"
            )))
        }
    }
}
