//! The parts and the parameters of a shoutrrr service URL.

use percent_encoding::percent_decode_str;
use url::{Position, Url};

/// The reason why the URL for notifications is unusable. The message continues the words "the URL", and
/// quotes only the scheme, because the URL is confidential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNotifyUrl {
    #[error("is not a single URL: {0}")]
    Syntax(String),
    #[error(
        "has the unsupported scheme {scheme} (use one of {supported}, and set notify.template if \
         the service needs another payload)"
    )]
    Scheme { scheme: String, supported: String },
    #[error("does not have the format {0}")]
    Format(&'static str),
    #[error("has an unknown parameter (use {0})")]
    UnknownParameter(String),
    #[error("has an invalid value for the parameter {0}")]
    Value(&'static str),
    #[error(
        "sets a template other than json, which is not supported (use notify.template instead)"
    )]
    Template,
}

pub(super) struct ServiceUrl {
    pub(super) url: Url,
    /// The syntax of the service's URLs, for error messages.
    pub(super) format: &'static str,
}

impl ServiceUrl {
    pub(super) fn malformed(&self) -> InvalidNotifyUrl {
        InvalidNotifyUrl::Format(self.format)
    }

    pub(super) fn user(&self) -> String {
        percent_decoded(self.url.username())
    }

    pub(super) fn password(&self) -> Option<String> {
        self.url.password().map(percent_decoded)
    }

    pub(super) fn host(&self) -> String {
        percent_decoded(self.url.host_str().unwrap_or_default())
    }

    pub(super) fn path(&self) -> Vec<&str> {
        let parts = self.url.path().split('/');
        parts.filter(|part| !part.is_empty()).collect()
    }

    /// Returns the value of the first parameter that has one of `names` in any case, unless that value
    /// is empty.
    pub(super) fn parameter(&self, names: &[&str]) -> Option<String> {
        let (_, value) = self
            .url
            .query_pairs()
            .find(|(key, _)| names.iter().any(|name| key.eq_ignore_ascii_case(name)))?;
        (!value.is_empty()).then(|| value.into_owned())
    }

    pub(super) fn flag(&self, name: &'static str, default: bool) -> Result<bool, InvalidNotifyUrl> {
        self.parameter(&[name])
            .map_or(Ok(default), |value| parse_flag(name, &value))
    }

    pub(super) fn parse(&self, url: &str) -> Result<Url, InvalidNotifyUrl> {
        Url::parse(url).map_err(|_| self.malformed())
    }

    /// Returns the URL with another scheme and without its parameters. The credentials remain.
    pub(super) fn with_scheme(&self, scheme: &str) -> Result<Url, InvalidNotifyUrl> {
        let rest = &self.url[Position::BeforeUsername..Position::AfterPath];
        self.parse(&format!("{scheme}://{rest}"))
    }
}

pub(super) fn parse_flag(name: &'static str, value: &str) -> Result<bool, InvalidNotifyUrl> {
    match value.to_ascii_lowercase().as_str() {
        "yes" | "y" | "true" | "1" | "on" => Ok(true),
        "no" | "n" | "false" | "0" | "off" => Ok(false),
        _ => Err(InvalidNotifyUrl::Value(name)),
    }
}

fn percent_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
