//! `smartup updates check`: has nodes look for updates at once.

use clap::Args;
use engine::{Error, Result};
use jiff::Timestamp;
use serde_json::json;
use updates::names::{CHECK_ANNOTATION, INSTANCE};

use super::client::{ApiReach, QUESTION, apply_patch, missing_manager};

#[derive(Debug, Args)]
pub struct CheckCommand {}

impl CheckCommand {
    pub async fn run(self, reach: &ApiReach) -> Result<()> {
        let objects = reach.open_objects(QUESTION).await?;
        objects.read_manager().await?;
        if objects.node_updates.is_none() {
            return Err(Error::failed(
                "this cluster's operator is not smartup's: it looks for updates when it wants to",
            ));
        }
        // nothing but the annotation is touched, so no version is needed
        let now = Timestamp::now().to_string();
        let patch = json!({ "metadata": { "annotations": { CHECK_ANNOTATION: now } } });
        apply_patch(&objects.managers, INSTANCE, &patch)
            .await?
            .ok_or_else(missing_manager)?;
        anstream::println!(
            "all nodes were asked to look for updates now; smartup updates status --watch shows \
             what they find"
        );
        Ok(())
    }
}
