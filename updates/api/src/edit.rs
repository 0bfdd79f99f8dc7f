//! Computes the merge patch for edits of the `UpdateManager` or of node labels. This module does no
//! I/O.
//!
//! A patch of the `UpdateManager` contains only the changed fields and the resource version that
//! was read. The API server rejects the patch if another writer has changed the object, and the
//! caller then repeats the edit on the current object. Unrecognized entries and the fields of a
//! vendor's operator are preserved.

use config::json::spec_of;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::maintenance_window::suspension::{label_end, label_value};
use crate::names::{POLICY_LABEL, SUSPEND_LABEL};
use crate::time_format::in_utc;
use crate::{
    BootId, CronSchedule, MaintenanceWindow, NodePolicy, TimeZoneName, UpdateItem, WindowDuration,
};

/// A change to the spec of the `UpdateManager`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerEdit {
    /// Adds a maintenance window.
    AddWindow(MaintenanceWindow),
    /// Removes a maintenance window.
    RemoveWindow {
        /// The window to remove.
        selector: WindowSelector,
        /// True if the last window may be removed, which allows updates at any time.
        any_time: bool,
    },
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
    /// Resumes updates for the cluster by clearing `suspend`, `suspendUntil` and `abortOnSuspend`.
    Resume,
    /// Approves a package or live patch for installation with `approval: manual`.
    Approve(UpdateItem),
    /// Approves the reboot of the host with this boot ID, for use with `approval: manual`.
    ApproveReboot(BootId),
}

/// A selector that identifies a maintenance window by its schedule. The duration and time zone are
/// only required if several windows have the same schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WindowSelector {
    /// Cron schedule of the maintenance window to select.
    pub schedule: CronSchedule,
    /// Duration of the maintenance window to select. `None` matches any duration.
    pub duration: Option<WindowDuration>,
    /// Time zone of the maintenance window to select. `None` matches any time zone.
    pub time_zone: Option<TimeZoneName>,
}

impl WindowSelector {
    /// Returns true if `window` matches every field that is set in this selector.
    fn matches_window(&self, window: &MaintenanceWindow) -> bool {
        window.schedule == self.schedule
            && self.duration.is_none_or(|d| d == window.duration)
            && self
                .time_zone
                .as_ref()
                .is_none_or(|zone| *zone == window.zone())
    }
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
/// Fails if a window or ban to remove does not exist, if a selector matches several windows, or if
/// the last window is removed without `any_time`. No edit is applied in that case.
pub fn apply_edits(manager: &Value, edits: &[ManagerEdit]) -> Result<EditResult, EditRefusal> {
    let stored: Option<Map<String, Value>> = spec_of(manager);
    let mut spec = SpecEditor {
        before: stored.as_ref(),
        changed: Map::new(),
    };
    let messages = edits
        .iter()
        .map(|edit| spec.apply_edit(edit))
        .collect::<Result<Vec<_>, _>>()?;

    let SpecEditor {
        before,
        mut changed,
    } = spec;
    // A later edit may have reverted an earlier edit.
    changed.retain(|key, value| {
        before
            .and_then(|b| b.get(key))
            .unwrap_or(&default_value(key))
            != value
    });

    let version = &manager["metadata"]["resourceVersion"];
    let patch = (!changed.is_empty())
        .then(|| json!({ "metadata": { "resourceVersion": version }, "spec": changed }));
    Ok(EditResult { patch, messages })
}

const WINDOWS: &str = "maintenanceWindows";
const SUSPEND: &str = "suspend";
const SUSPEND_UNTIL: &str = "suspendUntil";
const ABORT_ON_SUSPEND: &str = "abortOnSuspend";

/// Returns the default value of an unset field of the `UpdateManager` spec: false for `suspend` and
/// `abortOnSuspend`, null for `suspendUntil`, and an empty list otherwise.
fn default_value(key: &str) -> Value {
    if [SUSPEND, ABORT_ON_SUSPEND].contains(&key) {
        false.into()
    } else if key == SUSPEND_UNTIL {
        Value::Null
    } else {
        Value::Array(Vec::new())
    }
}

struct SpecEditor<'a> {
    before: Option<&'a Map<String, Value>>,
    changed: Map<String, Value>,
}

