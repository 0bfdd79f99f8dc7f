//! Converts shoutrrr service URLs, such as `slack://…` and `telegram://…`, to HTTP requests. kured
//! accepts the same URLs in `--notify-url`. This module does no I/O.
//!
//! The formats follow the "Services" documentation of shoutrrr 0.8, which kured 1.23 uses. Most
//! parameters for the appearance of a message (colors, icons, titles) are not supported.

use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use serde_json::{Map, Value, json};

/// The supported shoutrrr notification services, as listed in error messages.
const SERVICES: &str =
    "discord, generic, googlechat, gotify, mattermost, ntfy, rocketchat, slack, teams or telegram";

/// An HTTP request that delivers a message to a chat service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceRequest {
    pub(super) url: Url,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    body: ServiceBody,
}

/// The body format that a chat service expects.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ServiceBody {
    /// A notification body that is a JSON object. The values are the name of the message field and
    /// the additional fields.
    Json(String, Map<String, Value>),
    /// A notification body that consists of the unmodified message. The value is the content type.
    Raw(String),
}

impl ServiceRequest {
    /// Returns the content type of the request to the chat service.
    pub(super) fn content_type(&self) -> &str {
        match &self.body {
            ServiceBody::Json(..) => "application/json",
            ServiceBody::Raw(content_type) => content_type,
        }
    }

    /// Returns the body of the request that delivers `message` to the chat service.
    pub(super) fn body(&self, message: &str) -> String {
        match &self.body {
            ServiceBody::Json(field, fields) => {
                let mut fields = fields.clone();
                fields.insert(field.clone(), message.into());
                Value::Object(fields).to_string()
            }
            ServiceBody::Raw(_) => message.to_owned(),
        }
    }
}

/// Parses a shoutrrr service URL into the requests that deliver a message.
///
/// # Errors
/// Fails if the URL is invalid or unsupported. The error omits the URL, which contains a secret.
pub(super) fn parse_service_url(address: &str) -> Result<Vec<ServiceRequest>, String> {
    let url = Url::parse(address).map_err(|e| format!("is invalid: {e}"))?;
    let scheme = url.scheme();
    let parts = ServiceUrl::of(&url);
    let found = match scheme {
        "discord" => parts.discord(),
        "googlechat" | "hangouts" => parts.googlechat(),
        "gotify" => parts.gotify(),
        "mattermost" => parts.mattermost(),
        "ntfy" => parts.ntfy(),
        "rocketchat" => parts.rocketchat(),
        "slack" => parts.slack(),
        "teams" => parts.teams(),
        "telegram" => return parts.telegram().ok_or_else(|| malformed_error(scheme)),
        "generic" | "generic+https" | "generic+http" => return Ok(vec![parts.generic()?]),
        _ => {
            return Err(format!(
                "has the unsupported scheme {scheme} (use an https:// webhook or one of \
                 {SERVICES})"
            ));
        }
    };
    found
        .map(|request| vec![request])
        .ok_or_else(|| malformed_error(scheme))
}

fn malformed_error(service: &str) -> String {
    format!("does not match the shoutrrr URL format for {service}")
}

/// The components of a shoutrrr service URL.
struct ServiceUrl<'u> {
    url: &'u Url,
    user: String,
    password: Option<String>,
    /// The host of the shoutrrr service URL, including the port if the URL has a port.
    host: String,
    path: Vec<&'u str>,
}

