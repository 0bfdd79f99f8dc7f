//! The release that the stand-in, its nodes and its API report.
//!
//! By default, the release has the version of the host's Kubernetes and the revision `k3s1`. To
//! simulate another release, append a line to a copy of the binary:
//! `cp k3s other; printf '\nlab-k3s-release=v1.37.3+k3s1\n' >> other`. The copy runs the same
//! Kubernetes. The prebuilt Kubernetes accepts only another revision, such as `k3s2`.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::OnceLock;

const MODULE: &str = include_str!("../../kubernetes/go.mod");
const MARKER: &str = "\nlab-k3s-release=";

/// The environment variable that sets the release which the Kubernetes binaries report. The lab's
/// Go wrapper for Kubernetes reads the variable.
pub const VARIABLE: &str = "LAB_KUBERNETES_RELEASE";

/// Returns the k3s release of the running binary, for example `v1.37.2+k3s1`.
pub fn name() -> &'static str {
    static NAME: OnceLock<String> = OnceLock::new();
    NAME.get_or_init(|| {
        appended_release(Path::new("/proc/self/exe"))
            .unwrap_or_default()
            .unwrap_or_else(default_release)
    })
}

/// Returns the minor version of the k3s release, for example `v1.37`.
fn minor() -> &'static str {
    let name = name();
    name.match_indices('.')
        .nth(1)
        .map_or(name, |(end, _)| &name[..end])
}

/// Returns whether the kubelet of this release exits on cgroup v1 by default, which is the case
/// since Kubernetes 1.35.
pub fn refuses_cgroup_v1() -> bool {
    minor()
        .strip_prefix("v1.")
        .and_then(|minor| minor.parse::<u32>().ok())
        .is_none_or(|minor| minor >= 35)
}

/// Returns the `--version` flag that sets the version which a prebuilt Kubernetes component
/// reports. Returns `None` for the build from source, which reads [`VARIABLE`] instead.
pub fn version_flag() -> Option<String> {
    prebuilt_version().map(|_| format!("--version={}", name()))
}

/// Returns the version of the host's Kubernetes if `recipes/kubernetes-prebuilt.sh` provided it.
fn prebuilt_version() -> Option<String> {
    let file = Path::new(crate::layout::KUBERNETES).join("prebuilt-version");
    Some(std::fs::read_to_string(file).ok()?.trim().to_owned())
}

/// Returns the k3s release that the stand-in reports by default: the version of the host's
/// Kubernetes with the suffix `+k3s1`.
fn default_release() -> String {
    let prebuilt = prebuilt_version();
    let version = prebuilt.as_deref().or_else(|| {
        MODULE
            .lines()
            .find_map(|line| line.trim().strip_prefix("k8s.io/kubernetes "))
    });
    format!("{}+k3s1", version.unwrap_or("v0.0.0"))
}

/// Returns the release from the marker line at the end of `binary`, or `None` if there is no
/// marker.
fn appended_release(binary: &Path) -> std::io::Result<Option<String>> {
    let mut file = File::open(binary)?;
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(64)))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end)?;
    let end = String::from_utf8_lossy(&end);
    Ok(end
        .rsplit_once(MARKER)
        .map(|(_, release)| release.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_release_comes_from_the_go_module() {
        let release = default_release();
        assert!(
            release.starts_with("v1.") && release.ends_with("+k3s1"),
            "{release}"
        );
        assert_ne!(release, "v0.0.0+k3s1");
    }

    #[test]
    fn an_appended_marker_overrides_the_release() {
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
            appended_release(file.path()).unwrap().as_deref(),
            Some("v1.21.0+k3s1")
        );
        std::fs::write(file.path(), b"\x7fELF").unwrap();
        assert_eq!(appended_release(file.path()).unwrap(), None);
    }
}
