//! Reads the release of the distribution, and the end of its support.

use jiff::civil::Date;
use jiff::tz::TimeZone;
use system::{Machine, OS_RELEASE_PATHS, Result, os_release_field};
use updates_api::Distribution;

use crate::AvailableUpgrades;

/// The files with which Ubuntu Pro enables Expanded Security Maintenance.
const ESM_SOURCES: [&str; 2] = [
    "/etc/apt/sources.list.d/ubuntu-esm-infra.list",
    "/etc/apt/sources.list.d/ubuntu-esm-infra.sources",
];

/// The fields of os-release(5) that identify a numbered release.
#[derive(Debug)]
pub(crate) struct Release {
    /// `ID`, and the distribution whose codename a derivative names.
    pub ids: Vec<String>,
    pub version: String,
    /// The release's own codename, and the codename of the release that it is derived from.
    pub codenames: Vec<String>,
}

impl Release {
    /// Returns `None` for a rolling release, and for a host without os-release.
    pub(crate) fn of_host(host: &Machine) -> Result<Option<Self>> {
        Ok(read_os_release(host)?.as_deref().and_then(Self::parse))
    }

    pub(crate) fn parse(os_release: &str) -> Option<Self> {
        let field = |key: &str| os_release_field(os_release, key);
        let words = |keys: &[&str]| -> Vec<String> {
            keys.iter()
                .filter_map(|key| field(key))
                .flat_map(str::split_whitespace)
                .map(str::to_owned)
                .collect()
        };

        let codenames = words(&["VERSION_CODENAME", "UBUNTU_CODENAME", "DEBIAN_CODENAME"]);
        if field("RELEASE_TYPE") == Some("development")
            || codenames.iter().any(|name| name.ends_with("rolling"))
        {
            return None;
        }

        let mut ids = words(&["ID"]);
        ids.extend(field("UBUNTU_CODENAME").map(|_| "ubuntu".to_owned()));
        ids.extend(field("DEBIAN_CODENAME").map(|_| "debian".to_owned()));
        Some(Self {
            ids,
            version: field("VERSION_ID")?.to_owned(),
            codenames,
        })
    }

    /// Returns a listing without updates, for a host whose candidate `build` is of a later release.
    pub(crate) fn refuse_upgrade(&self, build: impl std::fmt::Display) -> AvailableUpgrades {
        let refusal = format!(
            "a release upgrade is pending, so smartup installs no package: the host runs release {}, \
             but would install {build} from a later release; complete the upgrade, or restore the \
             repositories of the host's release",
            self.version
        );
        AvailableUpgrades {
            refusal: Some(refusal),
            ..AvailableUpgrades::default()
        }
    }
}

fn read_os_release(host: &Machine) -> Result<Option<String>> {
    for path in OS_RELEASE_PATHS {
        if let Some(text) = host.fs.read_text(path)? {
            return Ok(Some(text));
        }
    }
    Ok(None)
}

/// Returns the release in os-release(5). The end of support is `SUPPORT_END`, or else the date in
/// the package distro-info-data. Returns `None` for a rolling release, which has no version, and if
/// os-release is unreadable.
pub fn distribution(host: &Machine) -> Option<Distribution> {
    let read = |path: &str| host.fs.read_to_string(path).ok();
    let os_release = read_os_release(host).ok()??;
    let field = |key: &str| os_release_field(&os_release, key);

    let name = format!("{} {}", field("NAME")?, field("VERSION_ID")?);
    let end = field("SUPPORT_END")
        .and_then(|date| date.parse::<Date>().ok())
        .or_else(|| {
            let table = read(&format!("/usr/share/distro-info/{}.csv", field("ID")?))?;
            let has_esm = ESM_SOURCES.into_iter().any(|path| read(path).is_some());
            listed_end(&table, field("VERSION_CODENAME")?, has_esm)
        });

    let end = end.and_then(|date| date.to_zoned(TimeZone::UTC).ok());
    Some(Distribution {
        name: name.chars().take(64).collect(),
        support_end: end.map(|end| end.timestamp().into()),
    })
}

/// Returns the last day of the security support for `series` in a table of distro-info-data. Debian
/// LTS counts, because the regular security repository provides its fixes.
fn listed_end(table: &str, series: &str, has_esm: bool) -> Option<Date> {
    let mut lines = table.lines();
    let header = lines.next()?;
    let cell = |line: &str, column: &str| {
        let (_, value) = header
            .split(',')
            .zip(line.split(','))
            .find(|(name, _)| *name == column)?;
        Some(value.to_owned())
    };

    let row = lines.find(|line| cell(line, "series").as_deref() == Some(series))?;
    ["eol", "eol-lts", "eol-server"]
        .into_iter()
        .chain(has_esm.then_some("eol-esm"))
        .filter_map(|column| cell(row, column)?.parse::<Date>().ok())
        .max()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const DEBIAN: &str = "\
version,codename,series,created,release,eol,eol-lts,eol-elts
11,Bullseye,bullseye,2019-07-06,2021-08-14,2024-08-14,2026-08-31,2031-06-30
14,Forky,forky,2025-08-09
";
    const UBUNTU: &str = "\
version,codename,series,created,release,eol,eol-server,eol-esm
24.04 LTS,Noble Numbat,noble,2023-10-12,2024-04-25,2029-05-31,2029-05-31,2034-04-25
";

    #[test]
    fn the_end_of_support_comes_from_the_host() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path.trim_start_matches('/'));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("/usr/share/distro-info/debian.csv", DEBIAN);
        write("/usr/share/distro-info/ubuntu.csv", UBUNTU);

        let end = |fields: &str| {
            let os_release = format!("NAME=\"Some Linux\"\nVERSION_ID='1'\n{fields}");
            write("/etc/os-release", &os_release);
            let found = distribution(&Machine::at(root.path())).unwrap();
            assert_eq!(found.name, "Some Linux 1");
            (found.support_end).map_or_else(String::new, |end| end.0.strftime("%F").to_string())
        };

        assert_eq!(end("ID=rocky\nSUPPORT_END=\"2032-05-31\""), "2032-05-31");
        assert_eq!(end("ID=debian\nVERSION_CODENAME=bullseye"), "2026-08-31");
        assert_eq!(end("ID=debian\nVERSION_CODENAME=forky"), "");
        assert_eq!(end("ID=sles"), "");
        assert_eq!(end("ID=ubuntu\nVERSION_CODENAME=noble"), "2029-05-31");
        write(ESM_SOURCES[1], "");
        assert_eq!(end("ID=ubuntu\nVERSION_CODENAME=noble"), "2034-04-25");

        write("/etc/os-release", "NAME=Arch\nID=arch");
        assert_eq!(distribution(&Machine::at(root.path())), None);
    }
}
