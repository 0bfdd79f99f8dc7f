//! Adds, removes and lists the bans of packages and live patches, and releases suspects.

use std::collections::BTreeSet;
use std::str::FromStr;

use config::json::spec_of;
use config::{InvalidInput, table_with_notes};
use jiff::tz::TimeZone;
use serde::Serialize;
use serde_json::{Value, json};
use system::{Error, Result};
use updates_api::api::{DiagnosisStatus, NodeUpdate, UpdateManagerSpec, Version};
use updates_api::edit::ManagerEdit;
use updates_api::names::{INSTANCE, RELEASE_ANNOTATION};
use updates_api::{BanLists, Restrictions, UpdateItem, suggest_item, time_format};

use super::edits::patch_manager;
use super::objects::{UpdateObjects, missing_manager};
use super::stored::StoredManager;

/// Bans the packages and live patches in `items`. `report` receives a description of each change.
///
/// # Errors
/// Fails if an item is invalid or is not available on any node, or if an API request fails.
pub async fn ban(objects: &UpdateObjects, items: &[String], report: impl Fn(&str)) -> Result<()> {
    let manager = objects.read_manager().await?;
    let mut available = available_items(objects.read_node_updates().await?);
    // The node on which a version failed may no longer list the version.
    let suspects = withheld_versions(&manager.status()?.rollout_statuses.diagnosis);
    available.extend(suspects.iter().filter_map(Version::to_item));

    let available = Vec::from_iter(available);
    let banned = banned_items(&manager.spec.valid);
    let edits = items
        .iter()
        .map(|text| parse_ban(text, &available, &banned).map(ManagerEdit::Ban))
        .collect::<Result<Vec<_>>>()?;
    patch_manager(objects, &edits, report).await
}

/// Removes the bans on `versions`, and releases the suspects that contain any of `versions` to a new
/// canary. `report` receives a description of each change.
///
/// # Errors
/// Fails if a version is invalid or is neither banned nor suspect, or if an API request fails.
pub async fn unban(
    objects: &UpdateObjects,
    versions: &[String],
    report: impl Fn(&str),
) -> Result<()> {
    let manager = objects.read_manager().await?;
    let diagnosis = &manager.status()?.rollout_statuses.diagnosis;
    let banned = banned_items(&manager.spec.valid);
    let (edits, released) = plan_unban(versions, &banned, &withheld_versions(diagnosis))?;

    patch_manager(objects, &edits, &report).await?;
    if released.is_empty() {
        return Ok(());
    }

    // The annotation names the failures that were read, so the patch needs no `resourceVersion`.
    let previous = manager
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(RELEASE_ANNOTATION));
    let annotation = diagnosis.release_annotation(&released, previous.map_or("", String::as_str));
    let patch = json!({ "metadata": { "annotations": { RELEASE_ANNOTATION: annotation } } });
    objects
        .patch(&objects.managers, INSTANCE, &patch)
        .await?
        .ok_or_else(missing_manager)?;

    let suspects = diagnosis
        .suspects
        .iter()
        .map(|s| ("released", &s.versions, &s.node));
    let bans = diagnosis
        .bans
        .iter()
        .map(|ban| ("unbanned", &ban.versions, &ban.node));
    for (verb, versions, node) in suspects.chain(bans) {
        if !versions.is_disjoint(&released) {
            let versions = updates_api::api::describe_versions(versions);
            report(
                &objects
                    .describe_change(&format!("{verb} {versions}, which failed on node {node}")),
            );
        }
    }
    Ok(())
}

