//! The check `notifications`: a cluster with smartup's operator has a notification target.

use kube::Client;
use system::Result;
use updates_installer::life_cycle::InstalledOperator;
use updates_installer::life_cycle::notify_secret::{NO_TARGET, has_url, no_target_hint};

use super::finding::DoctorFinding;

const CHECK: &str = "notifications";

/// Warns if the operator is installed, but has no URL for notifications.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request.
pub(super) async fn check_target(
    client: &Client,
    is_other_distribution: bool,
) -> Result<DoctorFinding> {
    let failure =
        |e: kube::Error| kubernetes::api_failure("cannot read the notification target", &e);

    let operator = InstalledOperator::read(client).await.map_err(failure)?;

    Ok(if operator.build.is_none() {
        DoctorFinding::ok(CHECK, "smartup's operator is not installed")
    } else if has_url(client).await.map_err(failure)? {
        DoctorFinding::ok(CHECK, "a notification target is set")
    } else {
        DoctorFinding::warn(CHECK, NO_TARGET, no_target_hint(is_other_distribution))
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::super::finding::DoctorVerdict;
    use super::*;

    const AGENTS: &str =
        "/apis/apps/v1/namespaces/vz-maintenance-operator/daemonsets/smartup-agent";
    const SECRET: &str = "/api/v1/namespaces/vz-maintenance-operator/secrets/smartup-notify";

    #[tokio::test]
    async fn warns_only_about_an_operator_without_a_target() {
        let api = FakeApi::default();
        let client = api.client();
        assert_eq!(
            check_target(&client, false).await.unwrap().verdict,
            DoctorVerdict::Ok
        );

        let labels = json!({ "app.kubernetes.io/version": "0.1.0" });
        api.put(AGENTS, json!({ "metadata": { "labels": labels } }));
        assert_eq!(
            check_target(&client, false).await.unwrap().verdict,
            DoctorVerdict::Warn
        );

        api.put(SECRET, json!({ "data": { "url": "aHR0cDovL2E=" } }));
        assert_eq!(
            check_target(&client, false).await.unwrap().verdict,
            DoctorVerdict::Ok
        );

        api.fail("GET", SECRET, 403);
        assert!(check_target(&client, false).await.is_err());
    }
}
