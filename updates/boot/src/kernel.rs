//! Compares kernel releases, as printed by `uname -r`.

use uapi_version::strverscmp;

/// Returns the letters that distinguish kernels such as `amd64` and `cloud-amd64`. Debian's release
/// markers `+deb13` and `+bpo` are part of the version.
pub fn flavor(release: &str) -> String {
    release
        .split(|c: char| !c.is_ascii_alphabetic())
        .filter(|word| !matches!(*word, "deb" | "bpo"))
        .collect()
}

/// Returns true if `release` is a later version of the flavor of `other`.
pub fn supersedes(release: &str, other: &str) -> bool {
    flavor(release) == flavor(other) && strverscmp(release, other).is_gt()
}

/// Returns the release in the path of an image, such as `/boot/vmlinuz-6.1.0-9-amd64`.
pub(crate) fn image_release(path: &str) -> Option<&str> {
    let (kind, release) = path.rsplit('/').next()?.split_once('-')?;
    matches!(kind, "vmlinuz" | "vmlinux" | "Image").then_some(release)
}