/// Returns the edits that remove the bans on `texts`, and the suspect versions among `texts`.
fn plan_unban(
    texts: &[String],
    banned: &[UpdateItem],
    suspects: &BTreeSet<Version>,
) -> Result<(Vec<ManagerEdit>, BTreeSet<Version>)> {
    let suspect_items = suspects.iter().filter_map(Version::to_item);
    let known: Vec<_> = banned.iter().cloned().chain(suspect_items).collect();
    let (mut edits, mut released) = (Vec::new(), BTreeSet::new());

    for text in texts {
        let version: Version = parse_with_hint(text, &known)?;
        let is_suspect = suspects.contains(&version);

        match version.to_item() {
            Some(item) if banned.contains(&item) || !is_suspect => {
                edits.push(ManagerEdit::Unban(item));
            }
            None if !is_suspect => {
                return Err(Error::invalid(format!("{version} is not suspect"))
                    .hint("run `smartup updates status --bans` to list the suspect versions"));
            }
            _ => {}
        }
        released.extend(is_suspect.then_some(version));
    }
    Ok((edits, released))
}

fn withheld_versions(diagnosis: &DiagnosisStatus) -> BTreeSet<Version> {
    let suspects = diagnosis
        .suspects
        .iter()
        .flat_map(|suspect| &suspect.versions);
    let bans = diagnosis.bans.iter().flat_map(|ban| &ban.versions);
    suspects.chain(bans).cloned().collect()
}

fn banned_items(spec: &UpdateManagerSpec) -> Vec<UpdateItem> {
    let packages = spec.banned_packages.iter().cloned();
    let patches = spec.banned_patches.iter().copied().map(UpdateItem::Patch);
    packages.map(UpdateItem::Package).chain(patches).collect()
}

/// Returns the packages and live patches that any node lacks, including those that its host blocks.
fn available_items(updates: Vec<NodeUpdate>) -> BTreeSet<UpdateItem> {
    let mut items = BTreeSet::new();
    for status in updates.into_iter().filter_map(|update| update.status) {
        let packages = status.packages.unwrap_or_default();
        let blocked = packages.blocked.into_iter().map(|blocked| blocked.update);
        let builds = packages.available.into_iter().chain(blocked);
        items.extend(builds.map(|u| UpdateItem::Package(u.name)));

        let patches = status.patches.unwrap_or_default().available;
        items.extend(patches.into_iter().map(|u| UpdateItem::Patch(u.name)));
    }
    items
}

/// Returns the kind and the text of each ban in the `UpdateManager`, including entries that smartup
/// cannot parse.
fn ban_entries(manager: &Value) -> impl Iterator<Item = (&'static str, String)> {
    let BanLists { packages, patches } = spec_of(manager);
    let of_commands = Restrictions::of_manager(manager).bans.into_iter();

    packages
        .into_iter()
        .map(|text| ("package", text))
        .chain(patches.into_iter().map(|text| ("live patch", text)))
        .chain(of_commands.map(|text| match text.parse() {
            Ok(UpdateItem::Patch(_)) => ("live patch", text),
            _ => ("package", text),
        }))
}

/// The time, node and evidence of an automatic ban or of a suspect.
#[derive(Debug, Serialize)]
struct BanNote {
    at: jiff::Timestamp,
    node: String,
    reason: String,
}

/// A banned or suspect version, as the ban list prints it with `-o`.
#[derive(Debug, Serialize)]
pub struct ListedBan {
    item: String,
    kind: &'static str,
    /// `banned` or `suspect`.
    state: &'static str,
    /// `None` for the ban of an administrator.
    #[serde(flatten)]
    note: Option<BanNote>,
}

/// Lists the bans of an `UpdateManager`, including entries that smartup cannot parse, followed by
/// the suspect versions.
///
/// # Errors
/// Fails if the status of the `UpdateManager` is invalid.
pub fn list_bans(manager: &StoredManager) -> Result<Vec<ListedBan>> {
    Ok(list_withheld(
        &manager.json,
        &manager.status()?.rollout_statuses.diagnosis,
    ))
}

