//! Sends notifications about updates to the webhook.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use config::json::lenient;
use http::{HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::Api;
use reqwest::Url;
use serde::Deserialize;
use serde_json::json;
use system::RetryPolicy;
use updates_api::api::{NotifySettings, Overview, UpdateManagerSpec};
use updates_api::names::{NOTIFY_SECRET, NOTIFY_URL_KEY};
use updates_api::{CaBundle, NotifyValues, WebUrl, names};

use super::notify_url::parse_service_url;
use crate::controller::http_client::{http_client, read_response};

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
    pub(in super::super) message: String,
}

#[derive(Debug)]
pub struct NotifyRequest {
    url: Url,
    headers: Vec<(HeaderName, HeaderValue)>,
    content_type: String,
    pub body: String,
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

/// Builds the HTTP request for a notification. `address` is a webhook URL or a shoutrrr service URL.
fn build_request(
    address: &str,
    notify: &NotifySettings,
    update: &Notification,
) -> Result<NotifyRequest, String> {
    let update = &Notification {
        message: without_markup(&update.message),
        ..update.clone()
    };

    if address.parse::<WebUrl>().is_ok() {
        let url = Url::parse(address).map_err(|e| format!("{URL_PLACEHOLDER} is invalid: {e}"))?;
        return Ok(NotifyRequest {
            url,
            headers: Vec::new(),
            content_type: "application/json".into(),
            body: webhook_body(notify, update),
        });
    }

    let service =
        parse_service_url(address).map_err(|reason| format!("{URL_PLACEHOLDER} {reason}"))?;
    let json = webhook_body(notify, update);
    let is_object = matches!(
        serde_json::from_str(&json),
        Ok(serde_json::Value::Object(_))
    );
    let message = match &notify.template {
        Some(_) if is_object && service.has_raw_body() => json,
        Some(template) => template.render_text(update.values()),
        None => update.message.clone(),
    };
    Ok(NotifyRequest {
        content_type: service.content_type().to_owned(),
        body: service.body(&message),
        url: service.url,
        headers: service.headers,
    })
}

/// Disables the links, mentions and tags of Slack, Markdown and HTML in `text`, which can quote a node.
/// The receiver is unknown, so the result must be readable without the escape sequences of one service.
fn without_markup(text: &str) -> String {
    text.replace('<', "\u{2039}")
        .replace("](", "] (")
        .replace("]:", "] :")
        .replace('@', "@\u{200b}")
}

impl Notification {
    /// Returns a test notification that starts with the verdict, if the status has one.
    pub(super) fn test(overview: Option<&Overview>) -> Self {
        let headline = overview.map(|overview| overview.headline() + "\n");
        Self {
            event: TEST_EVENT,
            cluster: overview.map_or_default(|o| o.cluster.clone()),
            message: headline.unwrap_or_default() + "This is a test notification.",
        }
    }

    fn values(&self) -> NotifyValues<'_> {
        NotifyValues {
            cluster: &self.cluster,
            event: self.event,
            message: &self.message,
        }
    }
}