impl<'u> ServiceUrl<'u> {
    fn of(url: &'u Url) -> Self {
        let host = url.host_str().unwrap_or_default();
        Self {
            url,
            user: percent_decoded(url.username()),
            password: url.password().map(percent_decoded),
            host: url
                .port()
                .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}")),
            path: url
                .path()
                .split('/')
                .filter(|part| !part.is_empty())
                .collect(),
        }
    }

    /// Returns the value of a query parameter. The name is case-insensitive.
    fn parameter(&self, name: &str) -> Option<String> {
        let mut all = self.url.query_pairs();
        all.find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.into_owned())
    }

    fn is_enabled(&self, name: &str) -> bool {
        let value = self.parameter(name).unwrap_or_default().to_lowercase();
        matches!(value.as_str(), "yes" | "true" | "1" | "on")
    }

    /// Returns `http` if the parameter `disabletls` is enabled, and `https` otherwise.
    fn scheme(&self) -> &'static str {
        if self.is_enabled("disabletls") {
            "http"
        } else {
            "https"
        }
    }

    /// Builds a JSON request that has the message in the field `text`.
    fn text_request(url: &str, fields: Value) -> Option<ServiceRequest> {
        Self::json_request(url, "text", fields)
    }

    fn json_request(url: &str, field: &str, fields: Value) -> Option<ServiceRequest> {
        let Value::Object(mut fields) = fields else {
            return None;
        };
        fields.retain(|_, value| !value.is_null() && *value != "");
        Some(ServiceRequest {
            url: Url::parse(url).ok()?,
            headers: Vec::new(),
            body: ServiceBody::Json(field.to_owned(), fields),
        })
    }

    /// Parses `discord://token@id`.
    fn discord(&self) -> Option<ServiceRequest> {
        let (id, token) = (&self.host, &self.user);
        let is_valid = !id.is_empty() && !token.is_empty() && self.path.is_empty();
        let url = format!("https://discord.com/api/webhooks/{id}/{token}");
        let fields = json!({ "username": self.parameter("username") });
        Self::json_request(&url, "content", fields).filter(|_| is_valid)
    }

    /// Parses `googlechat://chat.googleapis.com/v1/spaces/x/messages?key=y&token=z`.
    fn googlechat(&self) -> Option<ServiceRequest> {
        self.parameter("key")?;
        let mut url = Url::parse(&format!("https://{}", self.host)).ok()?;
        url.set_path(self.url.path());
        url.set_query(self.url.query());
        Self::text_request(url.as_str(), json!({}))
    }

    /// Parses `gotify://host[:port][/path]/token`.
    fn gotify(&self) -> Option<ServiceRequest> {
        let (token, path) = self.path.split_last()?;
        let path = [path, &["message"]].concat().join("/");
        let url = format!("{}://{}/{path}?token={token}", self.scheme(), self.host);
        let priority = self
            .parameter("priority")
            .and_then(|p| p.parse::<i64>().ok());
        let fields = json!({ "title": self.parameter("title"), "priority": priority });
        Self::json_request(&url, "message", fields)
    }

    /// Parses `mattermost://[user@]host[:port]/token[/channel]`.
    fn mattermost(&self) -> Option<ServiceRequest> {
        let (token, channel) = (self.path.first()?, self.path.get(1));
        let url = format!("{}://{}/hooks/{token}", self.scheme(), self.host);
        Self::text_request(&url, json!({ "username": self.user, "channel": channel }))
    }

    /// Parses `ntfy://[user:password@]host/topic`. Query parameters other than `scheme` and
    /// `disabletls` are passed to ntfy.
    fn ntfy(&self) -> Option<ServiceRequest> {
        let topic = self.path.first()?;
        let is_http = self.parameter("scheme").is_some_and(|s| s == "http");
        let scheme = if is_http { "http" } else { self.scheme() };
        let mut url = Url::parse(&format!("{scheme}://{}/{topic}", self.host)).ok()?;
        url.set_username(self.url.username()).ok()?;
        url.set_password(self.url.password()).ok()?;
        let kept = self.url.query_pairs().filter(|(key, _)| {
            !key.eq_ignore_ascii_case("scheme") && !key.eq_ignore_ascii_case("disabletls")
        });
        let kept: Vec<_> = kept.collect();
        if !kept.is_empty() {
            url.query_pairs_mut().extend_pairs(kept);
        }
        Some(ServiceRequest {
            url,
            headers: Vec::new(),
            body: ServiceBody::Raw("text/plain; charset=utf-8".into()),
        })
    }

    /// Parses `rocketchat://[user@]host[:port]/token/token[/channel]`.
    fn rocketchat(&self) -> Option<ServiceRequest> {
        let (first, second) = (self.path.first()?, self.path.get(1)?);
        let channel = self.path.get(2).map(|channel| {
            if channel.starts_with('@') {
                (*channel).to_owned()
            } else {
                format!("#{channel}")
            }
        });
        let url = format!("https://{}/hooks/{first}/{second}", self.host);
        Self::text_request(&url, json!({ "username": self.user, "channel": channel }))
    }

    /// Parses a webhook URL (`slack://[bot@]a/b/c` or `slack://hook:a-b-c@webhook`), or a URL with
    /// a bot token (`slack://xoxb:…@channel`).
    fn slack(&self) -> Option<ServiceRequest> {
        if let [b, c] = self.path[..] {
            return Self::slack_webhook(&[&self.host, b, c], Some(&self.user));
        }
        let token = match &self.password {
            Some(rest) => format!("{}-{rest}", self.user),
            None => self.user.clone(),
        };
        if let Some(parts) = token.strip_prefix("hook-") {
            return Self::slack_webhook(&parts.split('-').collect::<Vec<_>>(), None);
        }
        let url = "https://slack.com/api/chat.postMessage";
        let fields = json!({ "channel": self.host, "username": self.parameter("botname") });
        let mut request = Self::text_request(url, fields).filter(|_| token.starts_with("xox"))?;
        request.headers = vec![(AUTHORIZATION, secret_header(&format!("Bearer {token}"))?)];
        Some(request)
    }

    /// Builds the request for a Slack webhook from the three parts of the webhook token.
    fn slack_webhook(parts: &[&str], user: Option<&str>) -> Option<ServiceRequest> {
        let [a, b, c] = parts else { return None };
        let url = format!("https://hooks.slack.com/services/{a}/{b}/{c}");
        Self::text_request(&url, json!({ "username": user }))
    }

    /// Parses `teams://group@tenant/id/owner?host=organization.webhook.office.com`.
    fn teams(&self) -> Option<ServiceRequest> {
        let (id, owner) = (self.path.first()?, self.path.get(1)?);
        let host = self.parameter("host")?;
        let (group, tenant) = (&self.user, &self.host);
        let url = format!("https://{host}/webhookb2/{group}@{tenant}/IncomingWebhook/{id}/{owner}");
        Self::text_request(&url, json!({}))
    }

    /// Parses `telegram://token@telegram?chats=@channel,-100123` into one request per chat.
    fn telegram(&self) -> Option<Vec<ServiceRequest>> {
        let (bot, secret) = (&self.user, self.password.as_ref()?);
        let chats = self
            .parameter("chats")
            .or_else(|| self.parameter("channels"))?;
        let silent = self.parameter("notification").is_some() && !self.is_enabled("notification");
        let url = format!("https://api.telegram.org/bot{bot}:{secret}/sendMessage");
        let chats = chats.split(',').filter(|chat| !chat.is_empty());
        chats
            .map(|chat| Self::telegram_chat(&url, chat, silent))
            .collect::<Option<Vec<_>>>()
            .filter(|all| !all.is_empty())
    }

    /// Builds the request for a single Telegram chat.
    fn telegram_chat(url: &str, chat: &str, silent: bool) -> Option<ServiceRequest> {
        // The form `CHAT:TOPIC` selects a topic in a group.
        let (chat, topic) = match chat.split_once(':') {
            Some((chat, topic)) => (chat, topic.parse::<i64>().ok()),
            None => (chat, None),
        };
        let silent = silent.then_some(true);
        let fields =
            json!({ "chat_id": chat, "message_thread_id": topic, "disable_notification": silent });
        Self::text_request(url, fields)
    }

    /// Parses the URL of a generic webhook (`generic://host/path` or `generic+https://host/path`).
    /// Without `template=json`, the body is the unmodified message.
    fn generic(&self) -> Result<ServiceRequest, String> {
        let malformed = || malformed_error("generic");
        let is_http = self.url.scheme() == "generic+http" || self.is_enabled("disabletls");
        let scheme = if is_http { "http" } else { "https" };
        let mut url = Url::parse(&format!("{scheme}://{}", self.host)).map_err(|_| malformed())?;
        url.set_path(self.url.path());
        let (mut headers, mut fields, mut query) = (Vec::new(), Map::new(), Vec::new());
        let (mut template, mut field) = (None, "message".to_owned());
        let mut content_type = "application/json".to_owned();
        for (key, value) in self.url.query_pairs() {
            let value = value.into_owned();
            if let Some(name) = key.strip_prefix('@') {
                let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| malformed())?;
                headers.push((name, secret_header(&value).ok_or_else(malformed)?));
                continue;
            }
            if let Some(name) = key.strip_prefix('$') {
                fields.insert(name.to_owned(), value.into());
                continue;
            }
            match key.to_lowercase().as_str() {
                "template" => template = Some(value.to_lowercase()),
                "messagekey" => field = value,
                "contenttype" => content_type = value,
                "method" if value.eq_ignore_ascii_case("post") => {}
                "method" => {
                    return Err(
                        "sets an HTTP method other than POST, which is not supported".into(),
                    );
                }
                "disabletls" | "title" | "titlekey" => {}
                _ => query.push((key.into_owned(), value)),
            }
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        let body = match template.as_deref() {
            None => ServiceBody::Raw(content_type),
            Some("json") => ServiceBody::Json(field, fields),
            Some(_) => return Err("sets a template other than json, which is not supported (use spec.notify.template \
                 instead)".into()),
        };
        Ok(ServiceRequest { url, headers, body })
    }
}

