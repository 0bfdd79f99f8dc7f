//! Delivers notifications in the background, and tracks whether the webhook works.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;
use updates_api::api::{NOTIFICATIONS_DELIVERED, NotificationTest};

use super::super::observed::ManagerView;
use super::events::UpdateEvent;
use super::notify::{NotifiedUpdate, Webhook, WebhookSender};

/// The time for which the controller waits for pending notifications during shutdown. The kubelet
/// allows 10 s for the entire shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// The minimum interval between checks of the Secret that contains the webhook URL.
const URL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const INVALID_WEBHOOK: &str = "InvalidWebhook";
const DELIVERY_FAILED: &str = "DeliveryFailed";

/// The state of the webhook, for the status of the `UpdateManager`.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct WebhookStatus {
    url_error: Option<String>,
    /// The error of the last delivery. Only a successful delivery clears the error.
    delivery_error: Option<String>,
    pub(in super::super) test: Option<NotificationTest>,
}

impl WebhookStatus {
    /// Restores the state that the previous leader has stored.
    fn stored(manager: &ManagerView) -> Self {
        let error = |reason: &str| {
            let is_match =
                |c: &&Condition| c.type_ == NOTIFICATIONS_DELIVERED && c.reason == reason;
            Some(
                manager
                    .status
                    .conditions
                    .iter()
                    .find(is_match)?
                    .message
                    .clone(),
            )
        };
        Self {
            url_error: error(INVALID_WEBHOOK),
            delivery_error: error(DELIVERY_FAILED),
            test: manager.status.notification_test.clone(),
        }
    }

    /// Returns the reason and the message of the condition if notifications do not arrive.
    pub(in super::super) fn failure(&self) -> Option<(&'static str, String)> {
        let invalid = self.url_error.clone().map(|error| (INVALID_WEBHOOK, error));
        invalid.or_else(|| Some((DELIVERY_FAILED, self.delivery_error.clone()?)))
    }
}

enum Task {
    CheckUrl,
    Deliver,
    /// Contains the value of the annotation that requested the test.
    Test(String),
}

/// The sender of the leader's notifications.
pub(in super::super) struct Notifier {
    client: Client,
    sender: Arc<dyn WebhookSender>,
    /// `None` if notifications are disabled.
    webhook: Option<Webhook>,
    /// `None` until the `UpdateManager` is known.
    status: Option<WebhookStatus>,
    started_test: Option<String>,
    url_checked_at: Option<Instant>,
    tasks: JoinSet<(Task, Result<(), String>)>,
}

impl Notifier {
    pub(super) fn new(client: Client, sender: Arc<dyn WebhookSender>) -> Self {
        Self {
            client,
            sender,
            webhook: None,
            status: None,
            started_test: None,
            url_checked_at: None,
            tasks: JoinSet::new(),
        }
    }

    pub(super) fn status(&self) -> WebhookStatus {
        self.status.clone().unwrap_or_default()
    }

    /// Adopts the settings, checks the webhook URL if a check is due, and starts a requested test.
    /// An invalid spec keeps the previous webhook, which then reports that patching has stopped.
    pub(in super::super) fn follow(&mut self, manager: &ManagerView) {
        let status = self
            .status
            .get_or_insert_with(|| WebhookStatus::stored(manager));
        if let Ok(spec) = &manager.spec {
            self.webhook = Webhook::of(&self.client, &self.sender, spec);
        }

        match self.webhook.clone() {
            None => {
                status.url_error = None;
                status.delivery_error = None;
                self.url_checked_at = None;
            }
            Some(webhook)
                if self
                    .url_checked_at
                    .is_none_or(|at| at.elapsed() >= URL_CHECK_INTERVAL) =>
            {
                self.url_checked_at = Some(Instant::now());
                self.tasks
                    .spawn(async move { (Task::CheckUrl, webhook.check_url().await) });
            }
            Some(_) => {}
        }

        let known = self
            .started_test
            .as_ref()
            .or(status.test.as_ref().map(|test| &test.request));
        if let Some(request) = manager
            .test_requested
            .clone()
            .filter(|request| Some(request) != known)
        {
            self.started_test = Some(request.clone());
            let webhook = self.webhook.clone();
            self.tasks.spawn(async move {
                let result = match webhook {
                    Some(webhook) => webhook.deliver(&NotifiedUpdate::test()).await,
                    None => Err("spec.notify is not set".into()),
                };
                (Task::Test(request), result)
            });
        }
    }

    /// Starts the delivery of an event if the settings select the event.
    pub(in super::super) fn notify(&mut self, event: &UpdateEvent) {
        if let (Some(notice), Some(webhook)) = (event.notice, self.webhook.clone())
            && webhook.settings.is_enabled_for(notice)
        {
            let update = NotifiedUpdate {
                notice: Some(notice),
                node: event.node.clone(),
                message: event.note.clone(),
                transaction: event.transaction.clone(),
            };
            self.tasks
                .spawn(async move { (Task::Deliver, webhook.deliver(&update).await) });
        }
    }

    /// Records the results of the background tasks until the status changes. Is cancel safe.
    pub(in super::super) async fn status_changed(&mut self) {
        while let Some(finished) = self.tasks.join_next().await {
            let (Ok((task, result)), Some(status)) = (finished, &mut self.status) else {
                continue;
            };
            let before = status.failure();
            let error = result.err();
            if error.is_none() {
                status.url_error = None;
            }

            match task {
                Task::CheckUrl => status.url_error = error,
                Task::Deliver => status.delivery_error = error,
                Task::Test(request) => {
                    status.delivery_error.clone_from(&error);
                    status.test = Some(NotificationTest { request, error });
                    return;
                }
            }
            if status.failure() != before {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for pending notifications before the process exits.
    pub(in super::super) async fn flush(mut self) {
        let all = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(FLUSH_TIMEOUT, all).await.is_err() {
            tracing::warn!(
                "shutting down with undelivered notifications: {}",
                self.tasks.len()
            );
        }
    }
}
