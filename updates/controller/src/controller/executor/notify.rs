//! Sends notifications about updates to the webhook.

mod message;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use config::json::lenient;
use kube::Client;
use serde::Deserialize;
use system::{RetryPolicy, user_input};
use updates_api::api::{NotifySettings, Overview, UpdateManagerSpec};
use updates_api::names::{NOTIFY_SECRET, NOTIFY_URL_KEY};
use updates_api::{CaBundle, NotifyRequest, NotifyTarget, NotifyValues};

pub(super) use self::message::{Importance, Message};
use crate::controller::http_client::{http_client, read_response, read_secret_key};

/// The text that replaces the webhook URL in error messages, because the URL is confidential.
const URL_PLACEHOLDER: &str = "the URL in Secret smartup-notify";
/// The delays before the retries of a notification whose delivery failed with a transient error.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

/// The value of `{{ event }}` for a test notification.
const TEST_EVENT: &str = "test";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Notification {
    /// The value of the placeholder `{{ event }}`.
    pub(in super::super) event: &'static str,
    pub(in super::super) cluster: String,
    pub(in super::super) message: Message,
}

/// The result of sending a notification to all recipients.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Delivery {
    /// True if any recipient has accepted the notification. A repetition for the other recipients would
    /// flood that recipient.
    pub(super) has_arrived: bool,
    /// The first failure.
    pub(super) error: Option<String>,
}

/// The transport of notifications. The caller implements the retries.
#[async_trait]
pub trait WebhookSender: Send + Sync {
    /// Sends a request once. `ca_bundle` is trusted in addition to the Mozilla root CAs.
    ///
    /// # Errors
    /// Fails unless the webhook accepts the notification.
    async fn send(
        &self,
        request: NotifyRequest,
        ca_bundle: Option<&CaBundle>,
    ) -> Result<(), DeliveryFailure>;
}

/// The [`WebhookSender`] that uses the network of this process.
#[derive(Debug, Clone, Copy)]
pub struct HttpSender;

#[async_trait]
impl WebhookSender for HttpSender {
    async fn send(
        &self,
        request: NotifyRequest,
        ca_bundle: Option<&CaBundle>,
    ) -> Result<(), DeliveryFailure> {
        let http = http_client(ca_bundle).map_err(|e| DeliveryFailure::Permanent(e.chain()))?;
        send_request(&http, request).await
    }
}

/// Builds the HTTP requests for a notification. `address` is a webhook URL or a shoutrrr service URL.
fn build_requests(
    address: &str,
    notify: &NotifySettings,
    update: &Notification,
) -> Result<Vec<NotifyRequest>, String> {
    let target = address.parse::<NotifyTarget>();
    let target = target.map_err(|reason| format!("{URL_PLACEHOLDER} {reason}"))?;
    let template = notify.template.as_ref();
    let values = NotifyValues {
        cluster: &update.cluster,
        event: update.event,
        message: "",
    };

    let text = update.message.text(target.message_limit(template, values));
    let values = NotifyValues {
        message: &text,
        ..values
    };
    Ok(target.requests(template, values))
}

impl Notification {
    /// Returns a test notification that starts with the verdict, if the status has one.
    pub(super) fn test(overview: Option<&Overview>) -> Self {
        let mut message = Message::default();
        let headline = overview.map_or_default(Overview::headline);
        message.push(Importance::Essential, &headline);
        message.push(Importance::Essential, "This is a test notification.");
        Self {
            event: TEST_EVENT,
            cluster: overview.map_or_default(|o| o.cluster.clone()),
            message,
        }
    }
}

/// The reason why a notification was not delivered. The message never contains the webhook URL,
/// which is confidential.
#[derive(Debug, PartialEq)]
pub enum DeliveryFailure {
    /// The delivery of the notification failed, but a retry may succeed. The value is the error
    /// message.
    Transient(String),
    /// The delivery of the notification failed, and a retry cannot succeed. The value is the error
    /// message.
    Permanent(String),
}

impl DeliveryFailure {
    fn into_message(self) -> String {
        let (Self::Transient(message) | Self::Permanent(message)) = self;
        message
    }
}

/// Reads the notification URL from the Secret `smartup-notify`. Returns `None` if there is no URL.
async fn notify_address(client: &Client) -> Result<Option<String>, DeliveryFailure> {
    let value = read_secret_key(client, NOTIFY_SECRET, NOTIFY_URL_KEY).await;
    let Some(value) = value.map_err(DeliveryFailure::Transient)? else {
        return Ok(None);
    };
    user_input::decode(&value)
        .map(Some)
        .map_err(|_| DeliveryFailure::Permanent(format!("{URL_PLACEHOLDER} is not valid UTF-8")))
}

fn missing_url() -> String {
    format!("Secret {NOTIFY_SECRET} does not exist or has no key {NOTIFY_URL_KEY}")
}

