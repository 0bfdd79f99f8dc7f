//! Reads the menu that grub-mkconfig(8) generates. GRUB has no command that lists its entries.

use crate::kernel::image_release;
use crate::loader::entry::{Entry, split_key, with_trial_boot_parameters};

struct Item {
    title: String,
    id: String,
    body: String,
    is_submenu: bool,
}

impl Item {
    fn kernel(&self) -> Option<String> {
        let (_, arguments) = self
            .body
            .lines()
            .map(split_key)
            .find(|(command, _)| loads_kernel(command))?;
        image_release(split_key(arguments).0.trim_matches('"')).map(str::to_owned)
    }
}

fn loads_kernel(command: &str) -> bool {
    matches!(command, "linux" | "linuxefi" | "linux16")
}

fn items(script: &str) -> Vec<Item> {
    let mut items = Vec::new();
    let mut lines = script
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'));
    while let Some(line) = lines.next() {
        let (command @ ("menuentry" | "submenu"), arguments) = split_key(line) else {
            continue;
        };

        let words = shlex::split(arguments).unwrap_or_default();
        let mut option = words.iter().skip_while(|word| {
            !matches!(
                word.as_str(),
                "--id" | "$menuentry_id_option" | "${menuentry_id_option}"
            )
        });

        let mut depth = i64::from(line.ends_with('{'));
        let body = lines.by_ref().take_while(|line| {
            depth += i64::from(line.ends_with('{')) - i64::from(*line == "}");
            depth > 0
        });
        items.push(Item {
            title: words.first().cloned().unwrap_or_default(),
            id: option.nth(1).cloned().unwrap_or_default(),
            body: body.collect::<Vec<_>>().join("\n"),
            is_submenu: command == "submenu",
        });
    }

    items
}

/// Returns the entries whose ID is tied to a kernel of this system. That excludes the first entry,
/// recovery entries and the entries of os-prober.
pub(crate) fn entries(script: &str) -> Vec<Entry> {
    let entry = |item: Item, parent: &str| {
        let kernel = item.kernel()?;
        item.id
            .starts_with(&format!("gnulinux-{kernel}-advanced"))
            .then(|| Entry {
                id: format!("{parent}{}", item.id),
                kernel,
                text: item.body,
                file: None,
            })
    };

    let mut found = Vec::new();
    for item in items(script) {
        if item.is_submenu {
            let parent = format!("{}>", item.id);
            found.extend(
                items(&item.body)
                    .into_iter()
                    .filter_map(|item| entry(item, &parent)),
            );
        } else {
            found.extend(entry(item, ""));
        }
    }
    found
}

/// Returns the value of the variable `default` in a boot without a one-time entry.
pub(crate) fn default_setting(script: &str) -> Option<String> {
    let mut values = script
        .lines()
        .filter_map(|line| line.trim().strip_prefix("set default="));
    shlex::split(values.rfind(|value| !value.contains("next_entry"))?)?
        .into_iter()
        .next()
}

/// Returns the kernel that `default` selects. The value consists of numbers, titles or IDs that are
/// separated by `>`. Like GRUB, uses the first entry if the value matches no entry.
pub(crate) fn selected_kernel(script: &str, default: &str) -> Option<String> {
    let (name, rest) = default.split_once('>').unwrap_or((default, ""));
    let items = items(script);
    let named = match name.parse::<usize>() {
        Ok(number) => items.get(number),
        Err(_) => items
            .iter()
            .find(|item| !name.is_empty() && (item.id == name || item.title == name)),
    };

    let item = named.or(items.first())?;
    if item.is_submenu && !rest.is_empty() {
        selected_kernel(&item.body, rest)
    } else {
        item.kernel()
    }
}

/// Returns the commands of the trial boot entry. GRUB would wait at its menu if a file cannot be loaded,
/// so the entry reboots instead.
pub(crate) fn trial_boot_commands(entry: &Entry, parameter: &str) -> String {
    let or_reboot = |line: &str| format!("  if ! {line}; then reboot; fi");
    let lines = entry.text.lines().map(|line| match split_key(line).0 {
        command if loads_kernel(command) => or_reboot(&with_trial_boot_parameters(line, parameter)),
        "initrd" | "initrdefi" | "initrd16" => or_reboot(line),
        _ => format!("  {line}"),
    });
    lines.collect::<Vec<_>>().join("\n")
}
