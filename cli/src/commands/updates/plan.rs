//! `smartup updates plan` and `approve`: show and approve the planned updates.

use clap::Args;
use jiff::Zoned;
use kubernetes::route::REQUEST_TIMEOUT;
use system::{ErrorReason, Result};
use updates_client::plan::{approve_plan, compute_plan, format_plan};
use updates_client::readiness::{check_readiness, format_readiness};

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct PlanUpdatesCommand {
    #[command(flatten)]
    format: output::FormatArgs,
}

#[derive(Debug, Args)]
pub struct ApproveCommand {
    /// ID of the plan, as printed by `smartup updates plan`
    plan: String,
}

impl PlanUpdatesCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let plan = match target.open_objects(REQUEST_TIMEOUT).await {
            Ok(objects) => compute_plan(&objects).await,
            Err(e) => Err(e),
        };

        match plan {
            Ok(plan) => output::print_data(&plan, self.format.output, |plan| {
                format_plan(plan, &Zoned::now())
            }),
            Err(e) if e.is(ErrorReason::UpdatesNotEnabled) => {
                let client = target.open_client(REQUEST_TIMEOUT).await?;
                let readiness = check_readiness(&client).await?;
                output::print_data(&readiness, self.format.output, format_readiness)
            }
            Err(e) => Err(e),
        }
    }
}

impl ApproveCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        approve_plan(&objects, &self.plan, output::print_progress).await
    }
}
