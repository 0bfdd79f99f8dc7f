//! Saves and lists the etcd snapshots on this host, and uploads them to the backup targets.

mod backup;
#[cfg(test)]
mod format_tests;
mod report;
pub(crate) mod schedule;
mod sealed_archive;
pub mod store;
mod token_store;

use config::{AgeRecipient, JoinToken, Role};
use k3s::restore::RestoreMarker;
use k3s::{K3sHost, SnapshotName};
use remote::protocol::WireSecret;
use system::{Error, Machine, Result};

pub use backup::{BackupReport, back_up, cluster_id, newest_snapshots, start_new_lineage};
pub(crate) use report::token_mismatch_error;
pub use report::{
    FoundSnapshot, ListedSnapshot, MatchingToken, RestoreResult, RestoreState, TokenStorage,
};
pub use schedule::{load_schedule, schedule_plan};
pub use sealed_archive::OpenedSnapshot;
pub use token_store::{SnapshotTokensStep, StoredToken};

use crate::membership::Membership;

/// Returns the membership record of this host. Refuses if smartup has not set up the host.
pub(crate) fn own_membership(machine: &Machine) -> Result<Membership> {
    Membership::load(machine)?.ok_or_else(not_set_up_error)
}

fn not_set_up_error() -> Error {
    Error::refused("smartup has not set up this host")
        .hint("run `smartup apply` from your workstation, or run `smartup init` on this host")
}

/// Checks the role in this host's membership record. `None` stands for a missing record.
///
/// # Errors
/// Refuses if the host is not a server.
pub fn require_server(role: Option<Role>) -> Result<()> {
    match role.ok_or_else(not_set_up_error)? {
        Role::Server => Ok(()),
        Role::Agent => Err(
            Error::refused("this host is an agent node and does not run etcd")
                .hint("run the command on a server"),
        ),
    }
}

/// Returns the membership record that the setup saved on this server.
///
/// # Errors
/// Refuses if this host is not a server with etcd.
pub fn server_membership(k3s: &K3sHost) -> Result<Membership> {
    let membership = own_membership(k3s)?;
    require_server(Some(membership.role))?;
    require_etcd(k3s)?;
    Ok(membership)
}

/// Refuses on a server whose datastore is SQLite. During a restore, a server can lack etcd data.
pub(crate) fn require_etcd(k3s: &K3sHost) -> Result<()> {
    if k3s.uses_sqlite()? && RestoreMarker::load(k3s)?.is_none() {
        return Err(Error::refused(
            "this operation requires etcd, but the datastore of k3s is SQLite",
        )
        .hint("run `smartup apply` to migrate the datastore to etcd"));
    }
    Ok(())
}

/// Returns the current server token of k3s on this server, or `None` if k3s has not written the
/// token file.
pub(crate) fn own_token(k3s: &K3sHost) -> Result<Option<JoinToken>> {
    let Some(file) = k3s.fs.read_optional(k3s::paths::node_token(k3s))? else {
        return Ok(None);
    };
    Ok(Some(JoinToken::parse(&String::from_utf8_lossy(
        &file.content,
    ))?))
}

/// Saves an etcd snapshot, and stores the server token with the snapshot. The token is encrypted
/// for `recipients`, or for the server's recorded recipients if the list is empty. Returns `None`
/// in a dry run. The caller must hold the host lock.
///
/// # Errors
/// Fails if k3s cannot save the snapshot, or if a file cannot be written.
pub(crate) async fn save_with_token(
    k3s: &K3sHost,
    membership: &Membership,
    name: &SnapshotName,
    recipients: &[AgeRecipient],
) -> Result<Option<ListedSnapshot>> {
    let token = require_own_token(k3s)?;
    let directory = k3s::snapshot_directory(k3s)?;
    let prefix = String::from(name.clone());
    if k3s.dry_run.skips(format!(
        "save a snapshot with the prefix {prefix} in {}",
        directory.display()
    )) {
        return Ok(None);
    }

    system::audit_changes(k3s);
    let snapshot = k3s::save_snapshot(k3s, name, membership.port).await?;
    let recipients = recipients_or_saved(recipients, membership);
    let token = token_store::store_token(k3s, &snapshot.path, &token, recipients)?;
    token_store::reconcile_tokens(k3s, &directory, &membership.snapshot_recipients)?;
    Ok(Some(ListedSnapshot { snapshot, token }))
}

fn require_own_token(k3s: &K3sHost) -> Result<JoinToken> {
    own_token(k3s)?.ok_or_else(|| {
        Error::failed(format!(
            "k3s has not written {} yet",
            k3s::paths::node_token(k3s).display()
        ))
        .hint("wait until k3s is ready (see `smartup status --local`), and try again")
    })
}

fn recipients_or_saved<'a>(
    provided: &'a [AgeRecipient],
    membership: &'a Membership,
) -> &'a [AgeRecipient] {
    if provided.is_empty() {
        &membership.snapshot_recipients
    } else {
        provided
    }
}

/// Stores the cluster's previous server token for each snapshot that has no stored token. The
/// snapshots that k3s saves on its own cannot be restored without that token. The token is
/// encrypted for `recipients`, or for the server's recorded recipients if the list is empty.
///
/// # Errors
/// Fails if a token file cannot be written.
pub fn store_missing_snapshot_tokens(
    k3s: &K3sHost,
    token: &JoinToken,
    recipients: &[AgeRecipient],
    membership: &Membership,
) -> Result<()> {
    let recipients = recipients_or_saved(recipients, membership);
    for snapshot in k3s::list_snapshots(k3s)? {
        if StoredToken::of(k3s, &snapshot.path)?.storage() == TokenStorage::None {
            token_store::store_token(k3s, &snapshot.path, token, recipients)?;
        }
    }
    token_store::reconcile_tokens(
        k3s,
        &k3s::snapshot_directory(k3s)?,
        &membership.snapshot_recipients,
    )
}

/// Returns the etcd snapshots on this server, each with the way in which its server token is
/// stored.
///
/// # Errors
/// Fails if the snapshots or the token files cannot be read.
pub fn list_snapshots(k3s: &K3sHost) -> Result<Vec<ListedSnapshot>> {
    server_membership(k3s)?;
    k3s::list_snapshots(k3s)?
        .into_iter()
        .map(|s| {
            Ok(ListedSnapshot {
                token: StoredToken::of(k3s, &s.path)?.storage(),
                snapshot: s,
            })
        })
        .collect()
}

/// Parses an optional server token from a protocol message.
///
/// # Errors
/// Fails if the text is not a valid token.
pub fn parse_token(secret: Option<WireSecret>) -> Result<Option<JoinToken>> {
    Ok(secret.map(|s| JoinToken::parse(&s.0)).transpose()?)
}