/// Decodes the percent-encoding of a URL component.
fn percent_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Returns a header value that is marked as sensitive, so that logs omit the value.
fn secret_header(value: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(value).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_shoutrrr_url_formats() {
        let describe = |address: &str| match parse_service_url(address) {
            Ok(requests) => {
                let describe_request = |r: &ServiceRequest| {
                    let header = |(name, value): &(HeaderName, HeaderValue)| {
                        format!(" {name}: {}", value.to_str().unwrap())
                    };
                    let headers: String = r.headers.iter().map(header).collect();
                    format!("{}{headers}\n    {}", r.url, r.body("\"hi\""))
                };
                requests
                    .iter()
                    .map(describe_request)
                    .collect::<Vec<_>>()
                    .join("\n  ")
            }
            Err(reason) => format!("the URL {reason}"),
        };
        let all = [
            "slack://T0AAAAAAA/B0BBBBBBB/ccc",
            "slack://kured@T0AAAAAAA/B0BBBBBBB/ccc",
            "slack://hook:T0AAAAAAA-B0BBBBBBB-ccc@webhook",
            "slack://xoxb:123456789012-1234567890123-cccc@C001CHANNEL?botname=kured",
            "slack://T0AAAAAAA",
            "discord://token@1234567890?username=kured",
            "teams://group@tenant/id/owner?host=example.webhook.office.com",
            "teams://group@tenant/id/owner",
            "mattermost://kured@chat.example.com:8065/token/town-square",
            "rocketchat://chat.example.com/a/b/ops",
            "googlechat://chat.googleapis.com/v1/spaces/x/messages?key=y&token=z",
            "telegram://123456:AA-bb_cc@telegram?chats=@ops,-100123:7&notification=no",
            "gotify://push.example.com/sub/token?priority=5&disabletls=yes",
            "gotify://push.example.com/token",
            "ntfy://me:pass@ntfy.example.com/ops?priority=high&scheme=http",
            "generic://example.com/hook?x=y&template=json&messagekey=text&$room=ops&@Authorization=Bearer%20s",
            "generic+http://10.0.0.1:8080/hook?contenttype=text/plain",
            "generic://example.com/hook?method=GET",
            "smtp://user:s3cret@mail.example.com:587/?from=a&to=b",
            "nonsense",
        ];
        let all = all.map(|address| format!("{address}\n  {}", describe(address)));
        insta::assert_snapshot!(all.join("\n"), @r##"
        slack://T0AAAAAAA/B0BBBBBBB/ccc
          https://hooks.slack.com/services/T0AAAAAAA/B0BBBBBBB/ccc
            {"text":"\"hi\""}
        slack://kured@T0AAAAAAA/B0BBBBBBB/ccc
          https://hooks.slack.com/services/T0AAAAAAA/B0BBBBBBB/ccc
            {"text":"\"hi\"","username":"kured"}
        slack://hook:T0AAAAAAA-B0BBBBBBB-ccc@webhook
          https://hooks.slack.com/services/T0AAAAAAA/B0BBBBBBB/ccc
            {"text":"\"hi\""}
        slack://xoxb:123456789012-1234567890123-cccc@C001CHANNEL?botname=kured
          https://slack.com/api/chat.postMessage authorization: Bearer xoxb-123456789012-1234567890123-cccc
            {"channel":"C001CHANNEL","text":"\"hi\"","username":"kured"}
        slack://T0AAAAAAA
          the URL does not match the shoutrrr URL format for slack
        discord://token@1234567890?username=kured
          https://discord.com/api/webhooks/1234567890/token
            {"content":"\"hi\"","username":"kured"}
        teams://group@tenant/id/owner?host=example.webhook.office.com
          https://example.webhook.office.com/webhookb2/group@tenant/IncomingWebhook/id/owner
            {"text":"\"hi\""}
        teams://group@tenant/id/owner
          the URL does not match the shoutrrr URL format for teams
        mattermost://kured@chat.example.com:8065/token/town-square
          https://chat.example.com:8065/hooks/token
            {"channel":"town-square","text":"\"hi\"","username":"kured"}
        rocketchat://chat.example.com/a/b/ops
          https://chat.example.com/hooks/a/b
            {"channel":"#ops","text":"\"hi\""}
        googlechat://chat.googleapis.com/v1/spaces/x/messages?key=y&token=z
          https://chat.googleapis.com/v1/spaces/x/messages?key=y&token=z
            {"text":"\"hi\""}
        telegram://123456:AA-bb_cc@telegram?chats=@ops,-100123:7&notification=no
          https://api.telegram.org/bot123456:AA-bb_cc/sendMessage
            {"chat_id":"@ops","disable_notification":true,"text":"\"hi\""}
          https://api.telegram.org/bot123456:AA-bb_cc/sendMessage
            {"chat_id":"-100123","disable_notification":true,"message_thread_id":7,"text":"\"hi\""}
        gotify://push.example.com/sub/token?priority=5&disabletls=yes
          http://push.example.com/sub/message?token=token
            {"message":"\"hi\"","priority":5}
        gotify://push.example.com/token
          https://push.example.com/message?token=token
            {"message":"\"hi\""}
        ntfy://me:pass@ntfy.example.com/ops?priority=high&scheme=http
          http://me:pass@ntfy.example.com/ops?priority=high
            "hi"
        generic://example.com/hook?x=y&template=json&messagekey=text&$room=ops&@Authorization=Bearer%20s
          https://example.com/hook?x=y authorization: Bearer s
            {"room":"ops","text":"\"hi\""}
        generic+http://10.0.0.1:8080/hook?contenttype=text/plain
          http://10.0.0.1:8080/hook
            "hi"
        generic://example.com/hook?method=GET
          the URL sets an HTTP method other than POST, which is not supported
        smtp://user:s3cret@mail.example.com:587/?from=a&to=b
          the URL has the unsupported scheme smtp (use an https:// webhook or one of discord, generic, googlechat, gotify, mattermost, ntfy, rocketchat, slack, teams or telegram)
        nonsense
          the URL is invalid: relative URL without a base
        "##);
    }

    #[test]
    fn errors_omit_the_secret_in_the_url() {
        for address in [
            "slack://s3cret",
            "smtp://u:s3cret@h",
            "s3cret",
            "teams://s3cret@t/a",
        ] {
            let reason = parse_service_url(address).unwrap_err();
            assert!(!reason.contains("s3cret"), "{reason}");
        }
    }
}
