//! Computes the merge patch for edits of the `UpdateManager` or of node labels. This module does no
//! I/O.
//!
//! A patch of the `UpdateManager` contains only the changed fields and the resource version that
//! was read. The API server rejects the patch if another writer has changed the object, and the
//! caller then repeats the edit on the current object. Invalid settings and unknown fields are
//! preserved.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use crate::api::UpdateManagerSpec;
use crate::maintenance_window::suspension::{label_end, label_value};
use crate::names::SUSPEND_LABEL;
use crate::stored_spec::{StoredSpec, changed_fields};
use crate::time_format::in_utc;
use crate::{BootId, UpdateItem};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerEdit {
    /// Bans a package or live patch, so that no node installs the item.
    Ban(UpdateItem),
    /// Removes the ban of a package or live patch.
    Unban(UpdateItem),
    /// Suspends the cluster, so that no update starts on any node.
    Suspend,
    /// Suspends the cluster until the given time. Replaces any other suspension of the cluster.
    SuspendUntil(Timestamp),
    /// Suspends updates for the cluster, and aborts the updates that have not modified their host
    /// yet.
    SuspendAndAbort,
    /// Resumes updates for the cluster by clearing `suspend`, `suspension.until` and
    /// `suspension.abort`.
    Resume,
    /// Approves a package or live patch for installation with `approval: manual`.
    Approve(UpdateItem),
    /// Approves the reboot of the host with this boot ID, for use with `approval: manual`.
    ApproveReboot(BootId),
}

/// Merge patch and user messages that result from edits of the `UpdateManager` or of node labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EditResult {
    /// JSON merge patch (RFC 7396). `None` if the edits change nothing.
    pub patch: Option<Value>,
    /// A message for the user per edit. Each message describes the change, or the reason why
    /// nothing changes.
    pub messages: Vec<String>,
}

/// Error for an edit of the `UpdateManager` spec that cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct EditRefusal {
    /// Message for the user that describes why the edit was refused.
    pub message: String,
    /// Suggestion for how to correct the refused edit, if any.
    pub hint: Option<String>,
}

/// Computes a single merge patch that applies all `edits` to `manager`, the JSON of an
/// `UpdateManager`.
///
/// # Errors
/// Fails if a ban to remove does not exist. No edit is applied in that case.
pub fn apply_edits(manager: &Value, edits: &[ManagerEdit]) -> Result<EditResult, EditRefusal> {
    let before = StoredSpec::parse(&manager["spec"]).valid;
    let mut after = before.clone();
    let messages = edits
        .iter()
        .map(|edit| apply_edit(&mut after, edit))
        .collect::<Result<Vec<_>, _>>()?;

    let changed = changed_fields(&manager["spec"], &before, &after);
    let version = &manager["metadata"]["resourceVersion"];
    let patch = (!changed.is_empty())
        .then(|| json!({ "metadata": { "resourceVersion": version }, "spec": changed }));
    Ok(EditResult { patch, messages })
}

