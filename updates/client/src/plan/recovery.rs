//! Predicts whether each node can recover from its planned updates.

use std::collections::{BTreeMap, BTreeSet};

use config::shorten_names;
use serde::Serialize;
use updates_api::PackageId;
use updates_api::api::{NodeUpdateStatus, RollbackForecast, Rollbacks};
use updates_planner::simulation::{PlannedUpdate, SimulatedNode};

/// The ways in which a node can undo its planned updates.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeRecovery {
    node: String,
    /// `None` if no package is planned.
    #[serde(skip_serializing_if = "Option::is_none")]
    package_rollback: Option<Recovery>,
    kernel_fallback: Recovery,
    /// The planned boot loaders that no rollback restores after a boot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    boot_loaders: Vec<String>,
}

/// Whether a change can be undone. Each text is a reason.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase", tag = "status", content = "reason")]
enum Recovery {
    Automatic,
    /// The text names the packages that are installed last, in a separate update.
    Partial(String),
    Manual(String),
    Unavailable(String),
    Unknown,
}

impl Recovery {
    fn of_packages(
        planned: &BTreeSet<&str>,
        forecast: Option<&RollbackForecast>,
        policy: Rollbacks,
    ) -> Self {
        let Some(forecast) = forecast else {
            return Self::Unknown;
        };
        let planned_among = |names: &[String]| {
            let names: Vec<_> = names
                .iter()
                .map(String::as_str)
                .filter(|name| planned.contains(name))
                .collect();
            (!names.is_empty()).then(|| shorten_names(&names))
        };

        let missing = planned_among(&forecast.missing)
            .map(|names| format!("{names} (no cache or repository has the installed version)"));
        let manual =
            planned_among(&forecast.manual).map(|names| format!("{names} (may migrate data)"));
        let kernels = planned_among(&forecast.kernels)
            .map(|names| format!("{names} (smartup cannot control the boot loader)"));
        let unprepared: Vec<_> = forecast.unprepared.iter().map(|p| p.name.clone()).collect();
        let unprepared = planned_among(&unprepared)
            .map(|names| format!("{names} (the preparation of the rollback has failed)"));
        let exceptions: Vec<_> = [missing, unprepared, manual, kernels]
            .into_iter()
            .flatten()
            .collect();

        if let Some(reason) = &forecast.unsupported {
            Self::Unavailable(reason.clone())
        } else if !exceptions.is_empty() {
            Self::Partial(exceptions.join(" and "))
        } else if policy == Rollbacks::Manual {
            Self::Manual("spec.host.rollback is manual".into())
        } else {
            Self::Automatic
        }
    }

    fn of_kernel(status: &NodeUpdateStatus) -> Self {
        match &status.boot {
            Some(boot) => boot
                .no_fallback
                .clone()
                .map_or(Self::Automatic, Self::Unavailable),
            None => Self::Unknown,
        }
    }

    fn describe(&self, subject: &str) -> String {
        match self {
            Self::Automatic => format!("automatic {subject}"),
            Self::Partial(packages) => {
                format!(
                    "no automatic {subject} for {packages}, which a separate update installs last"
                )
            }
            Self::Manual(reason) => format!("only manual {subject}: {reason}"),
            Self::Unavailable(reason) => format!("no {subject}: {reason}"),
            Self::Unknown => format!("{subject} is unknown until a check for updates succeeds"),
        }
    }
}

/// Returns the prediction for each node that has a planned update.
pub(super) fn predict_recovery(
    nodes: &[SimulatedNode],
    updates: &[PlannedUpdate],
    policy: Rollbacks,
) -> Vec<NodeRecovery> {
    let mut planned = BTreeMap::<_, BTreeSet<_>>::new();
    for update in updates {
        let names = update.packages.iter().map(PackageId::name);
        planned.entry(&update.node).or_default().extend(names);
    }

    let predict = |node: &SimulatedNode| {
        let packages = planned.get(&node.name)?;
        let status = node.update.as_ref()?.status.as_ref()?;
        let forecast = status.rollback_forecast.as_ref();
        let mut boot_loaders = forecast.map_or_default(|forecast| forecast.boot_loaders.clone());
        boot_loaders.retain(|name| packages.contains(name.as_str()));

        Some(NodeRecovery {
            node: node.name.clone(),
            package_rollback: (!packages.is_empty())
                .then(|| Recovery::of_packages(packages, forecast, policy)),
            kernel_fallback: Recovery::of_kernel(status),
            boot_loaders,
        })
    };
    nodes.iter().filter_map(predict).collect()
}

