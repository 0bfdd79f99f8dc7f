//! The fuzzing entry point for the parsers of the boot checks.

use super::{crypttab, device, dkms, fstab};

/// Parses `text` as fstab(5), and as the output of `cryptsetup luksDump` and `dkms status`.
pub fn read_output(text: &str) {
    for row in device::rows(text) {
        fstab::FstabEntry::parse(&row).and_then(|entry| entry.required_device());
    }
    crypttab::unlocks_unattended(text);
    let _ = dkms::installed_modules(text, "6.1.0-9");
}
