//! Tests for the content and the delivery of notifications.

use std::sync::Mutex;

use kubernetes_fake_api::FakeApi;
use serde_json::{Value, json};

use super::*;
use crate::controller::http_client::tests::{put_secret, serve_responses};

const TEXT: &str = "demo: \"web\" is kept";

fn webhook(api: &FakeApi, settings: NotifySettings) -> Webhook {
    Webhook {
        client: api.client(),
        sender: Arc::new(HttpSender),
        ca_bundle: None,
        is_required: false,
        settings,
    }
}

fn update(text: &str) -> Notification {
    let mut message = Message::default();
    message.push(Importance::Essential, text);
    Notification {
        event: "action",
        cluster: "demo".into(),
        message,
    }
}

fn notify(template: Option<&str>) -> NotifySettings {
    NotifySettings {
        template: template.map(|text| text.parse().unwrap()),
    }
}

fn body(address: &str, template: Option<&str>, text: &str) -> String {
    let requests = build_requests(address, &notify(template), &update(text));
    requests.unwrap().remove(0).body
}

fn put_url(api: &FakeApi, url: &str) {
    put_secret(api, NOTIFY_SECRET, NOTIFY_URL_KEY, url);
}

/// Makes one attempt to deliver a notification to the first recipient.
async fn send(api: &FakeApi) -> Result<(), DeliveryFailure> {
    kubernetes::install_tls_provider();
    let (webhook, update) = (webhook(api, notify(None)), update(TEXT));
    let request = webhook.requests(&update).await?.remove(0);
    HttpSender.send(request, None).await
}