/// Returns one line for each node with a planned package that no rollback would restore. `is_one_update` is
/// true if such a package gets no separate update.
pub(super) fn describe_gaps(nodes: &[NodeRecovery], is_one_update: bool) -> Vec<String> {
    let describe = |node: &NodeRecovery| {
        let recovery = node.package_rollback.as_ref()?;
        let text = match recovery {
            Recovery::Partial(packages) if is_one_update => {
                format!("no automatic package rollback for {packages}")
            }
            _ => recovery.describe("package rollback"),
        };
        matches!(recovery, Recovery::Partial(_) | Recovery::Unavailable(_))
            .then(|| format!("{}: {text}", node.node))
    };
    nodes.iter().filter_map(describe).collect()
}

/// Formats the section of the plan, with one line for all nodes that share a prediction.
pub(super) fn format_recovery(nodes: &[NodeRecovery]) -> Option<String> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        let loaders: Vec<_> = node.boot_loaders.iter().map(String::as_str).collect();
        let secure_boot = (!loaders.is_empty()).then(|| {
            let names = shorten_names(&loaders);
            format!("no package rollback for {names} after a boot, because of Secure Boot")
        });

        for text in node
            .package_rollback
            .iter()
            .map(|r| r.describe("package rollback"))
            .chain([node.kernel_fallback.describe("kernel fallback")])
            .chain(secure_boot)
        {
            groups.entry(text).or_default().push(&node.node);
        }
    }

    let lines: Vec<_> = groups
        .iter()
        .map(|(text, nodes)| format!("  {}: {text}", shorten_names(nodes)))
        .collect();
    (!lines.is_empty()).then(|| format!("\nRecovery from a bad update:\n{}", lines.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_planned_packages_limit_the_rollback() {
        let forecast = RollbackForecast {
            missing: vec!["curl".into()],
            manual: vec!["mariadb-server".into()],
            ..RollbackForecast::default()
        };
        let nodes = [
            ("h1", "bash", Some(&forecast), Rollbacks::Automatic),
            ("h2", "curl", Some(&forecast), Rollbacks::Manual),
            (
                "h3",
                "mariadb-server",
                Some(&forecast),
                Rollbacks::Automatic,
            ),
            ("h4", "bash", Some(&forecast), Rollbacks::Manual),
            ("h5", "bash", None, Rollbacks::Automatic),
        ]
        .map(|(node, package, forecast, policy)| NodeRecovery {
            node: node.into(),
            package_rollback: Some(Recovery::of_packages(&[package].into(), forecast, policy)),
            kernel_fallback: Recovery::Unavailable("/boot is on LVM".into()),
            boot_loaders: Vec::from_iter((node == "h5").then(|| "shim-signed".into())),
        });

        insta::assert_snapshot!(format_recovery(&nodes).unwrap().trim(), @"
        Recovery from a bad update:
          h1: automatic package rollback
          h2: no automatic package rollback for curl (no cache or repository has the installed version), which a separate update installs last
          h3: no automatic package rollback for mariadb-server (may migrate data), which a separate update installs last
          h1, h2, h3, h4, h5: no kernel fallback: /boot is on LVM
          h5: no package rollback for shim-signed after a boot, because of Secure Boot
          h4: only manual package rollback: spec.host.rollback is manual
          h5: package rollback is unknown until a check for updates succeeds
        ");
    }

    #[test]
    fn a_failed_preparation_is_a_gap() {
        let unprepared = serde_json::json!([{ "name": "curl", "since": "2026-11-21T01:00:00Z" }]);
        let forecast = RollbackForecast {
            unprepared: serde_json::from_value(unprepared).unwrap(),
            ..RollbackForecast::default()
        };
        let nodes = [("h1", "bash"), ("h2", "curl")].map(|(node, package)| NodeRecovery {
            node: node.into(),
            package_rollback: Some(Recovery::of_packages(
                &[package].into(),
                Some(&forecast),
                Rollbacks::Automatic,
            )),
            kernel_fallback: Recovery::Automatic,
            boot_loaders: Vec::new(),
        });

        insta::assert_snapshot!(describe_gaps(&nodes, false).join("\n"), @"h2: no automatic package rollback for curl (the preparation of the rollback has failed), which a separate update installs last");
    }

    #[test]
    fn names_a_kernel_without_a_rollback() {
        let forecast = RollbackForecast {
            kernels: vec!["kernel-core".into()],
            ..RollbackForecast::default()
        };

        assert_eq!(
            Recovery::of_packages(
                &["kernel-core"].into(),
                Some(&forecast),
                Rollbacks::Automatic
            ),
            Recovery::Partial("kernel-core (smartup cannot control the boot loader)".into())
        );
    }
}
