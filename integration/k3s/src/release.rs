//! The release that the stand-in, its nodes and its API report.
//!
//! By default, the release has the version of the host's Kubernetes and the revision `k3s1`. To
//! simulate another release, append a line to a copy of the binary:
//! `cp k3s other; printf '\nlab-k3s-release=v1.37.3+k3s1\n' >> other`. The copy runs the same
//! Kubernetes, unless the host has the release of `integration/kubernetes/before/go.mod`. The
//! prebuilt Kubernetes accepts only another revision, such as `k3s2`.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::OnceLock;

const MODULE: &str = include_str!("../../kubernetes/go.mod");
const MARK: &str = "\nlab-k3s-release=";

/// The environment variable that tells Kubernetes' programs which release they are
/// (`integration/kubernetes/main.go`).
pub const VARIABLE: &str = "LAB_KUBERNETES_RELEASE";

/// The release, such as `v1.37.2+k3s1`.
pub fn name() -> &'static str {
    static NAME: OnceLock<String> = OnceLock::new();
    NAME.get_or_init(|| {
        appended(Path::new("/proc/self/exe"))
            .unwrap_or_default()
            .unwrap_or_else(built)
    })
}

/// Its minor version, such as `v1.37`.
pub fn minor() -> &'static str {
    let name = name();
    name.match_indices('.')
        .nth(1)
        .map_or(name, |(end, _)| &name[..end])
}

/// Whether a kubelet of this release ends on control groups of v1, unless it is told that they are
/// meant: from 1.35 on.
pub fn refuses_cgroup_v1() -> bool {
    minor()
        .strip_prefix("v1.")
        .and_then(|minor| minor.parse::<u32>().ok())
        .is_none_or(|minor| minor >= 35)
}

/// Returns the flag that sets the version which a prebuilt Kubernetes component reports. The build
/// from source reads [`VARIABLE`] instead.
pub fn version_flag() -> Option<String> {
    prebuilt_version().map(|_| format!("--version={}", name()))
}

/// Returns the version of the host's Kubernetes if `recipes/kubernetes-prebuilt.sh` provided it.
fn prebuilt_version() -> Option<String> {
    let file = Path::new(crate::process::KUBERNETES).join("prebuilt-version");
    Some(std::fs::read_to_string(file).ok()?.trim().to_owned())
}

/// Returns the default release.
fn built() -> String {
    let prebuilt = prebuilt_version();
    let version = prebuilt.as_deref().or_else(|| {
        MODULE
            .lines()
            .find_map(|line| line.trim().strip_prefix("k8s.io/kubernetes "))
    });
    format!("{}+k3s1", version.unwrap_or("v0.0.0"))
}

/// The release that stands at the end of a program.
fn appended(program: &Path) -> std::io::Result<Option<String>> {
    let mut file = File::open(program)?;
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(64)))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end)?;
    let end = String::from_utf8_lossy(&end);
    Ok(end
        .rsplit_once(MARK)
        .map(|(_, release)| release.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_that_of_the_go_module() {
        let release = built();
        assert!(
            release.starts_with("v1.") && release.ends_with("+k3s1"),
            "{release}"
        );
        assert_ne!(release, "v0.0.0+k3s1");
    }

    #[test]
    fn a_line_at_the_end_makes_it_another_release() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            file.path(),
            [
                b"\x7fELF".repeat(50),
                b"\nlab-k3s-release=v1.21.0+k3s1\n".to_vec(),
            ]
            .concat(),
        )
        .unwrap();
        assert_eq!(
            appended(file.path()).unwrap().as_deref(),
            Some("v1.21.0+k3s1")
        );
        std::fs::write(file.path(), b"\x7fELF").unwrap();
        assert_eq!(appended(file.path()).unwrap(), None);
    }
}
