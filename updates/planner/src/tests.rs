//! Tests of the planner's decisions. integration/simulation runs the planner together with the
//! controller and the update agents.

mod cases;
mod groups;
mod growth;
mod large_cluster;

use updates_api::PackageId;
use updates_api::api::DrainMode;

use crate::PlanAction;

fn describe_action(action: &PlanAction) -> String {
    match action {
        PlanAction::Start { slot, transaction } if transaction.describe_operation().is_some() => {
            format!(
                "starts in {slot}: {}",
                transaction.describe_operation().unwrap()
            )
        }
        PlanAction::Start { slot, transaction } => {
            let items: Vec<_> = transaction
                .packages
                .iter()
                .map(ToString::to_string)
                .chain(transaction.patches.iter().map(ToString::to_string))
                .collect();
            format!("starts in {slot}: {items:?}")
        }
        PlanAction::SetTransaction(t) => format!(
            "goes to {} {:?}",
            match t.step.drain_mode() {
                Some(mode @ (DrainMode::Isolation | DrainMode::Rollback)) =>
                    format!("Draining({mode})"),
                _ => t.describe_state().to_owned(),
            },
            t.failure.as_ref().map(|f| &f.reason)
        ),
        PlanAction::Finish { retry, .. } => {
            format!("ends {:?}", retry.as_ref().map(|r| &r.failure.reason))
        }
        PlanAction::SetDownload(Some(request)) => {
            let packages: Vec<_> = request.packages.iter().map(PackageId::name).collect();
            format!("downloads {}", packages.join(" "))
        }
        PlanAction::SetDownload(None) => "withdraws its download".into(),
        PlanAction::FailDownload { failure, retry } => {
            let delay = retry.not_before.0.duration_since(failure.at.0);
            format!("backs off for {delay:#} after {}", failure.reason)
        }
        other => format!("{other:?}"),
    }
}
