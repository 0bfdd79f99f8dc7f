//! Tests for the requests of each service. Unless a comment names a difference, an expected request is
//! the request of shoutrrr 0.8.0 for the same URL and message.

use serde_json::{Value, json};

use super::{InvalidNotifyUrl, NotifyRequest, NotifyTarget};
use crate::{NotifyTemplate, NotifyValues};

const TEXT: &str = "a \"b\"";
const JSON: &str = "content-type: application/json";
const ACCEPT_JSON: &str = "accept: application/json";
const VALUES: NotifyValues<'static> = NotifyValues {
    cluster: "demo",
    event: "test",
    message: TEXT,
};

fn requests(address: &str, template: Option<&str>) -> Vec<NotifyRequest> {
    let template = template.map(|text| text.parse::<NotifyTemplate>().unwrap());
    let target: NotifyTarget = address.parse().unwrap();
    target.requests(template.as_ref(), VALUES)
}

/// Returns the body as JSON, or as a string if the body is no JSON.
fn body_of(request: &NotifyRequest) -> Value {
    serde_json::from_str(&request.body).unwrap_or_else(|_| json!(request.body))
}

/// Compares the only request for `address`. `headers` must be sorted.
#[track_caller]
fn check(address: &str, line: &str, headers: &[&str], body: &Value) {
    let all = requests(address, None);
    assert_eq!(all.len(), 1);
    let request = &all[0];

    let mut actual: Vec<_> = request
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())))
        .collect();
    actual.sort();
    assert_eq!(format!("{} {}", request.method, request.url), line);
    assert_eq!(actual, headers);
    assert_eq!(body_of(request), *body);
}

/// shoutrrr has no such URLs.
#[test]
fn a_webhook_keeps_its_credentials_and_its_query() {
    for (address, line) in [
        ("http://bob:pw@h/hook", "POST http://bob:pw@h/hook"),
        ("https://h?token=x", "POST https://h/?token=x"),
        ("'https://h/hook'\n", "POST https://h/hook"),
    ] {
        check(address, line, &[JSON], &json!({ "text": TEXT }));
    }
}

