//! Converts the shoutrrr service URLs `slack://…` and `generic://…` to HTTP requests. kured
//! accepts the same URLs in `--notify-url`. This module does no I/O.
//!
//! The formats follow the "Services" documentation of shoutrrr 0.8, which kured 1.23 uses. Most
//! parameters for the appearance of a message (colors, icons, titles) are not supported.

use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use serde_json::{Map, Value, json};

/// An HTTP request that delivers a message to a chat service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceRequest {
    pub(super) url: Url,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    body: ServiceBody,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ServiceBody {
    /// A notification body that is a JSON object. The values are the name of the message field and
    /// the additional fields.
    Json(String, Map<String, Value>),
    /// A notification body that consists of the unmodified message. The value is the content type.
    Raw(String),
}

impl ServiceRequest {
    pub(super) fn content_type(&self) -> &str {
        match &self.body {
            ServiceBody::Json(..) => "application/json",
            ServiceBody::Raw(content_type) => content_type,
        }
    }

    pub(super) fn has_raw_body(&self) -> bool {
        matches!(self.body, ServiceBody::Raw(_))
    }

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

/// Parses a shoutrrr service URL into the request that delivers a message.
///
/// # Errors
/// Fails if the URL is invalid or unsupported. The error omits the URL, which contains a secret.
pub(super) fn parse_service_url(address: &str) -> Result<ServiceRequest, String> {
    let url = Url::parse(address).map_err(|e| format!("is invalid: {e}"))?;
    let parts = ServiceUrl::of(&url);

    match url.scheme() {
        "slack" => parts.slack().ok_or_else(|| malformed_error("slack")),
        "generic" | "generic+https" | "generic+http" => parts.generic(),
        scheme => Err(format!(
            "has the unsupported scheme {scheme} (use the https:// URL of the webhook, and set \
             spec.notify.template if the service needs another payload)"
        )),
    }
}

fn malformed_error(service: &str) -> String {
    format!("does not match the shoutrrr URL format for {service}")
}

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
        self.url
            .query_pairs()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.into_owned())
    }

    fn is_enabled(&self, name: &str) -> bool {
        let value = self.parameter(name).unwrap_or_default().to_lowercase();
        matches!(value.as_str(), "yes" | "true" | "1" | "on")
    }

    /// Builds a JSON request that has the message in the field `text`.
    fn text_request(url: &str, fields: Value) -> Option<ServiceRequest> {
        let Value::Object(mut fields) = fields else {
            return None;
        };
        fields.retain(|_, value| !value.is_null() && *value != "");
        Some(ServiceRequest {
            url: Url::parse(url).ok()?,
            headers: Vec::new(),
            body: ServiceBody::Json("text".to_owned(), fields),
        })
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

        if !token.starts_with("xox") {
            return None;
        }

        let url = "https://slack.com/api/chat.postMessage";
        let fields = json!({ "channel": self.host, "username": self.parameter("botname") });
        let mut request = Self::text_request(url, fields)?;
        request.headers = vec![(AUTHORIZATION, secret_header(&format!("Bearer {token}"))?)];
        Some(request)
    }

    fn slack_webhook(parts: &[&str], user: Option<&str>) -> Option<ServiceRequest> {
        let [a, b, c] = parts else { return None };
        let url = format!("https://hooks.slack.com/services/{a}/{b}/{c}");
        Self::text_request(&url, json!({ "username": user }))
    }

    /// Parses the URL of a generic webhook (`generic://host/path` or `generic+https://host/path`).
    /// Without `template=json`, the body is the unmodified message.
    fn generic(&self) -> Result<ServiceRequest, String> {
        let malformed = || malformed_error("generic");
        let is_http = self.url.scheme() == "generic+http" || self.is_enabled("disabletls");
        let scheme = if is_http { "http" } else { "https" };
        let mut url = Url::parse(&format!("{scheme}://{}", self.host)).map_err(|_| malformed())?;
        url.set_path(self.url.path());

        let mut headers = Vec::new();
        let mut fields = Map::new();
        let mut query = Vec::new();
        let mut template = None;
        let mut field = "message".to_owned();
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
            Ok(request) => {
                let header = |(name, value): &(HeaderName, HeaderValue)| {
                    format!(" {name}: {}", value.to_str().unwrap())
                };
                let headers: String = request.headers.iter().map(header).collect();
                format!("{}{headers}\n    {}", request.url, request.body("\"hi\""))
            }
            Err(reason) => format!("the URL {reason}"),
        };
        let all = [
            "slack://T0AAAAAAA/B0BBBBBBB/ccc",
            "slack://kured@T0AAAAAAA/B0BBBBBBB/ccc",
            "slack://hook:T0AAAAAAA-B0BBBBBBB-ccc@webhook",
            "slack://xoxb:123456789012-1234567890123-cccc@C001CHANNEL?botname=kured",
            "slack://T0AAAAAAA",
            "generic://example.com/hook?x=y&template=json&messagekey=text&$room=ops&@Authorization=Bearer%20s",
            "generic+http://10.0.0.1:8080/hook?contenttype=text/plain",
            "generic://example.com/hook?method=GET",
            "smtp://user:s3cret@mail.example.com:587/?from=a&to=b",
            "nonsense",
        ];
        let all = all.map(|address| format!("{address}\n  {}", describe(address)));
        insta::assert_snapshot!(all.join("\n"), @r#"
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
        generic://example.com/hook?x=y&template=json&messagekey=text&$room=ops&@Authorization=Bearer%20s
          https://example.com/hook?x=y authorization: Bearer s
            {"room":"ops","text":"\"hi\""}
        generic+http://10.0.0.1:8080/hook?contenttype=text/plain
          http://10.0.0.1:8080/hook
            "hi"
        generic://example.com/hook?method=GET
          the URL sets an HTTP method other than POST, which is not supported
        smtp://user:s3cret@mail.example.com:587/?from=a&to=b
          the URL has the unsupported scheme smtp (use the https:// URL of the webhook, and set spec.notify.template if the service needs another payload)
        nonsense
          the URL is invalid: relative URL without a base
        "#);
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