fn list_withheld(manager: &Value, diagnosis: &DiagnosisStatus) -> Vec<ListedBan> {
    let mut bans = Vec::new();
    for ban in &diagnosis.bans {
        bans.extend(ban.versions.iter().map(|version| ListedBan {
            item: version.to_string(),
            kind: kind_of(version),
            state: "banned",
            note: Some(BanNote {
                at: ban.at.0,
                node: ban.node.clone(),
                reason: ban.message.clone(),
            }),
        }));
    }
    for (kind, item) in ban_entries(manager) {
        if !bans.iter().any(|ban| ban.item == item) {
            bans.push(ListedBan {
                item,
                kind,
                state: "banned",
                note: None,
            });
        }
    }

    let suspects = diagnosis.suspects.iter().flat_map(|suspect| {
        suspect.versions.iter().map(|version| ListedBan {
            item: version.to_string(),
            kind: kind_of(version),
            state: "suspect",
            note: Some(BanNote {
                at: suspect.failure.at.0,
                node: suspect.node.clone(),
                reason: suspect.failure.reason.clause(),
            }),
        })
    });
    bans.into_iter().chain(suspects).collect()
}

fn kind_of(version: &Version) -> &'static str {
    match version {
        Version::Package(_) => "package",
        Version::Patch(_) => "live patch",
        Version::Kernel(_) => "kernel",
        Version::Plan { .. } => "upgrade Plan",
        Version::Request { .. } => "request",
    }
}

pub fn describe_bans(bans: &[ListedBan], zone: &TimeZone) -> String {
    if bans.is_empty() {
        return "No bans found.".into();
    }
    let rows = bans.iter().map(|ban| ban_row(ban, zone)).collect();
    table_with_notes(&["item", "kind", "state", "since"], rows)
}

fn ban_row(ban: &ListedBan, zone: &TimeZone) -> (Vec<String>, Option<String>) {
    let note = ban.note.as_ref();
    let since = note.map_or("-".into(), |note| time_format::in_zone(note.at, zone));
    let cells = vec![ban.item.clone(), ban.kind.into(), ban.state.into(), since];
    (
        cells,
        note.map(|note| format!("{}: {}", note.node, note.reason)),
    )
}

