//! The kernels in GRUB's menu, and the entry that boots a kernel on trial.

use std::fmt::Write as _;

use uapi_version::strverscmp;

use super::interpreter::{Content, Item};
use super::syntax::{self, Command, Part};
use crate::kernel::image_release;
use crate::loader::entry::{DefaultEntry, Entry, values, with_trial_boot_parameters};

fn loads_kernel(command: &Command<'_>) -> bool {
    matches!(command.name(), Some("linux" | "linuxefi" | "linux16"))
}

fn loads_initramfs(command: &Command<'_>) -> bool {
    matches!(command.name(), Some("initrd" | "initrdefi" | "initrd16"))
}

/// Returns the entry with the commands `text`, if all its branches load the same kernel release.
fn kernel_entry(id: String, text: &str) -> Option<Entry> {
    let statements = syntax::parse(text)?;
    let commands = syntax::commands(&statements);

    let mut releases = commands
        .iter()
        .filter(|command| loads_kernel(command))
        .map(|command| match command.words.get(1)?.parts.last()? {
            Part::Text(path) => image_release(path),
            Part::Variable(_) => None,
        });
    let kernel = releases.next()??;
    if releases.any(|other| other != Some(kernel)) {
        return None;
    }

    Some(Entry {
        id,
        kernel: kernel.to_owned(),
        text: text.to_owned(),
        file: None,
        loads_initramfs: commands.iter().any(|command| loads_initramfs(command)),
    })
}

/// Returns the entries whose ID is tied to a kernel of this system. That excludes the first entry,
/// recovery entries and the entries of os-prober.
pub(super) fn entries(items: &[Item]) -> Vec<Entry> {
    let mut found = Vec::new();
    for item in items.iter().filter(|item| item.is_certain) {
        match &item.content {
            Content::Commands(text) => {
                found.extend(kernel_entry(item.id.clone(), text).filter(|entry| {
                    let prefix = format!("gnulinux-{}-advanced", entry.kernel);
                    entry.id.starts_with(&prefix)
                }));
            }
            Content::Submenu(inner) => {
                found.extend(entries(inner).into_iter().map(|entry| Entry {
                    id: format!("{}>{}", item.id, entry.id),
                    ..entry
                }));
            }
            Content::BlsEntries | Content::Unknown => {}
        }
    }
    found
}

/// A line of the menu.
struct Row<'a> {
    item: &'a Item,
    /// One of the entries for which `item` stands.
    bls: Option<&'a Entry>,
}

impl Row<'_> {
    fn has_name(&self, name: &str) -> bool {
        match self.bls {
            Some(entry) => {
                entry.id == name || values(&entry.text, "title").any(|title| title == name)
            }
            None => !name.is_empty() && (self.item.id == name || self.item.title == name),
        }
    }
}

/// Returns the entry that `default` selects. The value consists of numbers, titles or IDs that are
/// separated by `>`. Like GRUB, uses the first entry if the value matches no entry.
pub(super) fn select(items: &[Item], bls: &[Entry], default: &str) -> DefaultEntry {
    // `blscfg` sorts by the names of the files, which can start with different machine IDs.
    let mut sorted: Vec<_> = bls.iter().collect();
    sorted.sort_by(|a, b| strverscmp(&b.id, &a.id));

    let mut rows = Vec::new();
    for item in items {
        if matches!(item.content, Content::BlsEntries) {
            rows.extend(sorted.iter().map(|entry| Row {
                item,
                bls: Some(*entry),
            }));
        } else {
            rows.push(Row { item, bls: None });
        }
    }

    let (name, rest) = default.split_once('>').unwrap_or((default, ""));
    let named = if let Ok(number) = name.parse::<usize>() {
        // A missing entry would shift the positions.
        if rows.iter().take(number).any(|row| !row.item.is_certain) {
            return DefaultEntry::Unknown;
        }
        rows.get(number)
    } else {
        rows.iter().find(|row| row.has_name(name))
    };
    let has_unknown_names = items
        .iter()
        .any(|item| matches!(item.content, Content::Unknown));
    if named.is_none() && !name.is_empty() && has_unknown_names {
        return DefaultEntry::Unknown;
    }

    let Some(row) = named.or(rows.first()).filter(|row| row.item.is_certain) else {
        return DefaultEntry::Unknown;
    };
    match (&row.item.content, row.bls) {
        (_, Some(entry)) => DefaultEntry::Kernel(entry.kernel.clone()),
        (Content::Submenu(inner), None) => select(inner, bls, rest),
        (Content::Commands(text), None) => kernel_entry(String::new(), text)
            .map_or(DefaultEntry::Other, |entry| {
                DefaultEntry::Kernel(entry.kernel)
            }),
        (Content::BlsEntries | Content::Unknown, None) => DefaultEntry::Unknown,
    }
}

/// Returns the commands of the trial boot entry, which copies the entry with the commands `text`. GRUB
/// would wait at its menu if a file cannot be loaded, so the entry reboots instead.
pub(super) fn trial_boot_commands(text: &str, parameter: &str) -> Option<String> {
    let statements = syntax::parse(text)?;

    let (mut result, mut copied) = (String::new(), 0);
    for command in syntax::commands(&statements) {
        let source = &text[command.span.clone()];
        let line = if loads_kernel(command) {
            with_trial_boot_parameters(source, parameter)
        } else if loads_initramfs(command) {
            source.to_owned()
        } else {
            continue;
        };

        result.push_str(&text[copied..command.span.start]);
        write!(result, "if ! {line}; then reboot; fi").ok()?;
        copied = command.span.end;
    }
    result.push_str(&text[copied..]);
    Some(result.trim_end().trim_start_matches('\n').to_owned())
}
