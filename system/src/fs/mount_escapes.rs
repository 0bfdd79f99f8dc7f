//! The escapes in the tables of mounts.

/// Decodes a field of `/etc/fstab` or `/proc/self/mountinfo`. Both files encode a space, a tab, a
/// newline and a backslash as an octal escape (getmntent(3)). Other text stays unchanged.
pub fn unescape_mount_field(field: &str) -> String {
    // The backslash comes last, so that a decoded backslash does not start another escape.
    field
        .replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
}