#[test]
fn discord() {
    let line = "POST https://discord.com/api/webhooks/693853386302554172/t0k-en_";
    let url = |rest: &str| format!("discord://t0k-en_@693853386302554172{rest}");

    let body = json!({ "embeds": [{ "description": TEXT, "color": 5_298_687 }] });
    check(&url(""), line, &[JSON], &body);
    let body = json!({ "embeds": [{ "description": TEXT, "color": 16_711_680 }] });
    check(&url("?color=%23ff0000"), line, &[JSON], &body);
    check(
        &url(
            "?username=kured&avatar=https://example.com/i.png&title=Prod&color=0xff0000&splitLines=no",
        ),
        line,
        &[JSON],
        &json!({
            "embeds": [{ "title": "Prod", "description": TEXT, "color": 16_711_680 }],
            "username": "kured", "avatar_url": "https://example.com/i.png",
        }),
    );

    // In these forms, shoutrrr sends kured's message template as the body.
    for rest in ["/raw", "?json=yes"] {
        let all = requests(&url(rest), Some(r#"{"content": "{{ message }}"}"#));
        assert_eq!(body_of(&all[0]), json!({ "content": TEXT }));
    }
}

#[test]
fn generic() {
    check(
        "generic://example.com/hook",
        "POST https://example.com/hook",
        &[ACCEPT_JSON, JSON],
        &json!(TEXT),
    );
    check(
        "generic://bob:p%40w@example.com/hook?x=y&template=json&messagekey=text&$room=ops&title=T",
        "POST https://bob:p%40w@example.com/hook?x=y",
        &[ACCEPT_JSON, JSON],
        &json!({ "room": "ops", "text": TEXT }),
    );
    check(
        "generic://bob:pw@example.com/hook?@Authorization=Bearer%20s&@contentType=text/plain&@xApiKey=k",
        "POST https://bob:pw@example.com/hook",
        &[
            ACCEPT_JSON,
            "authorization: Bearer s",
            "content-type: text/plain",
            "x-api-key: k",
        ],
        &json!(TEXT),
    );
    check(
        "generic://example.com:8080/hook?disabletls=y&contenttype=text/plain&method=PUT&__title=x",
        "PUT http://example.com:8080/hook?title=x",
        &["accept: text/plain", "content-type: text/plain"],
        &json!(TEXT),
    );
    // shoutrrr sorts the parameters.
    check(
        "generic://example.com/hook?messageKey=text&template=json&disableTLS=yes",
        "POST https://example.com/hook?messageKey=text&disableTLS=yes",
        &[ACCEPT_JSON, JSON],
        &json!({ "message": TEXT }),
    );
    check(
        "generic+http://bob:pw@example.com/topic",
        "POST http://bob:pw@example.com/topic",
        &[ACCEPT_JSON, JSON],
        &json!(TEXT),
    );
    check(
        "generic+https://example.com/hook?template=json&title=x&@Authorization=s&$a=b",
        "POST https://example.com/hook?template=json&title=x",
        &[ACCEPT_JSON, "authorization: s", JSON],
        &json!(TEXT),
    );
}

/// shoutrrr also sends the default priority, and capitalizes each priority.
#[test]
fn ntfy() {
    let (line, body) = ("POST https://ntfy.example.com/ops", json!(TEXT));
    check("ntfy://ntfy.example.com/ops", line, &[], &body);
    check("ntfy://bob@ntfy.example.com/ops", line, &[], &body);
    check(
        "ntfy://bob:p%40w@ntfy.example.com:8080/ops?scheme=http&title=Prod%20%C3%BC&priority=high&tags=a,b",
        "POST http://bob:p%40w@ntfy.example.com:8080/ops",
        &["priority: high", "tags: a,b", "title: Prod \u{fc}"],
        &body,
    );
    check(
        "ntfy://:tk_1@ntfy.example.com/ops?cache=no&firebase=no&click=https://example.com\
         &icon=https://example.com/i.png&email=a@example.com&in=1m\
         &actions=view,A,https://example.com;view,B,https://example.org\
         &attach=https://example.com/f&filename=f",
        "POST https://:tk_1@ntfy.example.com/ops",
        &[
            "actions: view,A,https://example.com;view,B,https://example.org",
            "attach: https://example.com/f",
            "cache: no",
            "click: https://example.com",
            "delay: 1m",
            "email: a@example.com",
            "filename: f",
            "firebase: no",
            "x-icon: https://example.com/i.png",
        ],
        &body,
    );
}

/// shoutrrr puts the title in `text`, and the message and the color in `attachments`.
#[test]
fn slack() {
    let key = "c".repeat(24);
    let line = format!("POST https://hooks.slack.com/services/T0AAAAAAA/B0BBBBBBB/{key}");
    for (address, body) in [
        (
            format!("slack://T0AAAAAAA/B0BBBBBBB/{key}"),
            json!({ "text": TEXT }),
        ),
        (
            format!("slack://kured@T0AAAAAAA/B0BBBBBBB/{key}"),
            json!({ "text": TEXT, "username": "kured" }),
        ),
        (
            format!(
                "slack://hook:T0AAAAAAA-B0BBBBBBB-{key}@webhook?username=kured&icon=robot_face"
            ),
            json!({ "text": TEXT, "username": "kured", "icon_emoji": "robot_face" }),
        ),
        (
            format!("slack://T0AAAAAAA-B0BBBBBBB-{key}@webhook?icon=https://example.com/i.png"),
            json!({ "text": TEXT, "icon_url": "https://example.com/i.png" }),
        ),
    ] {
        check(&address, &line, &[JSON], &body);
    }

    let token = format!("123456789012-1234567890123-{key}");
    let bearer = format!("authorization: Bearer xoxb-{token}");
    check(
        &format!("slack://xoxb:{token}@C001CHANNEL?botname=kured&thread_ts=1.2&title=T&color=good"),
        "POST https://slack.com/api/chat.postMessage",
        &[bearer.as_str(), JSON],
        &json!({
            "text": "T\na \"b\"", "username": "kured", "thread_ts": "1.2", "channel": "C001CHANNEL",
        }),
    );
}

/// shoutrrr also sends `"reply_to_message_id": 0`.
#[test]
fn telegram() {
    let line = "POST https://api.telegram.org/bot110201543:AAH-d_q/sendMessage";
    let url = |rest: &str| format!("telegram://110201543:AAH-d_q@telegram{rest}");
    let body = |chat: &str, text: &str, is_quiet: bool| {
        json!({
            "text": text, "chat_id": chat,
            "disable_web_page_preview": is_quiet, "disable_notification": is_quiet,
        })
    };

    let quiet = url("/?channels=42&notification=no&preview=No");
    check(&quiet, line, &[JSON], &body("42", TEXT, true));

    let mut in_thread = body("-1001234", TEXT, false);
    in_thread["message_thread_id"] = json!(7);
    let all = requests(&url("?chats=@ops,-1001234:7"), None);
    let bodies: Vec<_> = all.iter().map(body_of).collect();
    assert_eq!(bodies, [body("@ops", TEXT, false), in_thread]);

    // shoutrrr sends the parse mode, and makes a title bold with HTML.
    let plain = body("42", TEXT, false);
    check(&url("?chats=42&parseMode=Markdown"), line, &[JSON], &plain);
    let titled = body("42", "Prod\na \"b\"", false);
    check(&url("?chats=42&title=Prod"), line, &[JSON], &titled);
}

#[test]
fn the_template_is_the_body_or_the_text() {
    let object = Some(r#"{"m": "{{ message }}"}"#);
    let text = Some("{{ cluster }}: {{ message }}");
    for (address, template, expected) in [
        ("https://h", object, json!({ "m": TEXT })),
        ("generic://h", object, json!({ "m": TEXT })),
        ("generic://h", text, json!("demo: a \"b\"")),
        ("ntfy://h/t", text, json!("demo: a \"b\"")),
        ("slack://a/b/c", text, json!({ "text": "demo: a \"b\"" })),
    ] {
        let all = requests(address, template);
        assert_eq!(body_of(&all[0]), expected, "{address}");
    }
}

#[test]
fn a_template_takes_at_most_half_of_the_limit() {
    let target: NotifyTarget = "https://h".parse().unwrap();
    for (size, expected) in [(100, 1900), (5000, 1000)] {
        let template: NotifyTemplate = ("a".repeat(size) + "{{ message }}").parse().unwrap();
        assert_eq!(target.message_limit(Some(&template), VALUES), expected);
    }
}

#[test]
fn an_unusable_url_is_refused_without_its_secret() {
    for address in [
        "s3cret",
        "s3cret:a",
        "https://h/s3cret\nhttps://other",
        "https://h/s3cret https://other",
        "smtp://u:s3cret@h",
        "discord://s3cret",
        "discord://s3cret@1/other",
        "discord://t@1?s3cret=1",
        "discord://t@1?color=s3cret",
        "generic://h?template=s3cret",
        "generic://h?disabletls=s3cret",
        "generic://h?@a=s3cret%0A",
        "ntfy:///s3cret",
        "ntfy://u:s3cret@h",
        "ntfy://h/t?scheme=s3cret",
        "slack://s3cret",
        "telegram://s3cret@telegram?chats=1",
        "telegram://1:s3cret@telegram",
        "telegram://1:t@telegram?chats=1:s3cret",
    ] {
        let error: InvalidNotifyUrl = address.parse::<NotifyTarget>().unwrap_err();
        assert!(!error.to_string().contains("s3cret"), "{error}");
    }
}