/// Parses an item or a version. The hint of an error suggests the most similar item in `known`.
fn parse_with_hint<T: FromStr<Err = InvalidInput>>(text: &str, known: &[UpdateItem]) -> Result<T> {
    text.parse().map_err(|e: InvalidInput| {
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
    let item: UpdateItem = parse_with_hint(text, available)?;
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

fn ban_covers(ban: &UpdateItem, known: &UpdateItem) -> bool {
    match (ban, known) {
        (UpdateItem::Package(ban), UpdateItem::Package(known)) => ban.covers(known),
        (ban, known) => ban == known,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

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

    fn automatic_ban(id: u8, versions: &[&str]) -> Value {
        json!({ "node": "h4", "transaction": format!("{id:016}"), "versions": versions, "at": "2026-11-21T12:00:00Z", "message": "the host rebooted" })
    }

    #[test]
    fn an_automatic_ban_is_listed_until_unban_lifts_it_without_an_edit_of_the_spec() {
        let bans = [
            automatic_ban(1, &["ssl=1", "libssl=1"]),
            automatic_ban(2, &["vim=2"]),
        ];
        let mut diagnosis: DiagnosisStatus =
            serde_json::from_value(json!({ "bans": bans })).unwrap();
        let listed = |diagnosis: &DiagnosisStatus| -> Vec<_> {
            list_withheld(&json!({}), diagnosis)
                .iter()
                .map(|ban| format!("{} {}", ban.item, ban.state))
                .collect()
        };
        assert_eq!(
            listed(&diagnosis),
            ["libssl=1 banned", "ssl=1 banned", "vim=2 banned"]
        );

        let (edits, released) =
            plan_unban(&["ssl=1".into()], &[], &withheld_versions(&diagnosis)).unwrap();
        assert!(edits.is_empty());

        diagnosis.apply_release(&diagnosis.release_annotation(&released, ""));
        assert_eq!(listed(&diagnosis), ["vim=2 banned"]);
    }

    #[test]
    fn a_fix_that_the_host_blocks_can_be_banned() {
        let at = "2026-11-10T00:00:00Z";
        let held =
            json!({ "update": { "name": "sudo=2", "since": at }, "cause": "Held", "message": "m" });
        let update = json!({
            "metadata": {},
            "spec": { "stage": "stable", "requestedStage": "auto", "check": "" },
            "status": {
                "agentVersion": "1", "reportedAt": at, "kernel": "6.1", "check": "", "reboot": { "needed": "no" },
                "packages": { "available": [{ "name": "vim=2", "since": at }], "blocked": [held] },
            },
        });

        let known = Vec::from_iter(available_items(vec![
            serde_json::from_value(update).unwrap(),
        ]));
        assert_eq!(
            describe_result(parse_ban("sudo=2", &known, &[])),
            "sudo=2 is taken"
        );
    }

    #[test]
    fn lists_bans_as_structured_data() {
        let diagnosis =
            serde_json::from_value(json!({ "bans": [automatic_ban(1, &["ssl=1"])] })).unwrap();
        let manager = json!({ "spec": { "bannedPackages": ["ssl=1", "vim=2"] } });
        let bans = json!(list_withheld(&manager, &diagnosis));
        assert_eq!(bans[0]["node"], "h4");
        assert_eq!(
            bans[1],
            json!({ "item": "vim=2", "kind": "package", "state": "banned" })
        );
    }

    #[test]
    fn unban_removes_bans_and_releases_suspects() {
        let banned = items(&["banned=1", "both=1"]);
        let suspects = ["suspect=1", "both=1", "kernel/6.2"].map(|t| t.parse().unwrap());
        let suspects = BTreeSet::from(suspects);
        let plan = |text: &str| {
            let (edits, released) = plan_unban(&[text.into()], &banned, &suspects).ok()?;
            Some((edits.len(), released.len()))
        };

        for (text, expected) in [
            ("banned=1", Some((1, 0))),
            ("suspect=1", Some((0, 1))),
            ("both=1", Some((1, 1))),
            ("kernel/6.2", Some((0, 1))),
            ("kernel/6.3", None),
            ("suspect", None),
        ] {
            assert_eq!(plan(text), expected, "{text}");
        }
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
            "bash:amd64=5.2.15",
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
        bash:amd64=5.2.15 is taken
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
        assert_eq!(describe_bans(&[], &TimeZone::UTC), "No bans found.");

        let diagnosis = json!({ "bans": [automatic_ban(1, &["bash-4.2.46-34.vl7.x86_64"])], "suspects": [{
            "node": "h1", "transaction": "0123456789abcdef", "versions": ["kernel/6.2"], "nextStep": "Decide",
            "failure": { "reason": "InstallFailed", "message": "m", "at": "2026-11-22T12:00:00Z" },
        }] });
        let diagnosis = serde_json::from_value(diagnosis).unwrap();
        let describe =
            |manager| describe_bans(&list_withheld(&manager, &diagnosis), &TimeZone::UTC);
        insta::assert_snapshot!(describe(json!({
            "metadata": { "annotations": { updates_api::names::BANS_ANNOTATION: "123-4-r5 123-4-r6" } },
            "spec": { "bannedPackages": ["not a package"], "bannedPatches": ["123-4-r5"] },
        })), @"
        ITEM                        KIND         STATE     SINCE
        bash-4.2.46-34.vl7.x86_64   package      banned    Sat 2026-11-21 12:00 UTC
          h4: the host rebooted
        not a package               package      banned    -
        123-4-r5                    live patch   banned    -
        123-4-r6                    live patch   banned    -
        kernel/6.2                  kernel       suspect   Sun 2026-11-22 12:00 UTC
          h1: the installation failed
        ");
    }
}
