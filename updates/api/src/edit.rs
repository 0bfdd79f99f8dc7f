//! Computes the merge patch for edits of the `UpdateManager` or of node labels. This module does no
//! I/O.
//!
//! A patch of the `UpdateManager` contains only the changed fields and the resource version that
//! was read. The API server rejects the patch if another writer has changed the object, and the
//! caller then repeats the edit on the current object. Invalid settings and unknown fields are
//! preserved.
//!
//! An edit adds a suspension or a ban only to the [`Restrictions`]. An edit changes the spec only to
//! lift an entry or to add an approval, and only if no tool owns that field.

mod owners;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::api::{ApprovedUpdates, UpdateManagerSpec};
use crate::maintenance_window::suspension::{label_end, label_value};
use crate::names::SUSPEND_LABEL;
use crate::stored_spec::{StoredSpec, changed_fields};
use crate::time_format::in_utc;
use crate::{BootId, Restrictions, Suspension, UpdateItem};
use owners::Owners;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerEdit {
    /// Bans a package or live patch, so that no node installs the item.
    Ban(UpdateItem),
    /// Removes the ban of a package or live patch.
    Unban(UpdateItem),
    /// Suspends the cluster, so that no update starts on any node.
    Suspend,
    /// Suspends the cluster until the given time. Replaces any other suspension of the cluster,
    /// except for the emergency stop.
    SuspendUntil(Timestamp),
    /// The emergency stop, which also ends or holds the updates in progress.
    SuspendAndAbort,
    /// Resumes updates for the cluster, whether the spec or an annotation suspends them.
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

/// The reason why an edit of the `UpdateManager` cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditRefusal {
    #[error("{item} is not banned")]
    NotBanned {
        item: UpdateItem,
        /// The most similar banned item.
        near: Option<UpdateItem>,
    },
    #[error("cannot set an end for the emergency stop")]
    Stopped,
    /// A tool would revert the edit, or fail with a conflict.
    #[error("cannot {action}: {tool} manages {field} of the UpdateManager")]
    Owned {
        action: String,
        /// The name of the field manager, such as `helm` or `argocd-controller`.
        tool: String,
        field: &'static str,
    },
}

impl EditRefusal {
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::NotBanned { near, .. } => Some(format!("did you mean {}?", near.as_ref()?)),
            Self::Stopped => Some("run `smartup updates resume` first".into()),
            Self::Owned { tool, field, .. } => Some(format!(
                "change {field} in the values or the manifest that {tool} applies, and then run \
                 this command again"
            )),
        }
    }
}

/// Computes a single merge patch that applies all `edits` to `manager`, the JSON of an
/// `UpdateManager` with its managed fields.
///
/// # Errors
/// Fails if a ban to remove does not exist, if a timed suspension would end the emergency stop, or if a
/// tool owns a field that would have to change. No edit is applied in that case.
pub fn apply_edits(
    manager: &Value,
    edits: &[ManagerEdit],
    now: Timestamp,
) -> Result<EditResult, EditRefusal> {
    let spec = StoredSpec::parse(&manager["spec"]).valid;
    let restrictions = Restrictions::of_manager(manager);
    let mut editor = Editor {
        spec: spec.clone(),
        restrictions: restrictions.clone(),
        owners: Owners::of(manager),
        now,
    };
    let messages = edits
        .iter()
        .map(|edit| editor.apply(edit))
        .collect::<Result<Vec<_>, _>>()?;

    let fields = changed_fields(&manager["spec"], &spec, &editor.spec);
    let before = restrictions.annotations();
    let annotations: Map<_, _> = editor
        .restrictions
        .annotations()
        .into_iter()
        .filter(|annotation| !before.contains(annotation))
        .map(|(name, value)| (name.to_owned(), value))
        .collect();

    let version = &manager["metadata"]["resourceVersion"];
    let metadata = json!({ "resourceVersion": version, "annotations": annotations });
    let patch = if fields.is_empty() {
        (!annotations.is_empty()).then(|| json!({ "metadata": metadata }))
    } else {
        Some(json!({ "metadata": metadata, "spec": fields }))
    };
    Ok(EditResult { patch, messages })
}

/// An `UpdateManager` during a series of edits.
struct Editor<'a> {
    /// The valid settings of the spec, without the restrictions.
    spec: UpdateManagerSpec,
    restrictions: Restrictions,
    owners: Owners<'a>,
    now: Timestamp,
}

