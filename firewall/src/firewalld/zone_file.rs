//! Records and restores the files that firewalld writes when a zone changes: a copy of the zone
//! (`ZONE.xml`) and a backup of the previous copy (`ZONE.xml.old`).
//!
//! These files remain after the change is reverted, and would override the zone definition that a
//! later firewalld version ships.

use std::path::{Path, PathBuf};

use system::{FileState, Host, Machine, Result, UndoneChange};

use crate::change::{ChangeHistory, FirewallChange, ZoneFiles};

fn custom_path(zone: &str) -> PathBuf {
    Path::new("/etc/firewalld/zones").join(format!("{zone}.xml"))
}

fn backup_path(zone: &str) -> PathBuf {
    Path::new("/etc/firewalld/zones").join(format!("{zone}.xml.old"))
}

fn shipped_path(zone: &str) -> PathBuf {
    Path::new("/usr/lib/firewalld/zones").join(format!("{zone}.xml"))
}

/// Records the files of a zone in the journal, unless an earlier change has already recorded the
/// zone.
pub(crate) fn record_zone_files(host: &Host, zone: &str) -> Result<()> {
    let is_recorded = ChangeHistory::of(host)?
        .0
        .iter()
        .any(|d| matches!(d, FirewallChange::Zone(z) if z.zone == zone));
    if is_recorded {
        return Ok(());
    }
    let files = ZoneFiles {
        zone: zone.to_owned(),
        current: host.fs.read_optional(custom_path(zone))?,
        backup: host.fs.read_optional(backup_path(zone))?,
    };
    host.journal
        .record(FirewallChange::Zone(files).to_record()?)
}

/// Restores the recorded files of a zone, unless the zone contains changes that smartup did not
/// make. firewalld detects the restored files without a reload.
pub(crate) fn restore_zone_files(machine: &Machine, files: &ZoneFiles) -> Result<UndoneChange> {
    let zone = &files.zone;
    let path = custom_path(zone);
    let backup = backup_path(zone);

    let current = machine.fs.read_optional(&path)?;
    if current == files.current && machine.fs.read_optional(&backup)? == files.backup {
        return Ok(UndoneChange::already_gone(format!(
            "file {}",
            path.display()
        )));
    }

    let original = match &files.current {
        Some(f) => Some(f.clone()),
        None => machine.fs.read_optional(shipped_path(zone))?,
    };
    if let (Some(current), Some(original)) = (&current, &original)
        && xml_tags(&current.content) != xml_tags(&original.content)
    {
        return Ok(UndoneChange::left_in_place(format!(
            "file {} (contains changes that smartup did not make)",
            path.display()
        )));
    }

    restore_file(machine, &path, files.current.as_ref())?;
    restore_file(machine, &backup, files.backup.as_ref())?;
    Ok(UndoneChange::reverted(format!(
        "file {} restored",
        path.display()
    )))
}

fn restore_file(machine: &Machine, path: &Path, state: Option<&FileState>) -> Result<()> {
    match state {
        Some(f) => machine.fs.write_atomically(path, &f.content, f.mode),
        None => machine.fs.remove_file(path),
    }
}

/// Returns the tags of an XML file, sorted and with normalized whitespace, for comparing zones.
/// Comments and text nodes are omitted, because the text in a zone file is only descriptive.
pub(crate) fn xml_tags(xml: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(xml);
    let mut rest = text.as_ref();
    let mut tags = Vec::new();

    while let Some(start) = rest.find('<') {
        rest = &rest[start..];
        let (skip, end) = if rest.starts_with("<!--") {
            (true, "-->")
        } else {
            (rest.starts_with("<?"), ">")
        };
        let Some(close) = rest.find(end) else { break };
        if !skip {
            let words: Vec<&str> = rest[1..close]
                .trim_end_matches('/')
                .split_whitespace()
                .collect();
            tags.push(words.join(" "));
        }
        rest = &rest[close + end.len()..];
    }

    tags.sort_unstable();
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xml_tags_ignore_order_whitespace_and_comments() {
        let first = r#"<?xml version="1.0"?><zone target="default"><!-- <port port="1"/> --><service name="ssh" />
            <port  protocol="tcp"/></zone>"#;
        let second =
            r#"<zone target="default"><port protocol="tcp"/>  <service name="ssh"/></zone>"#;
        assert_eq!(xml_tags(first.as_bytes()), xml_tags(second.as_bytes()));
        assert_eq!(xml_tags(b"<a/><b c=\"d\"/>"), ["a", "b c=\"d\""]);
        assert_ne!(xml_tags(b"<a/>"), xml_tags(b"<a/><a/>"));
        assert_eq!(xml_tags(b"<unfinished"), Vec::<String>::new());
    }
}
