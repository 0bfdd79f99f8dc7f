//! Queries systemd with `systemctl`, which converts a path to a unit name, and works without D-Bus.

use std::collections::BTreeSet;
use std::time::Duration;

use system::{Context as _, Error, Machine, Result};

pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The targets that every boot of a node starts.
const BOOT_TARGETS: [&str; 4] = [
    "local-fs.target",
    "sysinit.target",
    "multi-user.target",
    DEFAULT_TARGET,
];
/// The alias of the target that the boot starts, for example of `graphical.target`.
const DEFAULT_TARGET: &str = "default.target";
/// The properties of a unit that list the units that start it (org.freedesktop.systemd1(5)).
/// `systemctl` omits a property that an older systemd does not know.
const STARTED_BY: &str = "WantedBy,RequiredBy,BoundBy,UpheldBy,TriggeredBy";

/// Returns true if a target of the boot starts `unit`, directly or through other units.
pub(super) async fn is_started_by_boot(machine: &Machine, unit: &str) -> Result<bool> {
    let default_target = show(machine, "Id", &[DEFAULT_TARGET]).await?;
    let mut seen = BTreeSet::new();
    let mut units = vec![unit.to_owned()];
    while !units.is_empty() {
        let names: Vec<&str> = units.iter().map(String::as_str).collect();
        units = related_units(machine, STARTED_BY, &names).await?;

        if units
            .iter()
            .any(|unit| *unit == default_target || BOOT_TARGETS.contains(&unit.as_str()))
        {
            return Ok(true);
        }
        units.retain(|unit| seen.insert(unit.clone()));
    }
    Ok(false)
}

/// Returns the units in the comma-separated dependency `properties` of the `units`.
pub async fn related_units(
    machine: &Machine,
    properties: &str,
    units: &[&str],
) -> Result<Vec<String>> {
    let listed = show(machine, properties, units).await?;
    // systemctl quotes a name that contains an escape.
    shlex::split(&listed)
        .ok_or_else(|| Error::failed(format!("cannot parse the list of units {listed:?}")))
}

/// Returns the time of the monotonic clock, in microseconds, at which a unit became active. Returns 0
/// if the unit has not been active in this boot.
pub(super) async fn active_since(machine: &Machine, unit: &str) -> Result<u64> {
    show(machine, "ActiveEnterTimestampMonotonic", &[unit])
        .await?
        .parse::<u64>()
        .context(format!("cannot read the start time of {unit}"))
}

/// Returns the values of the comma-separated `properties`. A path in `units` names a mount unit.
pub(super) async fn show(machine: &Machine, properties: &str, units: &[&str]) -> Result<String> {
    let mut args = vec!["show", "--value", "--property", properties, "--"];
    args.extend_from_slice(units);

    let output = machine.run("systemctl", &args, QUERY_TIMEOUT).await?;
    if !output.success() {
        return Err(Error::failed(format!(
            "cannot query systemd for {}: {}",
            units.join(", "),
            output.last_lines(1)
        )));
    }
    Ok(output.stdout.trim().to_owned())
}
