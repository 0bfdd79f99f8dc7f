//! Adds, removes and lists the bans of packages and live patches.

use std::collections::{BTreeMap, BTreeSet};

use config::json::spec_of;
use host::format_table;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use system::{Error, Result};
use updates_api::api::{NodeUpdate, UpdateManagerSpec, Version};
use updates_api::edit::ManagerEdit;
use updates_api::{BanLists, BannedPackages, UpdateItem, ban_notes, suggest_item, time_format};

use super::client::UpdateObjects;
use super::edits::patch_manager;

/// Bans the packages and live patches in `items`. `report` receives a description of each change.
///
/// # Errors
/// Fails if an item is invalid or is not available on any node, or if an API request fails.
pub async fn ban(objects: &UpdateObjects, items: &[String], report: impl Fn(&str)) -> Result<()> {
    let manager = objects.read_manager().await?;
    let mut available = available_items(objects.read_node_updates().await?);
    // The node on which a version failed may no longer list the version.
    let stops = &manager.status()?.standings.canary.stopped;
    let stopped = stops.iter().flat_map(|stop| &stop.versions);
    available.extend(stopped.filter_map(Version::to_item));

    let available = Vec::from_iter(available);
    let banned = banned_items(&manager.spec.valid);
    let edits = items
        .iter()
        .map(|text| parse_ban(text, &available, &banned).map(ManagerEdit::Ban))
        .collect::<Result<Vec<_>>>()?;
    patch_manager(objects, &edits, report).await
}

/// Removes the bans on `items`. `report` receives a description of each change.
///
/// # Errors
/// Fails if an item is invalid, or if an API request fails.
pub async fn unban(objects: &UpdateObjects, items: &[String], report: impl Fn(&str)) -> Result<()> {
    let banned = banned_items(&objects.read_manager().await?.spec.valid);
    let edits = items
        .iter()
        .map(|text| parse_item(text, &banned).map(ManagerEdit::Unban))
        .collect::<Result<Vec<_>>>()?;
    patch_manager(objects, &edits, report).await
}

fn banned_items(spec: &UpdateManagerSpec) -> Vec<UpdateItem> {
    let packages = spec.banned_packages.iter().cloned();
    let patches = spec.banned_patches.iter().copied().map(UpdateItem::Patch);
    packages.map(UpdateItem::Package).chain(patches).collect()
}

/// Returns the packages and live patches that are available on any node.
fn available_items(updates: Vec<NodeUpdate>) -> BTreeSet<UpdateItem> {
    let mut items = BTreeSet::new();
    for status in updates.into_iter().filter_map(|update| update.status) {
        let packages = status.packages.unwrap_or_default().available;
        items.extend(packages.into_iter().map(|u| UpdateItem::Package(u.name)));
        let patches = status.patches.unwrap_or_default().available;
        items.extend(patches.into_iter().map(|u| UpdateItem::Patch(u.name)));
    }
    items
}

/// Returns the kind and the text of each ban in the `UpdateManager`, including entries that smartup
/// cannot parse.
fn ban_entries(manager: &Value) -> impl Iterator<Item = (&'static str, String)> {
    let BanLists { packages, patches } = spec_of(manager);
    let packages = packages.into_iter().map(|text| ("package", text));
    packages.chain(patches.into_iter().map(|text| ("live patch", text)))
}

/// The time, node and reason that the operator records in an annotation for an automatic ban.
#[derive(Debug, Deserialize, Serialize)]
struct BanNote {
    at: Timestamp,
    node: String,
    reason: String,
}

/// Returns the notes on automatic bans, keyed by the banned item. Skips notes that cannot be
/// parsed.
fn read_notes(manager: &Value) -> BTreeMap<String, BanNote> {
    ban_notes(manager)
        .into_iter()
        .filter_map(|(item, note)| Some((item, BanNote::deserialize(note).ok()?)))
        .collect()
}

