//! Merges admin credentials into a kubeconfig that can contain other entries. This module performs
//! no I/O.

use system::{Error, Result};

use super::admin::AdminAccess;
use super::document::{
    Cluster, Context, Entry, EntryBody, Format, InvalidKubeconfig, Kubeconfig, User, find_entry,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeChange {
    None,
    /// At least one of the cluster, context and user entries was added.
    Added,
    /// All entries already existed, and the kubeconfig was updated.
    Updated,
}

/// The result of merging admin credentials into a kubeconfig.
pub struct MergeResult {
    /// The merged kubeconfig. The text contains private keys and must be kept secret.
    pub text: String,
    pub change: MergeChange,
    /// The current context after the merge, or `None` if no current context is set.
    pub current: Option<String>,
}

const REPAIR_HINT: &str = "fix the file, or select another file with `--kubeconfig PATH`";

/// Merges the admin credentials `access` into the `existing` kubeconfig.
///
/// Other entries and unknown fields keep their values and types. Comments and formatting are lost,
/// unless the merge changes nothing. A JSON file remains JSON. Existing entries with the same name
/// and URL get the new CA, client certificate and key. Fields that the user added to those entries,
/// such as a namespace, are kept. The current context changes only if `use_context` is true, or if
/// the file has no current context and no contexts.
///
/// # Errors
/// Fails with `Invalid` if the text is not a kubeconfig, with `Refused` if an unrelated entry has
/// the same name, and with `Failed` if serialization would change a value. No error message quotes
/// the text.
pub fn merge_kubeconfig(
    existing: Option<&str>,
    access: &AdminAccess,
    use_context: bool,
) -> Result<MergeResult> {
    let existing = existing.unwrap_or_default();
    let before = Kubeconfig::parse(existing)?.unwrap_or_else(Kubeconfig::empty);
    let name = access.name.as_str();
    let cluster_exists = check_entry(&before.clusters, name, |c| cluster_conflict(c, access))?;
    let context_exists = check_entry(&before.contexts, name, |c| context_conflict(c, name))?;
    let user_exists = check_entry(&before.users, name, |user| {
        user_conflict(user, access, cluster_exists)
    })?;

    let mut after = before.clone();
    access.write_entries(&mut after);
    if use_context || (before.current_context_name().is_none() && before.contexts.is_empty()) {
        after.current_context = Some(name.to_owned());
    }

    let change = if after == before {
        MergeChange::None
    } else if cluster_exists && context_exists && user_exists {
        MergeChange::Updated
    } else {
        MergeChange::Added
    };
    let text = if change == MergeChange::None {
        existing.to_owned()
    } else {
        after.to_text(Format::of(existing))?
    };
    Ok(MergeResult {
        text,
        change,
        current: after.current_context_name().map(str::to_owned),
    })
}

impl From<InvalidKubeconfig> for Error {
    fn from(e: InvalidKubeconfig) -> Self {
        let message = match e {
            InvalidKubeconfig::OtherKind => e.to_string(),
            _ => format!("invalid kubeconfig: {e}"),
        };
        Self::invalid(message).hint(REPAIR_HINT)
    }
}

/// Returns true if an entry called `name` exists. Fails with `Refused` if the entry is empty, or if
/// `conflict` returns a reason why the entry must not be overwritten.
fn check_entry<T: EntryBody>(
    entries: &[Entry<T>],
    name: &str,
    conflict: impl FnOnce(&T) -> Option<&'static str>,
) -> Result<bool> {
    let Some(entry) = find_entry(entries, name)? else {
        return Ok(false);
    };
    let Some(reason) = entry.body.as_ref().map_or(Some("and is empty"), conflict) else {
        return Ok(true);
    };
    let kind = T::KIND;
    Err(
        Error::refused(format!("{kind} \"{name}\" already exists {reason}")).hint(format!(
            "choose another name with `--name NAME`, or delete the entry with \
             `kubectl config delete-{kind} {name}`"
        )),
    )
}

/// Returns the reason why an existing cluster entry must not be overwritten, if any.
///
/// The server URL identifies a cluster, because a cluster that is recreated with the same VIP has
/// the same URL but a different CA.
fn cluster_conflict(cluster: &Cluster, access: &AdminAccess) -> Option<&'static str> {
    if cluster.server.as_ref() != Some(&access.url) {
        Some("with a different server URL")
    } else if cluster.other.contains_key("insecure-skip-tls-verify")
        || cluster.other.contains_key("certificate-authority")
    {
        Some("with different TLS verification settings")
    } else {
        None
    }
}

/// Returns the reason why an existing context entry must not be overwritten, if any.
fn context_conflict(context: &Context, name: &str) -> Option<&'static str> {
    (context.cluster.as_deref() != Some(name) || context.user.as_deref() != Some(name))
        .then_some("with a different cluster or user")
}

/// Returns the reason why an existing user entry must not be overwritten, if any. Different
/// credentials are replaced only if a cluster entry with the same name exists.
fn user_conflict(user: &User, access: &AdminAccess, cluster_exists: bool) -> Option<&'static str> {
    let same_credentials = user.client_key_data.as_deref() == Some(access.key.as_str())
        && user.client_certificate_data.as_deref() == Some(access.certificate.as_str());
    if user.other.keys().any(|key| key != "extensions") {
        Some("with a different authentication method")
    } else if !same_credentials && !cluster_exists {
        Some("without a cluster of the same name")
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
