//! User-defined templates for notifications, with a fixed set of placeholders.

use config::InvalidInput;

use crate::values::string_type::text_type;

/// Maximum length of a notification template, in characters.
const MAX_LENGTH: usize = 8192;
/// Opening delimiters of statements and comments, which a notification template must not contain.
const UNSUPPORTED_DELIMITERS: [&str; 2] = ["{%", "{#"];

/// Notification template with the placeholders `{{ cluster }}`, `{{ event }}` and `{{ message }}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotifyTemplate {
    text: String,
    parts: Vec<TemplatePart>,
}

#[derive(Debug, Clone, Copy)]
pub struct NotifyValues<'a> {
    pub cluster: &'a str,
    /// Kind of the notification: `summary`, `action`, `ban` or `test`.
    pub event: &'a str,
    /// Complete text of the notification, which can have several lines.
    pub message: &'a str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    /// A placeholder in a notification template, such as `{{ cluster }}`. If `safe` is true, the value
    /// is never escaped.
    Value {
        name: ValueName,
        safe: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ValueName {
    Cluster,
    Event,
    Message,
}

impl NotifyTemplate {
    /// Renders the template and escapes each value for use inside a JSON string. Placeholders with
    /// the `| safe` filter are not escaped.
    pub fn render_json(&self, values: NotifyValues<'_>) -> String {
        self.render(values, escape_json)
    }

    /// Renders the notification template without escaping the values of the placeholders.
    pub fn render_text(&self, values: NotifyValues<'_>) -> String {
        self.render(values, str::to_owned)
    }

    fn render(&self, values: NotifyValues<'_>, escape: impl Fn(&str) -> String) -> String {
        self.parts
            .iter()
            .map(|part| match part {
                TemplatePart::Text(text) => text.clone(),
                TemplatePart::Value { name, safe: true } => name.value_of(values).to_owned(),
                TemplatePart::Value { name, safe: false } => escape(name.value_of(values)),
            })
            .collect()
    }
}

impl ValueName {
    fn value_of(self, values: NotifyValues<'_>) -> &str {
        match self {
            Self::Cluster => values.cluster,
            Self::Event => values.event,
            Self::Message => values.message,
        }
    }
}

impl TemplatePart {
    /// Parses the text between `{{` and `}}`. Returns `None` for an unknown placeholder or filter.
    fn parse_value(inner: &str) -> Option<Self> {
        let (name, safe) = match inner.split_once('|') {
            Some((name, filter)) if filter.trim() == "safe" => (name, true),
            Some(_) => return None,
            None => (inner, false),
        };
        let name = match name.trim() {
            "cluster" => ValueName::Cluster,
            "event" => ValueName::Event,
            "message" => ValueName::Message,
            _ => return None,
        };
        Some(Self::Value { name, safe })
    }
}

/// Escapes `text` for use inside a JSON string. The result has no surrounding quotes.
fn escape_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    let inner = quoted.strip_prefix('"').and_then(|t| t.strip_suffix('"'));
    inner.unwrap_or_default().to_owned()
}

impl std::str::FromStr for NotifyTemplate {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |piece: &str, reason: &str| InvalidInput::new("template", piece, reason);
        if s.is_empty() || s.chars().count() > MAX_LENGTH {
            return Err(invalid("", "must have 1 to 8192 characters"));
        }
        if let Some(found) = UNSUPPORTED_DELIMITERS
            .iter()
            .find(|delimiter| s.contains(**delimiter))
        {
            return Err(invalid(found, "statements and comments are not supported"));
        }

        let mut parts = Vec::new();
        let mut rest = s;
        while let Some((text, after)) = rest.split_once("{{") {
            let (inner, next) = after
                .split_once("}}")
                .ok_or_else(|| invalid("{{", "the closing }} is missing"))?;
            let value = TemplatePart::parse_value(inner).ok_or_else(|| {
                let piece = format!("{{{{{inner}}}}}");
                invalid(
                    &piece,
                    "must be {{ cluster }}, {{ event }} or {{ message }}, \
                     optionally with the filter | safe",
                )
            })?;
            parts.extend([TemplatePart::Text(text.to_owned()), value]);
            rest = next;
        }

        parts.push(TemplatePart::Text(rest.to_owned()));
        Ok(Self {
            text: s.to_owned(),
            parts,
        })
    }
}

impl std::fmt::Display for NotifyTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&self.text)
    }
}

text_type!(NotifyTemplate, {
    "type": "string",
    "minLength": 1,
    "maxLength": 8192,
    "description": "Template for the body of a notification.",
});

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: NotifyValues<'_> = NotifyValues {
        cluster: "h1",
        event: "failed",
        message: "\"web\"\nis kept by {{ cluster }}",
    };

    fn template(text: &str) -> NotifyTemplate {
        text.parse().unwrap()
    }

    #[test]
    fn escapes_values_for_json() {
        let text = r#"{"a":{"text": "{{ cluster }}: {{message}}", "what": "{{ event }}"}}"#;
        assert_eq!(
            template(text).render_json(VALUES),
            r#"{"a":{"text": "h1: \"web\"\nis kept by {{ cluster }}", "what": "failed"}}"#
        );
        assert_eq!(template(text).to_string(), text);
        assert_eq!(
            template("{{ message | safe }}").render_json(VALUES),
            VALUES.message
        );
        assert_eq!(
            template("{{ cluster }}: {{ message }}").render_text(VALUES),
            "h1: \"web\"\nis kept by {{ cluster }}"
        );
    }

    #[test]
    fn errors_name_the_unsupported_syntax() {
        let errors = [
            "{{ clusters }}",
            "{{ cluster | upper }}",
            "{{ cluster",
            "{% for a in range(end=99999999) %}x{% endfor %}",
            "{# who #}{{ cluster }}",
            "",
        ]
        .map(|text| text.parse::<NotifyTemplate>().unwrap_err().to_string());
        insta::assert_snapshot!(errors.join("\n"), @"
        invalid template '{{ clusters }}': must be {{ cluster }}, {{ event }} or {{ message }}, optionally with the filter | safe
        invalid template '{{ cluster | upper }}': must be {{ cluster }}, {{ event }} or {{ message }}, optionally with the filter | safe
        invalid template '{{': the closing }} is missing
        invalid template '{%': statements and comments are not supported
        invalid template '{#': statements and comments are not supported
        invalid template '': must have 1 to 8192 characters
        ");
    }
}