impl SpecEditor<'_> {
    fn get(&self, key: &str) -> Value {
        let found = self
            .changed
            .get(key)
            .or_else(|| self.before?.get(key))
            .filter(|v| !v.is_null());
        found.cloned().unwrap_or_else(|| default_value(key))
    }

    fn list(&self, key: &str) -> Vec<Value> {
        if let Value::Array(list) = self.get(key) {
            list
        } else {
            Vec::new()
        }
    }

    fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.changed.insert(key.to_owned(), value.into());
    }

    fn apply_edit(&mut self, edit: &ManagerEdit) -> Result<String, EditRefusal> {
        match edit {
            ManagerEdit::AddWindow(window) => Ok(self.add_window(window)),
            ManagerEdit::RemoveWindow { selector, any_time } => {
                self.remove_window(selector, *any_time)
            }
            ManagerEdit::Ban(item) => Ok(self.add_ban(item)),
            ManagerEdit::Unban(item) => self.remove_ban(item),
            ManagerEdit::Suspend => Ok(self.set_switches(
                &[SUSPEND],
                "updates suspended for the cluster",
                "updates are already suspended for the cluster",
            )),
            ManagerEdit::SuspendAndAbort => Ok(self.set_switches(
                &[SUSPEND, ABORT_ON_SUSPEND],
                "updates suspended for the cluster; aborting updates that have not modified \
                 their host",
                "updates are already suspended for the cluster, with abortOnSuspend set",
            )),
            ManagerEdit::SuspendUntil(end) => {
                self.resume();
                self.set(SUSPEND_UNTIL, end.to_string());
                let end = in_utc(*end);
                Ok(format!("updates suspended for the cluster until {end}"))
            }
            ManagerEdit::Resume => Ok(self.resume().to_owned()),
            ManagerEdit::Approve(item @ UpdateItem::Package(_)) => {
                Ok(self.add_approval("approvedPackages", &item.to_string(), &item.to_string()))
            }
            ManagerEdit::Approve(item @ UpdateItem::Patch(_)) => {
                Ok(self.add_approval("approvedPatches", &item.to_string(), &item.to_string()))
            }
            ManagerEdit::ApproveReboot(boot) => Ok(self.add_approval(
                "approvedReboots",
                boot.as_str(),
                &format!("reboot of the host with boot ID {boot}"),
            )),
        }
    }

    fn resume(&mut self) -> &'static str {
        let mut message = "updates are not suspended for the cluster";
        for key in [SUSPEND, SUSPEND_UNTIL, ABORT_ON_SUSPEND] {
            if self.get(key) != default_value(key) {
                self.set(key, default_value(key));
                message = "updates resumed";
            }
        }
        message
    }

    fn set_switches(&mut self, keys: &[&str], done: &str, already: &str) -> String {
        if keys.iter().all(|key| self.get(key) == Value::Bool(true)) {
            return already.to_owned();
        }
        for key in keys {
            self.set(key, true);
        }
        done.to_owned()
    }

    fn add_approval(&mut self, key: &str, entry: &str, description: &str) -> String {
        let mut list = self.list(key);
        if list.iter().any(|e| e == entry) {
            return format!("{description} is already approved");
        }
        list.push(entry.into());
        self.set(key, list);
        format!("{description} approved")
    }

    fn add_window(&mut self, window: &MaintenanceWindow) -> String {
        let mut windows = self.list(WINDOWS);
        if windows
            .iter()
            .filter_map(read_window)
            .any(|w| same_window(&w, window))
        {
            return format!("maintenance window {} already exists", show_window(window));
        }

        let mut entry = json!({ "schedule": window.schedule, "duration": window.duration });
        if let (Some(zone), Some(entry)) = (&window.time_zone, entry.as_object_mut()) {
            entry.insert("timeZone".into(), json!(zone));
        }

        windows.push(entry);
        self.set(WINDOWS, windows);
        format!("maintenance window {} added", show_window(window))
    }

    fn remove_window(
        &mut self,
        selector: &WindowSelector,
        any_time: bool,
    ) -> Result<String, EditRefusal> {
        let mut windows = self.list(WINDOWS);
        let found: Vec<(usize, MaintenanceWindow)> = windows
            .iter()
            .enumerate()
            .filter_map(|(at, entry)| Some((at, read_window(entry)?)))
            .filter(|(_, w)| selector.matches_window(w))
            .collect();
        match found.as_slice() {
            [(_, window)] if windows.len() == 1 && !any_time => Err(EditRefusal {
                message: format!(
                    "{} is the last maintenance window. Without a window, updates and reboots can \
                     start at any time, including immediately",
                    show_window(window)
                ),
                hint: Some(
                    "add another window first, or pass --any-time. To pause updates, run \
                     `smartup updates suspend`"
                        .into(),
                ),
            }),
            [(at, window)] => {
                windows.remove(*at);
                self.set(WINDOWS, windows);
                Ok(format!(
                    "maintenance window {} removed",
                    show_window(window)
                ))
            }
            [] => {
                let existing: Vec<_> = windows.iter().filter_map(read_window).collect();
                let hint = if existing.is_empty() {
                    None
                } else {
                    Some(format!("specify one of {}", show_windows(&existing)))
                };
                Err(EditRefusal {
                    message: format!("maintenance window '{}' not found", selector.schedule),
                    hint,
                })
            }
            several => {
                let several: Vec<_> = several.iter().map(|(_, w)| w.clone()).collect();
                let message = format!(
                    "schedule '{}' matches several maintenance windows: {}",
                    selector.schedule,
                    show_windows(&several)
                );
                Err(EditRefusal {
                    message,
                    hint: Some("also specify the duration and time zone of the window".into()),
                })
            }
        }
    }

    fn add_ban(&mut self, item: &UpdateItem) -> String {
        let mut list = self.list(list_key(item));
        if list.iter().any(|entry| is_item(entry, item)) {
            return format!("{item} is already banned");
        }
        list.push(item.to_string().into());
        self.set(list_key(item), list);
        format!("{item} banned")
    }

    fn remove_ban(&mut self, item: &UpdateItem) -> Result<String, EditRefusal> {
        let mut list = self.list(list_key(item));
        let before = list.len();
        list.retain(|entry| !is_item(entry, item));
        if list.len() < before {
            self.set(list_key(item), list);
            return Ok(format!("{item} unbanned"));
        }

        let banned: Vec<UpdateItem> = list
            .iter()
            .filter_map(|entry| entry.as_str()?.parse().ok())
            .collect();
        let hint = crate::suggest_item(&item.to_string(), &banned)
            .map(|near| format!("did you mean {near}?"));
        Err(EditRefusal {
            message: format!("{item} is not banned"),
            hint,
        })
    }
}