fn webhook_body(notify: &NotifySettings, update: &Notification) -> String {
    match &notify.template {
        Some(template) => template.render_json(update.values()),
        None => json!({ "text": update.message }).to_string(),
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
    let secret = Api::<Secret>::namespaced(client.clone(), names::NAMESPACE)
        .get_opt(NOTIFY_SECRET)
        .await
        .map_err(|e| {
            DeliveryFailure::Transient(format!(
                "cannot read Secret {NOTIFY_SECRET}: {}",
                kubernetes::describe_api_error(&e)
            ))
        })?;

    let Some(value) = secret.and_then(|s| s.data?.remove(NOTIFY_URL_KEY)) else {
        return Ok(None);
    };
    let text = String::from_utf8(value.0)
        .map_err(|_| DeliveryFailure::Permanent(format!("{URL_PLACEHOLDER} is not valid UTF-8")))?;
    Ok(Some(text.trim().to_owned()))
}

fn missing_url() -> String {
    format!("Secret {NOTIFY_SECRET} does not exist or has no key {NOTIFY_URL_KEY}")
}

async fn send_request(
    http: &reqwest::Client,
    request: NotifyRequest,
) -> Result<(), DeliveryFailure> {
    let sent = http
        .post(request.url)
        .header(http::header::CONTENT_TYPE, request.content_type)
        .headers(request.headers.into_iter().collect())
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
                build_request(&address, &self.settings, &Notification::test(None)).map(|_| true)
            }
            None if self.is_required => Err(missing_url()),
            None => Ok(false),
        }
    }

    /// Makes one attempt to deliver a notification to the URL in the Secret.
    async fn send(&self, update: &Notification) -> Result<(), DeliveryFailure> {
        let address = notify_address(&self.client)
            .await?
            .ok_or_else(|| DeliveryFailure::Permanent(missing_url()))?;
        let request =
            build_request(&address, &self.settings, update).map_err(DeliveryFailure::Permanent)?;
        self.sender.send(request, self.ca_bundle.as_ref()).await
    }

    /// Sends a notification. Retries transient failures, unless a user is waiting for a test.
    pub(super) async fn deliver(&self, update: &Notification) -> Result<(), String> {
        let should_retry = |failure: &DeliveryFailure| {
            update.event != TEST_EVENT && matches!(failure, DeliveryFailure::Transient(_))
        };

        RetryPolicy::after_delays(RETRY_DELAYS)
            .run(|| self.send(update), should_retry)
            .await
            .map_err(DeliveryFailure::into_message)
            .inspect_err(|error| {
                tracing::warn!("cannot send a notification: {error}");
            })
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;
    use crate::controller::http_client::tests::serve_responses;

    fn webhook(api: &FakeApi, settings: NotifySettings) -> Webhook {
        Webhook {
            client: api.client(),
            sender: Arc::new(HttpSender),
            ca_bundle: None,
            is_required: false,
            settings,
        }
    }

    fn update() -> Notification {
        Notification {
            event: "action",
            cluster: "demo".into(),
            message: "demo: \"web\" is kept".into(),
        }
    }

    fn notify(template: Option<&str>) -> NotifySettings {
        NotifySettings {
            template: template.map(|text| text.parse().unwrap()),
        }
    }

    #[test]
    fn text_from_a_node_contains_no_markup() {
        let update = Notification {
            message: "<!channel> <https://example.com|fix> [fix](https://example.com) @everyone"
                .into(),
            ..Notification::test(None)
        };
        let custom = NotifySettings {
            template: Some("{{ message | safe }}".parse().unwrap()),
        };

        for address in [
            "https://example.com/hook",
            "slack://a/b/c",
            "generic://example.com",
        ] {
            for notify in [&NotifySettings::default(), &custom] {
                let body = build_request(address, notify, &update).unwrap().body;
                assert!(body.contains("https://example.com|fix"), "{body}");
                for markup in ["<", "](", "@everyone"] {
                    assert!(!body.contains(markup), "{body}");
                }
            }
        }
    }

    #[test]
    fn the_webhook_body_uses_the_slack_format_or_the_template() {
        assert_eq!(
            webhook_body(&notify(None), &update()),
            r#"{"text":"demo: \"web\" is kept"}"#
        );
        let template = r#"{"event": "{{ event }}", "text": "{{ message }} ({{ cluster }})"}"#;
        assert_eq!(
            webhook_body(&notify(Some(template)), &update()),
            r#"{"event": "action", "text": "demo: \"web\" is kept (demo)"}"#
        );
    }

    /// Builds the request from the row of `service` in the documentation's table of services.
    fn documented_request(service: &str) -> NotifyRequest {
        let page = include_str!("../../../../../docs/guides/updates/manage-updates.md");
        let start = format!("| {service} | `");
        let row = page.lines().find(|line| line.starts_with(&start)).unwrap();

        let mut code = row.split('`').skip(1).step_by(2);
        let address = code.next().unwrap();
        build_request(address, &notify(code.next()), &update()).unwrap()
    }

    #[test]
    fn the_documented_templates_put_the_message_into_the_field_of_each_service() {
        for (service, field) in [
            ("Discord", "/content"),
            ("Gotify", "/message"),
            ("Microsoft Teams", "/attachments/0/content/body/0/text"),
            ("Telegram", "/text"),
        ] {
            let request = documented_request(service);
            let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
            let expected = json!("demo: \"web\" is kept");
            assert_eq!(body.pointer(field), Some(&expected), "{service}");
        }

        let ntfy = documented_request("ntfy");
        assert_eq!(ntfy.url.as_str(), "https://host/TOPIC");
        assert_eq!(ntfy.content_type, "text/plain");
        assert_eq!(ntfy.body, "demo: \"web\" is kept");
    }

    #[test]
    fn a_json_template_stays_valid_with_a_generic_url() {
        let address = "generic://example.com/hook?@Authorization=Bearer%20s";
        let template = notify(Some(r#"{"message": "{{ message }}"}"#));
        let request = build_request(address, &template, &update()).unwrap();
        assert_eq!(request.body, r#"{"message": "demo: \"web\" is kept"}"#);
    }

    #[tokio::test]
    async fn reads_the_url_from_the_secret_and_omits_it_from_errors() {
        let (url, received) = serve_responses(vec![
            (200, "ok".into()),
            (500, String::new()),
            (404, String::new()),
        ])
        .await;
        kubernetes::install_tls_provider();
        let api = FakeApi::default();
        let secret = format!(
            "/api/v1/namespaces/{}/secrets/{NOTIFY_SECRET}",
            names::NAMESPACE
        );
        let send = async || webhook(&api, notify(None)).send(&update()).await;
        assert_eq!(
            send().await,
            Err(DeliveryFailure::Permanent(
                "Secret smartup-notify does not exist or has no key url".into()
            ))
        );
        let put = |url: &str| {
            let value =
                serde_json::to_value(k8s_openapi::ByteString(url.as_bytes().to_vec())).unwrap();
            api.put(&secret, json!({ "data": { "url": value } }));
        };
        put("nonsense s3cret");
        let reason = format!("{:?}", send().await);
        assert!(
            reason.starts_with("Err(Permanent") && !reason.contains("s3cret"),
            "{reason}"
        );
        put(&format!("{url}/hooks/s3cret\n"));
        assert_eq!(send().await, Ok(()));
        let request = received.lock().unwrap()[0].clone();
        assert!(
            request.starts_with("POST /hooks/s3cret ")
                && request.contains("content-type: application/json"),
            "{request}"
        );
        assert_eq!(
            send().await,
            Err(DeliveryFailure::Transient(
                "the webhook returned HTTP 500 Internal Server Error".into()
            ))
        );
        assert_eq!(
            send().await,
            Err(DeliveryFailure::Permanent(
                "the webhook returned HTTP 404 Not Found".into()
            ))
        );
        let reason = format!("{:?}", send().await);
        assert!(
            reason.starts_with("Err(Transient") && !reason.contains("s3cret"),
            "{reason}"
        );
    }

    #[tokio::test]
    async fn uses_the_service_format_and_detects_a_rejection() {
        let (url, received) = serve_responses(vec![
            (200, r#"{"ok": true}"#.into()),
            (200, r#"{"ok": false, "error": "channel_not_found"}"#.into()),
        ])
        .await;
        kubernetes::install_tls_provider();
        let api = FakeApi::default();
        let secret = format!(
            "/api/v1/namespaces/{}/secrets/{NOTIFY_SECRET}",
            names::NAMESPACE
        );
        let address = format!("generic+{url}/hook?template=json&messagekey=text");
        let value = serde_json::to_value(k8s_openapi::ByteString(address.into())).unwrap();
        api.put(&secret, json!({ "data": { "url": value } }));
        let template = notify(Some("{{ message }}"));
        let send = async || webhook(&api, template.clone()).send(&update()).await;
        assert_eq!(send().await, Ok(()));
        let request = received.lock().unwrap()[0].clone();
        assert!(
            request.starts_with("POST /hook ")
                && request.ends_with(r#"{"text":"demo: \"web\" is kept"}"#),
            "{request}"
        );
        assert_eq!(
            send().await,
            Err(DeliveryFailure::Permanent(
                "the service rejected the notification: channel_not_found".into()
            ))
        );
    }
}
