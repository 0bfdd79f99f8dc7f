//! The suspension and the bans that commands store in the annotations of the `UpdateManager`.
//!
//! The spec belongs to the tool or person that installed it. Helm, Argo CD and Flux revert a change of
//! their fields, or fail with a conflict, but keep the annotations that they do not set.

use std::collections::BTreeMap;

use derive_more::Display;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use crate::UpdateItem;
use crate::api::UpdateManagerSpec;
use crate::maintenance_window::suspension::{label_end, label_value};
use crate::names::{BANS_ANNOTATION, SUSPEND_ANNOTATION};

/// A suspension of the cluster, displayed as the value of [`SUSPEND_ANNOTATION`]. The variants are
/// ordered from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum Suspension {
    #[display("{}", label_value(*_0))]
    Until(Timestamp),
    #[display("true")]
    Indefinite,
    /// The emergency stop.
    #[display("abort")]
    Abort,
}

/// The content of [`SUSPEND_ANNOTATION`] and [`BANS_ANNOTATION`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restrictions {
    pub suspension: Option<Suspension>,
    /// The banned packages and live patches, including invalid entries.
    pub bans: Vec<String>,
}

impl Restrictions {
    /// Reads the annotations of an `UpdateManager`.
    pub fn of(annotations: &BTreeMap<String, String>) -> Self {
        let suspension = annotations
            .get(SUSPEND_ANNOTATION)
            .map(|value| match label_end(value) {
                Some(end) => Suspension::Until(end),
                None if *value == Suspension::Abort.to_string() => Suspension::Abort,
                None => Suspension::Indefinite,
            });
        let bans = annotations.get(BANS_ANNOTATION).map_or("", String::as_str);

        Self {
            suspension,
            bans: bans.split_whitespace().map(str::to_owned).collect(),
        }
    }

    /// Reads the annotations from the JSON of an `UpdateManager`.
    pub fn of_manager(manager: &Value) -> Self {
        Self::of(&config::json::read_or_default(
            &manager["metadata"]["annotations"],
        ))
    }

    /// Returns the annotations. A null value stands for an absent annotation.
    pub(crate) fn annotations(&self) -> [(&'static str, Value); 2] {
        let suspension = self.suspension.as_ref().map(Suspension::to_string);
        let bans = (!self.bans.is_empty()).then(|| self.bans.join(" "));
        [
            (SUSPEND_ANNOTATION, json!(suspension)),
            (BANS_ANNOTATION, json!(bans)),
        ]
    }

    /// Adds the suspension and the valid bans to `spec`, which then has the settings in force.
    ///
    /// # Errors
    /// Returns a message if a ban is invalid. No update may start in that case.
    pub fn add_to(&self, spec: &mut UpdateManagerSpec) -> Result<(), String> {
        match self.suspension {
            None => {}
            Some(Suspension::Until(end)) => {
                spec.suspension.until = spec.suspension.until.take().max(Some(Time(end)));
            }
            Some(Suspension::Indefinite) => spec.suspend = true,
            Some(Suspension::Abort) => (spec.suspend, spec.suspension.abort) = (true, true),
        }

        let mut result = Ok(());
        for ban in &self.bans {
            match ban.parse() {
                Ok(UpdateItem::Package(name)) if !spec.banned_packages.contains(&name) => {
                    spec.banned_packages.push(name);
                }
                Ok(UpdateItem::Patch(name)) if !spec.banned_patches.contains(&name) => {
                    spec.banned_patches.push(name);
                }
                Ok(_) => {}
                Err(error) => result = Err(format!("annotation {BANS_ANNOTATION}: {error}")),
            }
        }
        result
    }
}