#[test]
fn text_from_a_node_contains_no_markup() {
    let text = "<!channel> <https://example.com|fix> [fix](https://example.com) @everyone";
    for address in [
        "https://example.com/hook",
        "slack://a/b/c",
        "generic://example.com",
        "discord://a@1",
    ] {
        for template in [None, Some("{{ message | safe }}")] {
            let body = body(address, template, text);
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
        body("https://h", None, TEXT),
        r#"{"text":"demo: \"web\" is kept"}"#
    );
    let template = r#"{"event": "{{ event }}", "text": "{{ message }} ({{ cluster }})"}"#;
    assert_eq!(
        body("https://h", Some(template), TEXT),
        r#"{"event": "action", "text": "demo: \"web\" is kept (demo)"}"#
    );
}

#[test]
fn a_long_message_fits_the_limit_of_its_service() {
    let text = "<a @b ".repeat(2000);
    let discord = Some(r#"{"content": "{{ cluster }} says: {{ message }}"}"#);
    for (address, template, field, limit) in [
        ("https://h", discord, "/content", 2000),
        ("discord://a@1", None, "/embeds/0/description", 2000),
        ("slack://a/b/c", None, "/text", 4000),
        (
            "telegram://1:a@telegram?chats=1&title=T",
            None,
            "/text",
            4096,
        ),
    ] {
        let body: Value = serde_json::from_str(&body(address, template, &text)).unwrap();
        let size = body.pointer(field).unwrap().as_str().unwrap().len();
        assert!((limit - 200..=limit).contains(&size), "{address}: {size}");
    }
    assert!((3800..4096).contains(&body("ntfy://h/t", None, &text).len()));
}

/// Builds the body from the row of `service` in the documentation's table of services.
fn documented_body(service: &str) -> String {
    let page = include_str!("../../../../../../docs/guides/updates/manage-updates.md");
    let start = format!("| {service} | `");
    let row = page.lines().find(|line| line.starts_with(&start)).unwrap();

    let mut code = row.split('`').skip(1).step_by(2);
    let address = code.next().unwrap().replace("BOT_ID", "1");
    body(&address, code.next(), TEXT)
}

#[test]
fn the_documented_urls_put_the_message_into_the_field_of_each_service() {
    for (service, field) in [
        ("Discord", "/embeds/0/description"),
        ("Gotify", "/message"),
        ("Microsoft Teams", "/attachments/0/content/body/0/text"),
        ("Telegram", "/text"),
    ] {
        let body: Value = serde_json::from_str(&documented_body(service)).unwrap();
        assert_eq!(body.pointer(field), Some(&json!(TEXT)), "{service}");
    }
    assert_eq!(documented_body("ntfy"), TEXT);
}

#[tokio::test]
async fn reads_the_url_from_the_secret_and_omits_it_from_errors() {
    let (url, received) = serve_responses(vec![
        (200, "ok".into()),
        (500, String::new()),
        (404, String::new()),
    ])
    .await;
    let api = FakeApi::default();
    assert_eq!(
        send(&api).await,
        Err(DeliveryFailure::Permanent(
            "Secret smartup-notify does not exist or has no key url".into()
        ))
    );

    put_url(&api, "nonsense s3cret");
    let reason = format!("{:?}", send(&api).await);
    assert!(
        reason.starts_with("Err(Permanent") && !reason.contains("s3cret"),
        "{reason}"
    );

    put_url(&api, &format!("\u{feff}{url}/hooks/s3cret\r\n"));
    assert_eq!(send(&api).await, Ok(()));
    let request = received.lock().unwrap()[0].clone();
    assert!(
        request.starts_with("POST /hooks/s3cret ")
            && request.contains("content-type: application/json"),
        "{request}"
    );
    assert_eq!(
        send(&api).await,
        Err(DeliveryFailure::Transient(
            "the webhook returned HTTP 500 Internal Server Error".into()
        ))
    );
    assert_eq!(
        send(&api).await,
        Err(DeliveryFailure::Permanent(
            "the webhook returned HTTP 404 Not Found".into()
        ))
    );
    let reason = format!("{:?}", send(&api).await);
    assert!(
        reason.starts_with("Err(Transient") && !reason.contains("s3cret"),
        "{reason}"
    );
}

/// For the service URLs, shoutrrr 0.8.0 sends the same headers.
#[tokio::test]
async fn the_credentials_in_a_url_become_one_authorization_header() {
    for (address, expected) in [
        ("http://bob:pw@HOST/hook", "Basic Ym9iOnB3"),
        ("generic+http://bob:pw@HOST/topic", "Basic Ym9iOnB3"),
        (
            "generic+http://bob:pw@HOST/?@Authorization=Bearer%20s",
            "Bearer s",
        ),
        (
            "ntfy://bob:p%40w@HOST/ops?scheme=http",
            "Basic Ym9iOnBAdw==",
        ),
        ("ntfy://:tk_1@HOST/ops?scheme=http", "Basic OnRrXzE="),
    ] {
        let (url, received) = serve_responses(vec![(200, String::new())]).await;
        let api = FakeApi::default();
        put_url(
            &api,
            &address.replace("HOST", url.trim_start_matches("http://")),
        );
        assert_eq!(send(&api).await, Ok(()));

        let request = received.lock().unwrap()[0].clone();
        let values: Vec<_> = request
            .lines()
            .filter_map(|line| line.strip_prefix("authorization: "))
            .collect();
        assert_eq!(values, [expected], "{address}");
    }
}

#[tokio::test]
async fn uses_the_service_format_and_detects_a_rejection() {
    let (url, received) = serve_responses(vec![
        (200, r#"{"ok": true}"#.into()),
        (200, r#"{"ok": false, "error": "channel_not_found"}"#.into()),
        (200, " ".repeat(5 << 20)),
    ])
    .await;
    let api = FakeApi::default();
    let host = url.trim_start_matches("http://");
    put_url(
        &api,
        &format!("generic://{host}/hook?disabletls=yes&template=json&messagekey=text"),
    );

    assert_eq!(send(&api).await, Ok(()));
    let request = received.lock().unwrap()[0].clone();
    assert!(
        request.starts_with("POST /hook ")
            && request.ends_with(r#"{"text":"demo: \"web\" is kept"}"#),
        "{request}"
    );
    assert_eq!(
        send(&api).await,
        Err(DeliveryFailure::Permanent(
            "the service rejected the notification: channel_not_found".into()
        ))
    );
    assert_eq!(send(&api).await, Ok(()), "a large response is no rejection");
}

/// Records the chat of each request. Chat 1 does not exist, and the first attempt for chat 3 fails.
#[derive(Default)]
struct Chats(Mutex<Vec<String>>);

#[async_trait]
impl WebhookSender for Chats {
    async fn send(
        &self,
        request: NotifyRequest,
        _: Option<&CaBundle>,
    ) -> Result<(), DeliveryFailure> {
        let body: Value = serde_json::from_str(&request.body).unwrap();
        let chat = body["chat_id"].as_str().unwrap();
        let mut attempts = self.0.lock().unwrap();
        let is_first = !attempts.iter().any(|earlier| earlier == chat);
        attempts.push(chat.to_owned());

        match chat {
            "1" => Err(DeliveryFailure::Permanent("not found".into())),
            "3" if is_first => Err(DeliveryFailure::Transient("busy".into())),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_chat_neither_silences_nor_floods_the_others() {
    let api = FakeApi::default();
    put_url(&api, "telegram://1:a@telegram?chats=1,2,3");
    let chats = Arc::new(Chats::default());
    let webhook = Webhook {
        sender: chats.clone(),
        ..webhook(&api, notify(None))
    };

    let delivery = webhook.deliver(&update(TEXT)).await;
    assert!(delivery.has_arrived);
    assert_eq!(delivery.error.unwrap(), "recipient 1 of 3: not found");
    assert_eq!(*chats.0.lock().unwrap(), ["1", "2", "3", "3"]);
}
