//! Reads the package bases, which are pacman's source packages. `pacman -Qi` does not print them.

use std::collections::BTreeMap;

use system::{Machine, Result};

use super::LOCAL;

pub(super) fn source_names(host: &Machine) -> Result<BTreeMap<String, String>> {
    let mut names = BTreeMap::new();
    for entry in host.fs.entries(LOCAL)? {
        if let Some(description) = host.fs.read_text(entry.join("desc"))? {
            names.extend(field(&description, "%NAME%").zip(field(&description, "%BASE%")));
        }
    }
    Ok(names)
}

pub(super) fn field(description: &str, heading: &str) -> Option<String> {
    description
        .lines()
        .skip_while(|line| *line != heading)
        .nth(1)
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The layout is version 9 of pacman's local database (alpm-db-desc(5)).
    #[test]
    fn reads_the_base_of_a_split_package() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let entry = format!("{LOCAL}/systemd-libs-257-1");
        let description = "%NAME%\nsystemd-libs\n\n%BASE%\nsystemd\n";
        host.fs.create_dir_all(&entry).unwrap();
        host.fs.write(format!("{entry}/desc"), description).unwrap();
        host.fs
            .write(format!("{LOCAL}/ALPM_DB_VERSION"), "9")
            .unwrap();

        assert_eq!(source_names(&host).unwrap()["systemd-libs"], "systemd");
    }
}
