//! The HTTP request of a notification, with and without its message.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};
use serde_json::{Map, Value, json};
use url::Url;

use crate::values::notify_template::{NotifyTemplate, NotifyValues};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotifyRequest {
    pub method: Method,
    /// A user and a password in the URL are for basic authentication, unless `headers` has an
    /// `Authorization` header.
    pub url: Url,
    pub headers: HeaderMap,
    pub body: String,
}

/// The place of the text in a request body.
#[derive(Debug, Clone)]
pub(super) enum Payload {
    /// The body is the text.
    Text,
    /// The text is the field `name` of a JSON object with the other `fields`.
    Field {
        name: String,
        fields: Map<String, Value>,
    },
    /// The text is the description of the only `embed` of a Discord message with the other `fields`.
    Embed {
        embed: Map<String, Value>,
        fields: Map<String, Value>,
    },
}

/// The part of a request that `notify.template` replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateScope {
    Text,
    Body,
    /// The body if the template is a JSON object, and otherwise the text.
    BodyIfObject,
}

/// The request to one recipient, without the message.
#[derive(Debug, Clone)]
pub(super) struct Recipient {
    pub(super) method: Method,
    pub(super) url: Url,
    pub(super) headers: HeaderMap,
    pub(super) payload: Payload,
    pub(super) template_scope: TemplateScope,
    /// A line before the text.
    pub(super) title: Option<String>,
}

impl Recipient {
    /// Returns a recipient of POST requests with the content type of JSON.
    pub(super) fn new(url: Url, payload: Payload) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Self {
            method: Method::POST,
            url,
            headers,
            payload,
            template_scope: TemplateScope::Text,
            title: None,
        }
    }

    pub(super) fn request(
        &self,
        template: Option<&NotifyTemplate>,
        values: NotifyValues<'_>,
    ) -> NotifyRequest {
        NotifyRequest {
            method: self.method.clone(),
            url: self.url.clone(),
            headers: self.headers.clone(),
            body: self.body(template, values),
        }
    }

    pub(super) fn body(
        &self,
        template: Option<&NotifyTemplate>,
        values: NotifyValues<'_>,
    ) -> String {
        let Some(template) = template else {
            return self.body_with(values.message);
        };

        let json = template.render_json(values);
        let is_body = match self.template_scope {
            TemplateScope::Text => false,
            TemplateScope::Body => true,
            TemplateScope::BodyIfObject => {
                matches!(serde_json::from_str(&json), Ok(Value::Object(_)))
            }
        };
        if is_body {
            json
        } else {
            self.body_with(&template.render_text(values))
        }
    }

    fn body_with(&self, text: &str) -> String {
        let text = match &self.title {
            Some(title) => format!("{title}\n{text}"),
            None => text.to_owned(),
        };
        let with = |fields: &Map<String, Value>, name: &str, value: Value| {
            let mut fields = fields.clone();
            fields.insert(name.to_owned(), value);
            Value::Object(fields)
        };

        match &self.payload {
            Payload::Text => text,
            Payload::Field { name, fields } => with(fields, name, text.into()).to_string(),
            Payload::Embed { embed, fields } => {
                let embed = with(embed, "description", text.into());
                with(fields, "embeds", json!([embed])).to_string()
            }
        }
    }
}