/// A banned package or live patch, as the ban list prints it with `-o`.
#[derive(Debug, Serialize)]
pub struct ListedBan {
    item: String,
    kind: &'static str,
    /// The time, node and reason of an automatic ban, or `None` if the operator has recorded no
    /// note for the ban.
    #[serde(flatten)]
    note: Option<BanNote>,
}

/// Lists the bans of an `UpdateManager`, including entries that smartup cannot parse.
pub fn list_bans(manager: &Value) -> Vec<ListedBan> {
    let mut notes = read_notes(manager);
    let listed = ban_entries(manager).map(|(kind, item)| {
        let note = notes.remove(&item);
        ListedBan { item, kind, note }
    });
    listed.collect()
}

/// Formats the bans of an `UpdateManager` as a table, with the times in `zone`.
pub fn describe_bans(manager: &Value, zone: &TimeZone) -> String {
    let notes = read_notes(manager);
    let rows: Vec<_> = ban_entries(manager)
        .map(|(kind, text)| ban_row(kind, &text, notes.get(&text), zone))
        .collect();
    if rows.is_empty() {
        "No bans found.".into()
    } else {
        format_table(&["item", "kind", "since", "reason"], rows)
    }
}

/// Returns the table row for a ban. The row includes the time and the reason if the ban has a note.
fn ban_row(kind: &str, text: &str, note: Option<&BanNote>, zone: &TimeZone) -> Vec<String> {
    let note = note.map(|note| {
        (
            time_format::local_and_utc(note.at, zone),
            format!("{}: {}", note.node, note.reason),
        )
    });
    let (since, reason) = note.unwrap_or_else(|| ("-".into(), "-".into()));
    vec![text.to_owned(), kind.to_owned(), since, reason]
}

fn parse_item(text: &str, known: &[UpdateItem]) -> Result<UpdateItem> {
    text.parse().map_err(|e: config::InvalidInput| {
        let error = Error::from(e);
        match suggest_item(text, known) {
            Some(near) => error.hint(format!("did you mean {near}?")),
            None => error,
        }
    })
}

/// Parses an item to ban. Rejects an item that is neither available on a node nor already banned,
/// because a typo would silently ban nothing. Accepts any item if no node lists an update of the
/// same kind.
fn parse_ban(text: &str, available: &[UpdateItem], banned: &[UpdateItem]) -> Result<UpdateItem> {
    let item = parse_item(text, available)?;
    let of_kind =
        |known: &UpdateItem| std::mem::discriminant(known) == std::mem::discriminant(&item);
    if !available.iter().any(of_kind)
        || available.iter().any(|known| ban_covers(&item, known))
        || banned.contains(&item)
    {
        return Ok(item);
    }

    let hint = match suggest_item(text, available) {
        Some(near) => format!("did you mean {near}?"),
        None => "to add the ban anyway, run `kubectl -n vz-maintenance-operator edit \
             updatemanagers default`"
            .into(),
    };
    Err(Error::invalid(format!(
        "cannot ban {item}: no node lists this update as available"
    ))
    .hint(hint))
}

/// Returns true if `ban` prevents the installation of the update `known`.
fn ban_covers(ban: &UpdateItem, known: &UpdateItem) -> bool {
    match (ban, known) {
        (UpdateItem::Package(ban), UpdateItem::Package(known)) => std::iter::once(ban)
            .collect::<BannedPackages<'_>>()
            .includes(known),
        (ban, known) => ban == known,
    }
}

#[cfg(test)]
mod tests {
    use updates_api::names::BANS_ANNOTATION;

    use super::*;
    use serde_json::json;

    fn items(texts: &[&str]) -> Vec<UpdateItem> {
        texts.iter().map(|t| t.parse().unwrap()).collect()
    }

    fn describe_result(result: Result<UpdateItem>) -> String {
        match result {
            Ok(item) => format!("{item} is taken"),
            Err(e) => format!(
                "{:?}: {}; hint: {}",
                e.kind,
                e.chain(),
                e.hint.unwrap_or_default()
            ),
        }
    }

