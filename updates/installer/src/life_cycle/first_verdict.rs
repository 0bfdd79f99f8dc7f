//! Waits for the operator's verdict after an installation.

use std::time::Duration;

use jiff::Timestamp;

use kube::{Api, Client};
use system::{Result, Waiter};
use tokio::time::Instant;
use updates_api::api::{Overview, Reason};
use updates_api::names::NAMESPACE;

use super::overview::{current_overview, own_status, read_manager};

/// The maximum wait for the first check for updates on all nodes.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SEE_STATUS: &str = "For the result, run `smartup updates status --watch`.";

#[derive(Debug, PartialEq, Eq)]
enum Reading {
    /// A vendor's operator has no verdict.
    OtherOperator,
    /// The controller has not seen the current settings.
    Outdated,
    /// The verdict is about to change.
    Preliminary(String),
    Settled(String),
}

/// Returns the verdict, or the reason why it is unknown, or `None` for a vendor's operator. Never fails,
/// because the operator is already installed. The caller must not hold the cluster Lease.
pub async fn await_verdict(client: &Client, waiter: &Waiter) -> Option<String> {
    Some(match poll(client, waiter).await {
        Ok(Reading::OtherOperator) => return None,
        Ok(Reading::Settled(verdict)) => verdict,
        Ok(Reading::Preliminary(verdict)) => {
            format!("{verdict}\nThis verdict is preliminary. {SEE_STATUS}")
        }
        Ok(Reading::Outdated) => format!("The patch status is not known yet. {SEE_STATUS}"),
        Err(e) => format!("The patch status is unknown: {}. {SEE_STATUS}", e.chain()),
    })
}

/// Returns the first final reading, or the last reading before the timeout.
async fn poll(client: &Client, waiter: &Waiter) -> Result<Reading> {
    let deadline = waiter.deadline.min(Instant::now() + VERDICT_TIMEOUT);
    waiter.report_waiting("status", "the first check for updates");

    loop {
        let reading = read(client, waiter.now()).await;
        let is_final = matches!(reading, Ok(Reading::OtherOperator | Reading::Settled(_)));
        if is_final || waiter.stop.is_cancelled() || Instant::now() >= deadline {
            return reading;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn read(client: &Client, now: Timestamp) -> Result<Reading> {
    let Some(manager) = read_manager(client).await? else {
        return Ok(Reading::OtherOperator);
    };
    let stored =
        own_status(&manager.data)?.and_then(|s| Some((s.observed_generation, s.overview?)));
    let Some((generation, stored)) = stored else {
        return Ok(Reading::OtherOperator);
    };

    let leases = Api::namespaced(client.clone(), NAMESPACE);
    let overview = current_overview(stored, &leases, now).await?;
    Ok(judge(&overview, generation == manager.metadata.generation))
}

fn judge(overview: &Overview, has_current_spec: bool) -> Reading {
    if !has_current_spec {
        return Reading::Outdated;
    }

    // The installation itself has deferred updates while it held the cluster Lease.
    let is_preliminary = overview.findings.iter().any(|finding| {
        !finding.needs_action
            && matches!(finding.reason, Some(Reason::NotReported | Reason::Deferred))
    });
    if is_preliminary {
        Reading::Preliminary(overview.headline())
    } else {
        Reading::Settled(overview.headline())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn waits_for_the_first_check_and_the_current_settings() {
        for (reason, needs_action, expected) in [
            ("NotReported", false, Reading::Preliminary("v".into())),
            ("Deferred", false, Reading::Preliminary("v".into())),
            ("NotReported", true, Reading::Settled("v\nr".into())),
            ("Banned", false, Reading::Settled("v".into())),
        ] {
            let finding = json!({ "reason": reason, "message": "m", "remedy": "r", "since": "2026-11-21T12:00:00Z", "needsAction": needs_action });
            let overview = json!({ "cluster": "demo", "verdict": "v", "findings": [finding] });
            let overview: Overview = serde_json::from_value(overview).unwrap();

            assert_eq!(judge(&overview, true), expected);
            assert_eq!(judge(&overview, false), Reading::Outdated);
        }
    }
}