impl Editor<'_> {
    /// Applies `edit`, and returns the message for the user.
    fn apply(&mut self, edit: &ManagerEdit) -> Result<String, EditRefusal> {
        match edit {
            ManagerEdit::Ban(item) => Ok(self.ban(item)),
            ManagerEdit::Unban(item) => self.unban(item),
            ManagerEdit::Suspend => Ok(self.suspend()),
            ManagerEdit::SuspendAndAbort => Ok(self.abort()),
            ManagerEdit::SuspendUntil(end) => self.suspend_until(*end),
            ManagerEdit::Resume => self.resume(),
            ManagerEdit::Approve(item @ UpdateItem::Package(name)) => {
                self.approve(|approved| &mut approved.packages, name, item)
            }
            ManagerEdit::Approve(item @ UpdateItem::Patch(name)) => {
                self.approve(|approved| &mut approved.patches, name, item)
            }
            ManagerEdit::ApproveReboot(boot) => {
                let reboot = format!("reboot of the host with boot ID {boot}");
                self.approve(|approved| &mut approved.reboots, boot, reboot)
            }
        }
    }

    fn bans_in_spec(&self) -> impl Iterator<Item = UpdateItem> {
        let packages = self.spec.banned_packages.iter().cloned();
        let patches = self.spec.banned_patches.iter().copied();
        packages
            .map(UpdateItem::Package)
            .chain(patches.map(UpdateItem::Patch))
    }

    fn bans_in_annotation(&self) -> impl Iterator<Item = UpdateItem> {
        let bans = &self.restrictions.bans;
        bans.iter().filter_map(|ban| ban.parse().ok())
    }

    /// Also records a ban that the spec has, because the owner of the spec can remove its entry.
    fn ban(&mut self, item: &UpdateItem) -> String {
        let is_recorded = self.bans_in_annotation().any(|ban| ban == *item);
        if !is_recorded {
            self.restrictions.bans.push(item.to_string());
        }

        if is_recorded || self.bans_in_spec().any(|ban| ban == *item) {
            format!("{item} is already banned")
        } else {
            format!("{item} banned")
        }
    }

    fn unban(&mut self, item: &UpdateItem) -> Result<String, EditRefusal> {
        let banned: Vec<_> = self
            .bans_in_spec()
            .chain(self.bans_in_annotation())
            .collect();
        if !banned.contains(item) {
            return Err(EditRefusal::NotBanned {
                item: item.clone(),
                near: crate::suggest_item(&item.to_string(), &banned).cloned(),
            });
        }

        let field = match item {
            UpdateItem::Package(name) => {
                self.spec.banned_packages.retain(|ban| ban != name);
                "spec.bannedPackages"
            }
            UpdateItem::Patch(name) => {
                self.spec.banned_patches.retain(|ban| ban != name);
                "spec.bannedPatches"
            }
        };
        let tool = self.owners.of_entry(field, item);
        refuse_owned(tool, field, &format!("unban {item}"))?;

        let bans = &mut self.restrictions.bans;
        bans.retain(|ban| ban.parse().ok().as_ref() != Some(item));

        let mut remaining = self.bans_in_spec().chain(self.bans_in_annotation());
        let other = remaining.find(|ban| match (ban, item) {
            (UpdateItem::Package(ban), UpdateItem::Package(build)) => ban.covers(build),
            _ => false,
        });
        Ok(match other {
            Some(ban) => format!("removed the ban {item}, but the ban {ban} still withholds it"),
            None => format!("{item} unbanned"),
        })
    }

    /// Also records a suspension that the spec has, because the owner of the spec can end its own.
    fn suspend(&mut self) -> String {
        let before = self.restrictions.suspension;
        self.restrictions.suspension = before.max(Some(Suspension::Indefinite));

        if self.spec.suspend || before == self.restrictions.suspension {
            "updates are already suspended for the cluster".into()
        } else {
            "updates suspended for the cluster".into()
        }
    }

    fn abort(&mut self) -> String {
        let before = self.restrictions.suspension.replace(Suspension::Abort);

        if before == Some(Suspension::Abort) || self.spec.is_stopped() {
            "the emergency stop is already in force".into()
        } else {
            "updates stopped; no eviction, installation, rollback or reboot starts".into()
        }
    }

    fn suspend_until(&mut self, end: Timestamp) -> Result<String, EditRefusal> {
        if self.restrictions.suspension == Some(Suspension::Abort) || self.spec.is_stopped() {
            return Err(EditRefusal::Stopped);
        }

        let time = in_utc(end);
        self.end_suspension_in_spec(end, &format!("resume updates at {time}"))?;
        self.restrictions.suspension = Some(Suspension::Until(end));
        Ok(format!("updates suspended for the cluster until {time}"))
    }

    fn resume(&mut self) -> Result<String, EditRefusal> {
        let is_in_spec = self.spec.is_suspended(self.now);
        self.end_suspension_in_spec(self.now, "resume updates")?;

        Ok(
            if self.restrictions.suspension.take().is_some() || is_in_spec {
                "updates resumed".into()
            } else {
                "updates are not suspended for the cluster".into()
            },
        )
    }

    /// Clears the fields that would suspend the cluster at `end`.
    fn end_suspension_in_spec(&mut self, end: Timestamp, action: &str) -> Result<(), EditRefusal> {
        let (spec, owners) = (&mut self.spec, &self.owners);
        let require_unowned = |field| refuse_owned(owners.of_field(field), field, action);

        if spec.suspend {
            require_unowned("spec.suspend")?;
            spec.suspend = false;
        }
        if spec
            .suspension
            .until
            .take_if(|until| end < until.0)
            .is_some()
        {
            require_unowned("spec.suspension.until")?;
        }

        // Without a suspension, this field has no effect.
        if owners.of_field("spec.suspension.abort").is_none() {
            spec.suspension.abort = false;
        }
        Ok(())
    }

    fn approve<T: Clone + PartialEq>(
        &mut self,
        list: fn(&mut ApprovedUpdates) -> &mut Vec<T>,
        entry: &T,
        subject: impl std::fmt::Display,
    ) -> Result<String, EditRefusal> {
        let list = list(&mut self.spec.approved);
        if list.contains(entry) {
            return Ok(format!("{subject} is already approved"));
        }

        let field = "spec.approved";
        let action = format!("approve {subject}");
        refuse_owned(self.owners.of_any_child(field), field, &action)?;

        list.push(entry.clone());
        Ok(format!("{subject} approved"))
    }
}

fn refuse_owned(tool: Option<&str>, field: &'static str, action: &str) -> Result<(), EditRefusal> {
    tool.map_or(Ok(()), |tool| {
        Err(EditRefusal::Owned {
            action: action.to_owned(),
            tool: tool.to_owned(),
            field,
        })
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
