//! Checks whether the host can return to its previous kernel by itself.

use system::{Machine, Result};
use updates_boot::Kernels;

use super::finding::DoctorFinding;

const CHECK: &str = "boot-fallback";

pub(super) async fn check_boot_fallback(machine: &Machine) -> Result<DoctorFinding> {
    let setup = updates_boot::inspect(machine).await?;
    let Some(loader) = setup.loader else {
        // A container has no kernel of its own, so a warning could never be resolved.
        let message = "no fallback kernel: the host was not started by GRUB or systemd-boot";
        return Ok(DoctorFinding::ok(CHECK, message));
    };

    Ok(
        match (updates_boot::kernels(machine)?, setup.no_fallback(false)) {
            (
                Kernels {
                    confirmed: Some(good),
                    withheld,
                    ..
                },
                _,
            ) if !withheld.is_empty() => DoctorFinding::warn(
                CHECK,
                format!(
                    "kernel {good} stays the default, because kernel {} is suspect or banned",
                    Vec::from_iter(withheld).join(", ")
                ),
                "wait for a later kernel, or allow another trial boot with `smartup updates unban VERSION`",
            ),
            (_, Some(reason)) => DoctorFinding::warn(
                CHECK,
                format!("no fallback kernel: {reason}"),
                "make sure that you can reach the console of the host during a kernel update",
            ),
            (
                Kernels {
                    confirmed: Some(good),
                    ..
                },
                None,
            ) => DoctorFinding::ok(
                CHECK,
                format!(
                    "kernel {good} stays the default until a new kernel has passed its trial boot"
                ),
            ),
            (_, None) => {
                DoctorFinding::ok(CHECK, format!("{loader} can boot a new kernel on trial"))
            }
        },
    )
}
