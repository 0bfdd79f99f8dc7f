//! The parsed URL for notifications.

use std::fmt;
use std::str::FromStr;

use url::Url;

use super::request::{NotifyRequest, Recipient};
use super::service_url::{InvalidNotifyUrl, ServiceUrl};
use super::services::{SERVICES, Service};
use crate::values::notify_template::{NotifyTemplate, NotifyValues};

/// The service that receives the notifications.
#[derive(Clone)]
pub struct NotifyTarget {
    recipients: Vec<Recipient>,
    limit: usize,
}

impl NotifyTarget {
    /// Returns the maximum size of `values.message` in bytes. The rest of the body counts against the
    /// limit of the service, but takes at most half of it, because a large template is mostly layout.
    pub fn message_limit(
        &self,
        template: Option<&NotifyTemplate>,
        values: NotifyValues<'_>,
    ) -> usize {
        let empty = NotifyValues {
            message: "",
            ..values
        };
        let sizes = self
            .recipients
            .iter()
            .map(|r| r.body(template, empty).len());
        self.limit - sizes.max().unwrap_or_default().min(self.limit / 2)
    }

    /// Returns one request for each recipient, such as a chat in Telegram.
    pub fn requests(
        &self,
        template: Option<&NotifyTemplate>,
        values: NotifyValues<'_>,
    ) -> Vec<NotifyRequest> {
        self.recipients
            .iter()
            .map(|recipient| recipient.request(template, values))
            .collect()
    }
}

/// Omits the recipients, whose URLs are confidential.
impl fmt::Debug for NotifyTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifyTarget").finish_non_exhaustive()
    }
}

impl FromStr for NotifyTarget {
    type Err = InvalidNotifyUrl;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let url = parse_url(text)?;
        let service = service_of(url.scheme())?;
        let url = ServiceUrl {
            url,
            format: service.format,
        };
        if url.host().is_empty() {
            return Err(url.malformed());
        }

        if let Some(names) = service.parameters {
            let is_known = |key: &str| names.split(' ').any(|name| name.eq_ignore_ascii_case(key));
            if !url.url.query_pairs().all(|(key, _)| is_known(&key)) {
                return Err(InvalidNotifyUrl::UnknownParameter(names.replace(' ', ", ")));
            }
        }
        Ok(Self {
            recipients: (service.recipients)(&url)?,
            limit: service.limit,
        })
    }
}

/// Like kured, accepts quotes around the URL, and spaces in its parameters.
fn parse_url(text: &str) -> Result<Url, InvalidNotifyUrl> {
    let text = text.trim();
    let unquoted = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    let text = unquoted('"').or_else(|| unquoted('\'')).unwrap_or(text);

    // `Url` would join several lines.
    let (address, _) = text.split_once('?').unwrap_or((text, ""));
    if text.contains(char::is_control) || address.contains(char::is_whitespace) {
        return Err(InvalidNotifyUrl::Syntax("unexpected white space".into()));
    }
    // Without the slashes, the scheme can be the start of a token.
    if !address.contains("://") {
        return Err(InvalidNotifyUrl::Syntax("missing scheme".into()));
    }
    Url::parse(text).map_err(|e| InvalidNotifyUrl::Syntax(e.to_string()))
}

fn service_of(scheme: &str) -> Result<&'static Service, InvalidNotifyUrl> {
    let found = SERVICES.iter().find(|s| s.schemes.contains(&scheme));
    found.ok_or_else(|| {
        let supported: Vec<_> = SERVICES.iter().flat_map(|s| s.schemes).copied().collect();
        InvalidNotifyUrl::Scheme {
            scheme: scheme.to_owned(),
            supported: supported.join(", "),
        }
    })
}