/// Applies `edit` to `spec`, and returns the message for the user.
fn apply_edit(spec: &mut UpdateManagerSpec, edit: &ManagerEdit) -> Result<String, EditRefusal> {
    Ok(match edit {
        ManagerEdit::Ban(item @ UpdateItem::Package(name)) => {
            add_once(&mut spec.banned_packages, name, item, "banned")
        }
        ManagerEdit::Ban(item @ UpdateItem::Patch(name)) => {
            add_once(&mut spec.banned_patches, name, item, "banned")
        }
        ManagerEdit::Unban(UpdateItem::Package(name)) => {
            remove_ban(&mut spec.banned_packages, name, UpdateItem::Package)?
        }
        ManagerEdit::Unban(UpdateItem::Patch(name)) => {
            remove_ban(&mut spec.banned_patches, name, UpdateItem::Patch)?
        }
        ManagerEdit::Suspend if spec.suspend => {
            "updates are already suspended for the cluster".into()
        }
        ManagerEdit::Suspend => {
            spec.suspend = true;
            "updates suspended for the cluster".into()
        }
        ManagerEdit::SuspendAndAbort if spec.suspend && spec.suspension.abort => {
            "updates are already suspended for the cluster, with suspension.abort set".into()
        }
        ManagerEdit::SuspendAndAbort => {
            (spec.suspend, spec.suspension.abort) = (true, true);
            "updates suspended for the cluster; aborting updates that have not modified their host"
                .into()
        }
        ManagerEdit::SuspendUntil(end) => {
            (spec.suspend, spec.suspension.abort) = (false, false);
            spec.suspension.until = Some(Time(*end));
            format!("updates suspended for the cluster until {}", in_utc(*end))
        }
        ManagerEdit::Resume
            if spec.suspend || spec.suspension.abort || spec.suspension.until.is_some() =>
        {
            (spec.suspend, spec.suspension.abort) = (false, false);
            spec.suspension.until = None;
            "updates resumed".into()
        }
        ManagerEdit::Resume => "updates are not suspended for the cluster".into(),
        ManagerEdit::Approve(item @ UpdateItem::Package(name)) => {
            add_once(&mut spec.approved.packages, name, item, "approved")
        }
        ManagerEdit::Approve(item @ UpdateItem::Patch(name)) => {
            add_once(&mut spec.approved.patches, name, item, "approved")
        }
        ManagerEdit::ApproveReboot(boot) => {
            let reboot = format!("reboot of the host with boot ID {boot}");
            add_once(&mut spec.approved.reboots, boot, reboot, "approved")
        }
    })
}

/// Appends `entry` unless `list` contains it. Returns a message such as `SUBJECT banned`.
fn add_once<T: Clone + PartialEq>(
    list: &mut Vec<T>,
    entry: &T,
    subject: impl std::fmt::Display,
    state: &str,
) -> String {
    if list.contains(entry) {
        return format!("{subject} is already {state}");
    }
    list.push(entry.clone());
    format!("{subject} {state}")
}

fn remove_ban<T: Clone + PartialEq>(
    bans: &mut Vec<T>,
    name: &T,
    to_item: fn(T) -> UpdateItem,
) -> Result<String, EditRefusal> {
    let item = to_item(name.clone());
    if bans.contains(name) {
        bans.retain(|ban| ban != name);
        return Ok(format!("{item} unbanned"));
    }

    let banned: Vec<_> = bans.iter().cloned().map(to_item).collect();
    let near = crate::suggest_item(&item.to_string(), &banned);
    Err(EditRefusal {
        message: format!("{item} is not banned"),
        hint: near.map(|near| format!("did you mean {near}?")),
    })
}

/// Computes the merge patch for an edit of a node's labels. The patch contains only the edited
/// label, so concurrent changes to other labels are preserved.
pub fn edit_labels(
    node: &str,
    labels: &std::collections::BTreeMap<String, String>,
    edit: NodeEdit,
) -> EditResult {
    let (value, done, already) = match edit {
        NodeEdit::Suspend => (
            Some(String::new()),
            "suspended".to_owned(),
            "is already suspended",
        ),
        NodeEdit::SuspendUntil(end) => (
            Some(label_value(end)),
            format!("suspended until {}", in_utc(end)),
            "is already suspended until that time",
        ),
        NodeEdit::Resume => (None, "resumed".to_owned(), "is not suspended individually"),
    };

    let current = labels.get(SUSPEND_LABEL);
    let unchanged = match edit {
        NodeEdit::Suspend => current.is_some_and(|v| label_end(v).is_none()),
        _ => current == value.as_ref(),
    };
    let patch = (!unchanged).then(|| json!({ "metadata": { "labels": { SUSPEND_LABEL: value } } }));
    EditResult {
        patch,
        messages: vec![format!(
            "{node} {}",
            if unchanged { already } else { &done }
        )],
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeEdit {
    /// Suspends the node, so that no update starts on the node.
    Suspend,
    /// Suspends the node until the given time. Replaces any other suspension of the node.
    SuspendUntil(Timestamp),
    Resume,
}

#[cfg(test)]
mod tests;