    #[test]
    fn lists_bans_as_structured_data() {
        let note = json!({ "node": "h4", "at": "2026-11-21T12:00:00Z", "reason": "crash" });
        let manager = json!({
            "metadata": { "annotations": { BANS_ANNOTATION: json!({ "a=1": note }).to_string() } },
            "spec": { "bannedPackages": ["a=1", "b=2"] },
        });
        let bans = json!(list_bans(&manager));
        assert_eq!(bans[0]["node"], "h4");
        assert_eq!(bans[1], json!({ "item": "b=2", "kind": "package" }));
    }

    #[test]
    fn rejects_an_unavailable_item_with_a_suggestion() {
        let available = items(&[
            "bash-4.2.46-35.vl7.x86_64",
            "vim-minimal-2:8.0.1763-19.el8_6.4.x86_64",
            "bash=5.2.15-2+b8",
        ]);
        let banned = items(&["old-1-1.noarch"]);
        let texts = [
            "bash-4.2.46-35.vl7.x86_64",
            "bash-4.2.46-34.vl7.x86_64",
            "bash-4.2.46",
            "bash",
            "vim-minimal-8.0.1763-19.el8_6.4.x86_64",
            "old-1-1.noarch",
            "postgresql-15.0-1.el9.x86_64",
            "123-4-r5",
            "123-4-5",
        ];
        insta::assert_snapshot!(texts.map(|t| describe_result(parse_ban(t, &available, &banned))).join("\n"), @"
        bash-4.2.46-35.vl7.x86_64 is taken
        Invalid: cannot ban bash-4.2.46-34.vl7.x86_64: no node lists this update as available; hint: did you mean bash-4.2.46-35.vl7.x86_64?
        Invalid: invalid package 'bash-4.2.46': must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64) or NAME=VERSION (e.g. bash=5.2.15-2+b8); hint: did you mean bash-4.2.46-35.vl7.x86_64?
        Invalid: invalid package 'bash': must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64) or NAME=VERSION (e.g. bash=5.2.15-2+b8); hint: did you mean bash=5.2.15-2+b8?
        vim-minimal-8.0.1763-19.el8_6.4.x86_64 is taken
        old-1-1.noarch is taken
        Invalid: cannot ban postgresql-15.0-1.el9.x86_64: no node lists this update as available; hint: to add the ban anyway, run `kubectl -n vz-maintenance-operator edit updatemanagers default`
        123-4-r5 is taken
        Invalid: invalid live patch '123-4-5': must be X-Y-rZ, e.g. 123-4-r5; hint:
        ");
        assert_eq!(
            describe_result(parse_ban(
                "postgresql-15.0-1.el9.x86_64",
                &items(&["123-4-r5"]),
                &[]
            )),
            "postgresql-15.0-1.el9.x86_64 is taken"
        );
    }

    #[test]
    fn lists_bans_as_a_table() {
        let describe = |manager| describe_bans(&manager, &TimeZone::UTC);
        insta::assert_snapshot!(describe(json!({ "spec": {} })), @"No bans found.");
        let note = json!({ "by": "smartup", "node": "h4", "at": "2026-11-21T12:00:00Z", "reason": "the host rebooted" });
        let notes = json!({ "bash-4.2.46-34.vl7.x86_64": note, "gone-1-1.noarch": note, "123-4-r5": "nobody knows" });
        insta::assert_snapshot!(describe(json!({
            "metadata": { "annotations": { BANS_ANNOTATION: notes.to_string() } },
            "spec": { "bannedPackages": ["bash-4.2.46-34.vl7.x86_64", "not a package"], "bannedPatches": ["123-4-r5"] },
        })), @"
        ITEM                        KIND         SINCE                      REASON
        bash-4.2.46-34.vl7.x86_64   package      Sat 2026-11-21 12:00 UTC   h4: the host rebooted
        not a package               package      -                          -
        123-4-r5                    live patch   -                          -
        ");
    }
}
