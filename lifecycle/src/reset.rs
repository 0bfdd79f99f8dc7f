//! Reset: undoes what smartup did on this host, as its journal has it.

use std::path::Path;

use cluster::Role;
use engine::{Context as _, Error, Host, HostLock, Result, UndoRecord, UndoneChange};

use crate::disruption::Disruption;
use crate::membership::Membership;
use crate::token_rotation;

/// Undoes what smartup did on this host, which may be a server of a cluster that goes on: etcd is
/// asked again whether it bears that, under the lease that keeps others from disturbing a server
/// meanwhile.
///
/// # Errors
/// As [`undo_changes`]; refused when another operation is under way, or etcd does not bear it.
pub async fn reset_host(host: &Host, packages: bool) -> Result<Vec<UndoneChange>> {
    let lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let Some(membership) = Membership::load()? else {
        return undo_changes(host, packages, &lock).await;
    };
    let doing = format!("resetting {}", host.facts.hostname);
    let disruption = Disruption::begin_where_running(host, &membership, &doing).await?;
    let undone = async {
        check_departure(host).await?;
        undo_changes(host, packages, &lock).await
    }
    .await;
    disruption.end(host, undone).await
}

/// Checks that the other servers go on without this one.
///
/// # Errors
/// Refused, with the sum, where they do not, or nobody can tell.
pub async fn check_departure(host: &Host) -> Result<()> {
    match Membership::load()? {
        Some(member) if member.role == Role::Server => {
            k3s::may_depart(host, member.node_ip).await.map_err(|e| {
                e.hint(
                    "bring the server back that is not healthy, or give the cluster up: \
                     --force, or for all hosts smartup reset -f FILE",
                )
            })
        }
        _ => Ok(()),
    }
}

/// Undoes what smartup did on this host; with the packages that it installed, if asked to.
///
/// # Errors
/// When not run as root, when another run is under way, or when something cannot be undone.
pub async fn undo_changes(
    host: &Host,
    packages: bool,
    _held: &HostLock,
) -> Result<Vec<UndoneChange>> {
    if !host.facts.root {
        return Err(Error::failed("smartup does not run as root").hint("run it with sudo"));
    }
    // what `smartup apply` sent here to run; it may be what runs now, and goes on all the same
    if let Err(e) = std::fs::remove_dir_all(Host::PROGRAMS)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(e).context(format!("cannot remove {}", Host::PROGRAMS));
    }
    token_rotation::finish_rotation()?;
    engine::undo_all(host, packages, async |host, by, data| match by {
        firewall::BY => firewall::undo_change(host, data).await,
        "k3s" => k3s::undo_k3s(host, data).await,
        k3s::ImagesStep::BY => k3s::ImagesStep::remove_archives(),
        operator::image::BY => operator::image::undo_image(host, data).await,
        operator::auto_updates::BY => operator::auto_updates::undo_hold(data),
        other => Err(Error::failed(format!(
            "the journal has a change of an unknown kind: {other}"
        ))
        .hint("it was written by a newer smartup: use that one")),
    })
    .await
}

/// A change of the journal, in words.
pub fn describe_change(undo: &UndoRecord) -> String {
    match undo {
        UndoRecord::File { path, .. } | UndoRecord::Installed { path, .. } => {
            format!("file {}", path.display())
        }
        UndoRecord::Folder { path } => format!("folder {}", path.display()),
        UndoRecord::Unit { unit, .. } | UndoRecord::ReplacedUnit { unit } => {
            format!("unit {unit}")
        }
        UndoRecord::Sysctl { key, .. } => format!("kernel setting {key}"),
        UndoRecord::Module { module } => format!("kernel module {module}"),
        UndoRecord::Package { package } => format!("package {package} (kept without --packages)"),
        UndoRecord::Other { by, .. } if by == "k3s" => "k3s's pods and data on this host".into(),
        UndoRecord::Other { by, .. } if by == k3s::ImagesStep::BY => "archives of images".into(),
        UndoRecord::Other { by, .. } if by == operator::image::BY => "the operator's image".into(),
        UndoRecord::Other { by, data } if by == operator::auto_updates::BY => {
            format!(
                "{} held back",
                data["service"].as_str().unwrap_or("automatic updates")
            )
        }
        UndoRecord::Other { by, .. } => format!("{by} rule"),
    }
}
