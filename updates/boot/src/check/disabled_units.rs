//! Finds the units that the next boot would not start.

use std::path::Path;

use system::{Machine, Result, UnitFileState};

use super::BootProblem;
use super::systemctl::{is_started_by_boot, show};

/// The directory in which `systemctl enable --runtime` enables a service until the next boot.
const VOLATILE_WANTS: &str = "/run/systemd/system/multi-user.target.wants";

/// Returns a finding for each of the `units` that is masked, or that neither the boot nor another
/// unit of the boot starts.
pub async fn disabled_units(machine: &Machine, units: &[&str]) -> Result<Vec<BootProblem>> {
    let mut findings = Vec::new();
    for &unit in units {
        if is_enabled(machine, unit).await {
            continue;
        }

        let enable = format!("systemctl enable {unit}");
        let is_volatile = machine.fs.exists(Path::new(VOLATILE_WANTS).join(unit))?;
        let (state, remedy) = match show(machine, "UnitFileState", &[unit]).await?.as_str() {
            "masked" => (
                "is masked",
                format!("run `systemctl unmask {unit} && {enable}`"),
            ),
            "" | "transient" => (
                "has no unit file",
                format!("install the unit file, and run `{enable}`"),
            ),
            _ if !is_volatile && is_started_by_boot(machine, unit).await? => continue,
            _ => ("is not enabled", format!("run `{enable}`")),
        };
        findings.push(BootProblem {
            problem: format!("{unit} {state}, so the next boot would not start Kubernetes"),
            remedy,
        });
    }
    Ok(findings)
}

/// Returns true if D-Bus confirms that the unit is enabled, which saves the commands.
async fn is_enabled(machine: &Machine, unit: &str) -> bool {
    let state = match machine.systemd.unit_file_state(unit).await {
        Ok(state) => Ok(state),
        // An update may have restarted D-Bus.
        Err(_) => machine.systemd.reconnected().unit_file_state(unit).await,
    };
    matches!(state, Ok(UnitFileState::Enabled))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::check::test_tools::{Property, Tools};

    const UNIT: &str = "kubelet.service";
    const DISABLED: Property = (UNIT, "UnitFileState", "disabled");
    const WANTED: Property = (UNIT, "WantedBy", "multi-user.target");

    /// Returns the findings as text, on a host without D-Bus.
    async fn check(properties: &[Property], is_volatile: bool) -> Result<String> {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::at(root.path()).with_commands(Arc::new(Tools(properties.to_vec())));
        if is_volatile {
            machine.fs.create_dir_all(VOLATILE_WANTS).unwrap();
            let link = Path::new(VOLATILE_WANTS).join(UNIT);
            machine.fs.write(link, "").unwrap();
        }

        let findings = disabled_units(&machine, &[UNIT]).await?;
        let texts: Vec<_> = (findings.iter())
            .map(|found| format!("{}: {}", found.problem, found.remedy))
            .collect();
        Ok(texts.join("; "))
    }

    #[tokio::test]
    async fn a_unit_passes_if_the_boot_starts_it_in_any_way() {
        let required = (UNIT, "RequiredBy", "node.service");
        let node = ("node.service", "WantedBy", "multi-user.target");
        let socket = ("kubelet.socket", "WantedBy", "sockets.target");
        let sockets = ("sockets.target", "WantedBy", "sysinit.target");

        for (properties, passes) in [
            (vec![(UNIT, "UnitFileState", "enabled"), WANTED], true),
            (vec![DISABLED, required, node], true),
            (
                vec![DISABLED, (UNIT, "UpheldBy", "multi-user.target")],
                true,
            ),
            (
                vec![
                    DISABLED,
                    (UNIT, "TriggeredBy", "kubelet.socket"),
                    socket,
                    sockets,
                ],
                true,
            ),
            (vec![DISABLED, required], false),
            (vec![(UNIT, "UnitFileState", "static")], false),
            (vec![(UNIT, "UnitFileState", "transient"), WANTED], false),
            (vec![WANTED], false),
        ] {
            let found = check(&properties, false).await.unwrap();
            assert_eq!(found.is_empty(), passes, "{properties:?}: {found}");
        }
    }

    #[tokio::test]
    async fn a_finding_names_the_cause_and_the_command() {
        let disabled = "kubelet.service is not enabled, so the next boot would not start \
                        Kubernetes: run `systemctl enable kubelet.service`";
        assert_eq!(check(&[DISABLED], false).await.unwrap(), disabled);

        let until_boot = [(UNIT, "UnitFileState", "enabled-runtime"), WANTED];
        assert_eq!(check(&until_boot, true).await.unwrap(), disabled);

        let masked = [(UNIT, "UnitFileState", "masked"), WANTED];
        assert_eq!(
            check(&masked, false).await.unwrap(),
            "kubelet.service is masked, so the next boot would not start Kubernetes: run \
             `systemctl unmask kubelet.service && systemctl enable kubelet.service`"
        );
    }

    #[tokio::test]
    async fn a_failed_query_is_an_error() {
        check(&[("", "Error", "")], false).await.unwrap_err();
    }
}
