//! Describes the boot configuration of a host. Changes nothing.

use std::collections::BTreeSet;

use system::{Machine, Result};

use crate::loader::{DefaultEntry, Loader, Menu};
use crate::record::Record;

/// The ability of a host to boot a kernel on trial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// The boot loader, or `None` if no supported boot loader has started the host.
    pub loader: Option<Loader>,
    obstacle: Option<String>,
    untested: Option<&'static str>,
}

impl Setup {
    /// Returns the reason why a new kernel gets no trial boot, or `None` if the host has a fallback.
    /// `allow_untested` also accepts a setup that no VM test covers.
    pub fn no_fallback(&self, allow_untested: bool) -> Option<String> {
        if self.obstacle.is_some() || allow_untested {
            return self.obstacle.clone();
        }
        self.untested.map(|setup| {
            format!("trial boots are not tested with {setup}, and require `trialBoot: always`")
        })
    }
}

/// Determines whether a one-time boot is safe on the host.
///
/// # Errors
/// Fails if the boot configuration cannot be read.
pub async fn inspect(machine: &Machine) -> Result<Setup> {
    let Some(menu) = read_menu(machine, Record::load(machine)?.as_ref())? else {
        return Ok(Setup {
            loader: None,
            obstacle: Some("the host was not started by GRUB or systemd-boot".into()),
            untested: None,
        });
    };

    let obstacle = if menu.default == DefaultEntry::Unknown {
        Some("cannot determine the default entry from grub.cfg".into())
    } else if let Err(missing) = menu.entry(&machine.kernel_release()) {
        Some(missing.to_string())
    } else if menu.default == DefaultEntry::Other {
        Some("the default boot entry does not name a kernel release".into())
    } else if let Some(kernel) = menu.pinned() {
        Some(format!("the boot configuration pins kernel {kernel}"))
    } else {
        menu.obstacle(machine).await?
    };
    Ok(Setup {
        loader: Some(menu.loader()),
        obstacle,
        untested: menu.untested(machine)?,
    })
}

/// The releases of the kernels that have a special role on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kernels {
    /// The kernel that smartup keeps as the default.
    pub confirmed: Option<String>,
    /// The kernels that get no trial boot, and that `confirmed` keeps from booting.
    pub withheld: BTreeSet<String>,
    /// The kernel that the administrator has made the default instead of a newer kernel.
    pub pinned: Option<String>,
}

/// Returns the kernels that have a special role on the host.
///
/// # Errors
/// Fails if the boot configuration cannot be read.
pub fn kernels(machine: &Machine) -> Result<Kernels> {
    let record = Record::load(machine)?
        .map(|record| record.current(machine))
        .transpose()?;
    let menu = read_menu(machine, record.as_ref())?;

    Ok(Kernels {
        pinned: menu.as_ref().and_then(Menu::pinned).map(str::to_owned),
        confirmed: record.as_ref().map(|record| record.confirmed.clone()),
        withheld: record.map_or_default(|record| record.withheld),
    })
}

/// Returns the releases of the confirmed and the pinned kernel, which must stay installed.
///
/// # Errors
/// Fails if the boot configuration cannot be read.
pub fn kept_kernels(machine: &Machine) -> Result<Vec<String>> {
    let kernels = kernels(machine)?;
    Ok(kernels
        .confirmed
        .into_iter()
        .chain(kernels.pinned)
        .collect())
}

/// Returns the release that the host's own boot configuration starts, if that is known.
///
/// # Errors
/// Fails if the boot configuration cannot be read.
pub fn default_kernel(machine: &Machine) -> Result<Option<String>> {
    let menu = read_menu(machine, Record::load(machine)?.as_ref())?;
    Ok(menu.and_then(|menu| menu.default.kernel().map(str::to_owned)))
}

pub(crate) fn read_menu(machine: &Machine, record: Option<&Record>) -> Result<Option<Menu>> {
    Menu::read(machine, record.map(|record| &record.own_default))
}
