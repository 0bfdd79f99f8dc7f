//! Detects the installed keepalived release, and selects the configuration keywords for that
//! release.

use std::path::{Path, PathBuf};
use std::time::Duration;

use system::{Error, Machine, Result};

/// A keepalived version as major, minor and patch number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeepalivedRelease(pub u16, pub u16, pub u16);

impl KeepalivedRelease {
    /// The oldest keepalived release that tracks files and scripts in the way that smartup
    /// requires.
    pub const MINIMUM: Self = Self(2, 0, 0);
    /// A placeholder that is newer than every keepalived release. smartup assumes this release if
    /// keepalived is not installed yet.
    pub const NEWEST: Self = Self(u16::MAX, 0, 0);

    /// Returns the keyword of a track file block. Releases up to 2.0.20 use `vrrp_track_file`,
    /// which later releases accept only for compatibility (`add_track_file_keywords` in the
    /// keepalived source).
    pub fn track_file(self) -> &'static str {
        if self < Self(2, 1, 0) {
            "vrrp_track_file"
        } else {
            "track_file"
        }
    }

    /// Returns the keyword that limits the real-time CPU time of keepalived. Releases up to 2.0.20
    /// use a different spelling (`init_global_keywords` in the keepalived source).
    pub fn realtime_limit(self) -> &'static str {
        if self < Self(2, 1, 0) {
            "vrrp_rlimit_rtime"
        } else {
            "vrrp_rlimit_rttime"
        }
    }
}

/// Returns the path of the keepalived binary, or `None` if keepalived is not installed. Searches
/// fixed directories, because a user's `PATH` often lacks the `sbin` directories.
pub(crate) fn find_binary(machine: &Machine) -> Result<Option<PathBuf>> {
    for directory in ["/usr/sbin", "/sbin", "/usr/local/sbin", "/usr/bin"] {
        let path = Path::new(directory).join("keepalived");
        if machine.fs.exists(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Returns the installed keepalived release, or `None` if keepalived is not installed.
///
/// # Errors
/// Fails if `keepalived --version` cannot be run, or if the output cannot be parsed.
pub(crate) async fn installed_release(machine: &Machine) -> Result<Option<KeepalivedRelease>> {
    let Some(binary) = find_binary(machine)? else {
        return Ok(None);
    };

    let out = machine
        .run(
            &binary.to_string_lossy(),
            &["--version"],
            Duration::from_secs(10),
        )
        .await?;
    // keepalived prints its version to stderr.
    let text = format!("{}{}", out.stderr, out.stdout);
    parse_release(&text).map(Some).ok_or_else(|| {
        Error::failed(format!(
            "cannot parse the output of `{} --version`: {}",
            binary.display(),
            out.last_lines(1)
        ))
    })
}

pub(crate) fn parse_release(text: &str) -> Option<KeepalivedRelease> {
    let version = text
        .lines()
        .find_map(|l| l.trim().strip_prefix("Keepalived v"))?;
    let number: String = version
        .chars()
        .take_while(|c| c.is_ascii_digit() || *c == '.')
        .collect();
    let mut parts = number.split('.').map(|p| p.parse::<u16>().ok());
    Some(KeepalivedRelease(
        parts.next()??,
        parts.next()??,
        parts.next().flatten().unwrap_or(0),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_keepalived_version_output() {
        assert_eq!(
            parse_release("Keepalived v2.2.7 (01/16,2022)\n\nCopyright(C)"),
            Some(KeepalivedRelease(2, 2, 7))
        );
        assert_eq!(
            parse_release("Keepalived v2.0.19 (10/17,2019), git commit"),
            Some(KeepalivedRelease(2, 0, 19))
        );
        assert_eq!(
            parse_release("Keepalived v2.4 (x)"),
            Some(KeepalivedRelease(2, 4, 0))
        );
        assert_eq!(parse_release("command not found"), None);
        assert!(
            parse_release("Keepalived v1.3.5 (03/19,2017)").unwrap() < KeepalivedRelease::MINIMUM
        );
    }

    #[test]
    fn keywords_changed_after_2_0() {
        let keywords = |r: KeepalivedRelease| (r.track_file(), r.realtime_limit());
        assert_eq!(
            keywords(KeepalivedRelease(2, 0, 20)),
            ("vrrp_track_file", "vrrp_rlimit_rtime")
        );
        assert_eq!(
            keywords(KeepalivedRelease(2, 1, 0)),
            ("track_file", "vrrp_rlimit_rttime")
        );
        assert_eq!(KeepalivedRelease::NEWEST.track_file(), "track_file");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text: String) {
            let _ = parse_release(&format!("Keepalived v{text}"));
        }
    }
}