async fn send_request(
    http: &reqwest::Client,
    request: NotifyRequest,
) -> Result<(), DeliveryFailure> {
    let sent = http
        .request(request.method, request.url)
        .headers(request.headers)
        .body(request.body)
        .send()
        .await;
    let response = sent.map_err(unreachable_failure)?;

    match response.status() {
        status if status.is_success() => {}
        status if status.is_server_error() || status.as_u16() == 429 => {
            return Err(DeliveryFailure::Transient(format!(
                "the webhook returned HTTP {status}"
            )));
        }
        status => {
            return Err(DeliveryFailure::Permanent(format!(
                "the webhook returned HTTP {status}"
            )));
        }
    }

    // The status has confirmed the delivery, so a retry would repeat the notification.
    let body = read_response("the webhook", response).await;
    let body = body
        .inspect_err(|error| tracing::warn!("{error}"))
        .unwrap_or_default();
    rejection_reason(&body).map_or(Ok(()), |reason| {
        Err(DeliveryFailure::Permanent(format!(
            "the service rejected the notification: {reason:.200}"
        )))
    })
}

/// Converts a transport error to a transient failure. The message omits the confidential URL.
fn unreachable_failure(e: reqwest::Error) -> DeliveryFailure {
    DeliveryFailure::Transient(format!(
        "cannot reach the webhook: {}",
        root_cause(&e.without_url())
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceResponse {
    #[serde(deserialize_with = "lenient")]
    ok: Option<bool>,
    #[serde(deserialize_with = "lenient")]
    error: Option<String>,
}

/// Returns the error from a response body that contains `"ok": false`. The Slack API rejects
/// messages this way, with HTTP status 200.
fn rejection_reason(body: &[u8]) -> Option<String> {
    let ServiceResponse { ok, error } = serde_json::from_slice(body).ok()?;
    (ok == Some(false)).then(|| error.unwrap_or_else(|| "no reason reported".to_owned()))
}

/// Returns the message of the root cause of `error`. The outer errors may contain the URL.
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &(dyn std::error::Error + 'static) = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[derive(Clone)]
pub(super) struct Webhook {
    client: Client,
    sender: Arc<dyn WebhookSender>,
    /// The CAs that are trusted in addition to the Mozilla root CAs.
    ca_bundle: Option<CaBundle>,
    settings: NotifySettings,
    /// True if the spec configures notifications, so that a missing URL is an error.
    is_required: bool,
}

impl Webhook {
    pub(super) fn of(
        client: &Client,
        sender: &Arc<dyn WebhookSender>,
        spec: &UpdateManagerSpec,
    ) -> Self {
        Self {
            settings: spec.notify.clone().unwrap_or_default(),
            is_required: spec.notify.is_some(),
            client: client.clone(),
            sender: Arc::clone(sender),
            ca_bundle: spec.ca_bundle.clone(),
        }
    }

    /// Checks the URL in the Secret without contacting the webhook. Returns false if there is no URL.
    pub(super) async fn check_url(&self) -> Result<bool, String> {
        let address = notify_address(&self.client).await;
        match address.map_err(DeliveryFailure::into_message)? {
            Some(address) => {
                build_requests(&address, &self.settings, &Notification::test(None)).map(|_| true)
            }
            None if self.is_required => Err(missing_url()),
            None => Ok(false),
        }
    }

    async fn requests(&self, update: &Notification) -> Result<Vec<NotifyRequest>, DeliveryFailure> {
        let address = notify_address(&self.client)
            .await?
            .ok_or_else(|| DeliveryFailure::Permanent(missing_url()))?;
        build_requests(&address, &self.settings, update).map_err(DeliveryFailure::Permanent)
    }

    /// Sends a notification to the URL in the Secret. Retries transient failures, unless a user is
    /// waiting for a test.
    pub(super) async fn deliver(&self, update: &Notification) -> Delivery {
        let policy = || RetryPolicy::after_delays(RETRY_DELAYS);
        let should_retry = |failure: &DeliveryFailure| {
            update.event != TEST_EVENT && matches!(failure, DeliveryFailure::Transient(_))
        };

        let mut delivery = Delivery::default();
        let requests = policy().run(|| self.requests(update), should_retry).await;
        let requests = requests.unwrap_or_else(|failure| {
            delivery.error = Some(failure.into_message());
            Vec::new()
        });

        let count = requests.len();
        for (index, request) in requests.into_iter().enumerate() {
            let send = || self.sender.send(request.clone(), self.ca_bundle.as_ref());
            let Err(failure) = policy().run(send, should_retry).await else {
                delivery.has_arrived = true;
                continue;
            };

            let mut error = failure.into_message();
            if count > 1 {
                error = format!("recipient {} of {count}: {error}", index + 1);
            }
            delivery.error = delivery.error.or(Some(error));
        }

        if let Some(error) = &delivery.error {
            tracing::warn!("cannot send a notification: {error}");
        }
        delivery
    }
}

#[cfg(test)]
mod tests;
