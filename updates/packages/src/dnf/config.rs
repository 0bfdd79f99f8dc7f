//! Reads settings from the configuration files of dnf. Neither dnf-automatic nor dnf 4 without
//! plugins can print its configuration.

use std::collections::BTreeMap;
use std::path::Path;

use system::{Context as _, Machine, Result};

/// The default of `reposdir` that dnf 4 and dnf 5 share (dnf.conf(5)).
const REPOSITORY_DIRECTORIES: &str = "/etc/yum.repos.d /etc/distro.repos.d";

/// The settings of each section.
pub(crate) type Sections = BTreeMap<String, BTreeMap<String, String>>;

/// Adds the settings of a file to `sections`. A missing file has no settings.
pub(crate) fn read_config(host: &Machine, path: &Path, sections: &mut Sections) -> Result<()> {
    let bytes = match host.fs.read(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        read => read.context(format!("cannot read {}", path.display()))?,
    };

    let text = String::from_utf8_lossy(&bytes);
    let mut section = "";
    let mut key = "";
    for raw in text.lines() {
        let line = raw.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = name;
            key = "";
            continue;
        }

        let settings = sections.entry(section.to_owned()).or_default();
        if raw.starts_with([' ', '\t'])
            && let Some(value) = settings.get_mut(key)
        {
            value.extend([" ", line]);
        } else if let Some((name, value)) = line.split_once('=') {
            key = name.trim();
            settings.insert(
                key.to_owned(),
                value.trim().trim_matches(['"', '\'']).to_owned(),
            );
        }
    }
    Ok(())
}

pub(crate) fn list_items(value: &str) -> impl Iterator<Item = &str> {
    value
        .split([',', ' ', '\t'])
        .filter(|item| !item.is_empty())
}

pub(crate) fn read_repositories(host: &Machine) -> Result<Sections> {
    let mut sections = Sections::new();
    read_config(host, Path::new("/etc/dnf/dnf.conf"), &mut sections)?;
    let main = sections.remove("main").unwrap_or_default();

    for directory in list_items(
        main.get("reposdir")
            .map_or(REPOSITORY_DIRECTORIES, String::as_str),
    ) {
        for path in host.fs.entries(directory)? {
            if path.extension().is_some_and(|end| end == "repo") && host.fs.is_file(&path)? {
                read_config(host, &path, &mut sections)?;
            }
        }
    }
    Ok(sections)
}

/// Returns the options that keep `dnf -y` from importing a signing key from the network. Keys that
/// are already imported or are stored on the host remain trusted.
pub(crate) fn local_key_options(host: &Machine) -> Result<Vec<String>> {
    let options = read_repositories(host)?
        .into_iter()
        .filter_map(|(id, settings)| {
            let (local, remote): (Vec<_>, Vec<_>) =
                list_items(settings.get("gpgkey")?).partition(|url| url.starts_with("file:"));
            // An ID can contain variables such as `$basearch`.
            let id = id
                .split_once('$')
                .map_or(id.clone(), |(start, _)| format!("{start}*"));
            (!remote.is_empty()).then(|| format!("--setopt={id}.gpgkey={}", local.join(",")))
        });
    Ok(options.collect())
}
