//! Delivers notifications in the background, and tracks whether the webhook works.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;
use updates_api::api::{
    NOTIFICATIONS_DELIVERED, NotificationTest, Notified, UpdateManagerSpec, UpdateManagerStatus,
};

use super::super::observed::{ManagerView, ObservedCluster};
use super::announcements::{self, ACTION_EVENT, ActionLimit};
use super::notify::{Delivery, Notification, Webhook, WebhookSender};

/// The time for which the controller waits for pending notifications during shutdown. The kubelet
/// allows 10 s for the entire shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// The minimum interval between checks of the Secret that contains the webhook URL.
const URL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay until a notification that the webhook has not accepted is composed and sent again.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(15);
const INVALID_WEBHOOK: &str = "InvalidWebhook";
const DELIVERY_FAILED: &str = "DeliveryFailed";

#[derive(Debug, Clone, Default)]
pub(in super::super) struct WebhookStatus {
    url_error: Option<String>,
    /// The error of the last delivery. Only a successful delivery clears the error.
    delivery_error: Option<String>,
    pub(in super::super) test: Option<NotificationTest>,
    pub(in super::super) notified: Option<Notified>,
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
            notified: manager.status.notified.clone(),
        }
    }

    /// Returns the reason and the message of the condition if notifications do not arrive.
    pub(in super::super) fn failure(&self) -> Option<(&'static str, String)> {
        self.url_error
            .clone()
            .map(|error| (INVALID_WEBHOOK, error))
            .or_else(|| Some((DELIVERY_FAILED, self.delivery_error.clone()?)))
    }
}

enum Finished {
    /// Contains true if the Secret has a URL.
    CheckUrl(Result<bool, String>),
    /// Contains the record that includes the notification.
    Deliver(Delivery, Notified),
    Test(NotificationTest),
}

pub(in super::super) struct Notifier {
    client: Client,
    sender: Arc<dyn WebhookSender>,
    webhook: Webhook,
    /// True if the last check has found a usable URL.
    has_url: bool,
    /// `None` until the `UpdateManager` is known.
    status: Option<WebhookStatus>,
    started_test: Option<String>,
    url_checked_at: Option<Instant>,
    is_delivering: bool,
    /// The time before which a failed delivery is not repeated.
    retry_at: Option<Timestamp>,
    limit: ActionLimit,
    tasks: JoinSet<Finished>,
}

impl Notifier {
    pub(super) fn new(client: Client, sender: Arc<dyn WebhookSender>) -> Self {
        Self {
            webhook: Webhook::of(&client, &sender, &UpdateManagerSpec::default()),
            client,
            sender,
            has_url: false,
            status: None,
            started_test: None,
            url_checked_at: None,
            is_delivering: false,
            retry_at: None,
            limit: ActionLimit::default(),
            tasks: JoinSet::new(),
        }
    }

    pub(in super::super) fn status(&self) -> WebhookStatus {
        self.status.clone().unwrap_or_default()
    }

    /// Adopts the settings, checks the webhook URL if a check is due, and starts a requested test.
    /// An invalid spec keeps the previous settings, so that the webhook can report the spec.
    pub(in super::super) fn follow(&mut self, manager: &ManagerView) {
        let status = self
            .status
            .get_or_insert_with(|| WebhookStatus::stored(manager));
        if let Ok(spec) = &manager.spec {
            self.webhook = Webhook::of(&self.client, &self.sender, spec);
        }

        let is_new_spec = manager.generation != manager.status.observed_generation;
        let is_outdated = |at: Instant| is_new_spec || at.elapsed() >= URL_CHECK_INTERVAL;
        if self.url_checked_at.is_none_or(is_outdated) {
            self.url_checked_at = Some(Instant::now());
            let webhook = self.webhook.clone();
            self.tasks
                .spawn(async move { Finished::CheckUrl(webhook.check_url().await) });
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
            let test = Notification::test(manager.status.overview.as_ref());
            self.tasks.spawn(async move {
                let error = webhook.deliver(&test).await.error;
                Finished::Test(NotificationTest { request, error })
            });
        }
    }

    /// Starts the delivery of the notification that is due for the `current` status. A notification
    /// stays due until the webhook has accepted it.
    pub(in super::super) fn announce(
        &mut self,
        cluster: &ObservedCluster,
        current: &UpdateManagerStatus,
        now: Timestamp,
    ) {
        let (Some(status), Some(overview)) = (&mut self.status, &current.overview) else {
            return;
        };
        if self.is_delivering {
            return;
        }

        match announcements::due(cluster, overview, status.notified.as_ref(), now) {
            (None, after) => status.notified = Some(after),
            (Some(_), _) if !self.has_url || self.retry_at.is_some_and(|at| now < at) => {}
            (Some(due), _) if due.event == ACTION_EVENT && !self.limit.admit(now) => {}
            (Some(notification), after) => {
                self.is_delivering = true;
                self.retry_at = now.checked_add(RETRY_DELAY).ok();
                let webhook = self.webhook.clone();
                self.tasks.spawn(async move {
                    Finished::Deliver(webhook.deliver(&notification).await, after)
                });
            }
        }
    }

    /// Records the results of the background tasks until the status changes. Is cancel safe.
    pub(in super::super) async fn status_changed(&mut self) {
        while let Some(finished) = self.tasks.join_next().await {
            let (Ok(finished), Some(status)) = (finished, &mut self.status) else {
                self.is_delivering = false;
                continue;
            };

            match finished {
                Finished::CheckUrl(result) => {
                    let before = (self.has_url, status.failure());
                    if result == Ok(false) {
                        status.delivery_error = None;
                    }
                    self.has_url = result == Ok(true);
                    status.url_error = result.err();
                    if (self.has_url, status.failure()) == before {
                        continue;
                    }
                }
                Finished::Deliver(delivery, notified) => {
                    self.is_delivering = false;
                    status.delivery_error = delivery.error;
                    if delivery.has_arrived {
                        status.notified = Some(notified);
                        self.retry_at = None;
                    }
                }
                Finished::Test(test) => {
                    if test.error.is_none() {
                        (self.has_url, self.retry_at, status.url_error) = (true, None, None);
                    }
                    status.delivery_error.clone_from(&test.error);
                    status.test = Some(test);
                }
            }
            return;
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