/// Returns the name of the spec field that lists the bans for this kind of item.
fn list_key(item: &UpdateItem) -> &'static str {
    match item {
        UpdateItem::Package(_) => "bannedPackages",
        UpdateItem::Patch(_) => "bannedPatches",
    }
}

fn is_item(entry: &Value, item: &UpdateItem) -> bool {
    entry
        .as_str()
        .and_then(|text| text.parse().ok())
        .is_some_and(|entry: UpdateItem| entry == *item)
}

fn read_window(entry: &Value) -> Option<MaintenanceWindow> {
    serde_json::from_value(entry.clone()).ok()
}

fn same_window(a: &MaintenanceWindow, b: &MaintenanceWindow) -> bool {
    a.schedule == b.schedule && a.duration == b.duration && a.zone() == b.zone()
}

fn show_window(window: &MaintenanceWindow) -> String {
    format!(
        "'{}' {} {}",
        window.schedule,
        window.duration,
        window.zone()
    )
}

/// Formats maintenance windows as a comma-separated list for a message.
fn show_windows(windows: &[MaintenanceWindow]) -> String {
    windows
        .iter()
        .map(show_window)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Computes the merge patch for an edit of a node's labels. The patch contains only the edited
/// label, so concurrent changes to other labels are preserved.
pub fn edit_labels(
    node: &str,
    labels: &std::collections::BTreeMap<String, String>,
    edit: NodeEdit,
) -> EditResult {
    let (key, value, done, already) = match edit {
        NodeEdit::Suspend => (
            SUSPEND_LABEL,
            Some(String::new()),
            "suspended".to_owned(),
            "is already suspended",
        ),
        NodeEdit::SuspendUntil(end) => (
            SUSPEND_LABEL,
            Some(label_value(end)),
            format!("suspended until {}", in_utc(end)),
            "is already suspended until that time",
        ),
        NodeEdit::Resume => (
            SUSPEND_LABEL,
            None,
            "resumed".to_owned(),
            "is not suspended individually",
        ),
        NodeEdit::Policy(policy) => (
            POLICY_LABEL,
            Some(policy.to_string()),
            format!("stage set to {policy}"),
            "stage unchanged",
        ),
    };

    let unchanged = match edit {
        NodeEdit::Suspend => labels.get(key).is_some_and(|v| label_end(v).is_none()),
        _ => labels.get(key) == value.as_ref(),
    };
    let patch = (!unchanged).then(|| json!({ "metadata": { "labels": { key: value } } }));
    EditResult {
        patch,
        messages: vec![format!(
            "{node} {}",
            if unchanged { already } else { &done }
        )],
    }
}

/// A change to the labels of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeEdit {
    /// Suspends the node, so that no update starts on the node.
    Suspend,
    /// Suspends the node until the given time. Replaces any other suspension of the node.
    SuspendUntil(Timestamp),
    /// Resumes updates on a suspended node.
    Resume,
    /// Sets the node label that requests an update stage: `fast`, `slow`, `stable` or `auto`.
    Policy(NodePolicy),
}

#[cfg(test)]
mod tests;
