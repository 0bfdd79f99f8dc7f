//! Redacts secrets from text. Known secrets are matched by value, and all other secrets by pattern.
//! This module performs no I/O.

use std::collections::BTreeSet;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use regex::Regex;

use crate::{Context as _, Result};

const REDACTED: &str = "(redacted)";
/// The minimum length in bytes of a secret that is redacted wherever the value occurs. A shorter
/// value also occurs inside harmless words, and the gaps in those words would reveal the value. A
/// short value is still redacted if the value follows its key.
const MIN_SECRET_LEN: usize = 6;

/// The regular expression for the end of a key name, such as `token` or `password`, that marks the
/// value of the key as a secret.
const NAME: &str = "(?i-u:token|secret|pass(?:word|wd|phrase)?|credentials?|auth|\
                    [a-z_-]key(?:[_-]?(?:id|data))?|pwd|datastore[_-]endpoint)";
/// The regular expression that captures the secret value after a key: in escaped quotes, in double
/// quotes, in single quotes, or without quotes.
const VALUE: &str = r#"(?:\\"(.+?)\\"|"((?:[^"\\\n]|\\.)+)"|'([^'\n]+)'|((?:[^\s"\\]|\\[^"\s])+))"#;
/// The patterns that detect a secret by context or by format. The capture group is the secret.
const PATTERNS: [&str; 12] = [
    // A variable in an environment file, up to the end of the line.
    r#"(?m)^[ \t]*(?:export )?[A-Z0-9_]*(?:TOKEN|PASS|SECRET|KEY|AUTH)[A-Z0-9_]*=["']?(.+?)["']?$"#,
    // The user and password in a URL.
    r#"://([^\s/"]+)@"#,
    // The user and password in a proxy address, where the scheme is optional.
    r#"(?i-u:proxy)=["']?(?:[a-z0-9]+://)?(\S+)@"#,
    // The signature in a signed URL.
    r#"(?i-u:signature|[?&](?:sig|key))=([^\s&"]+)"#,
    // The path of a monitoring URL, which a proxy may use as a password.
    r#"(?:prometheus|alertmanager)Url": "[a-z]+://[^/"]+/([^"]+)"#,
    r#"(?:Bearer|(?i-u:authorization)[": ]+[A-Za-z]+) +([^\s"]+)"#,
    // k3s tokens, Kubernetes bootstrap tokens and smartup join tokens.
    r#"K10[0-9a-f]{64}::([^\s"]+)"#,
    r"(?-u:\b)([a-z0-9]{6}\.[a-z0-9]{16})(?-u:\b)",
    r"(smartup1\.[A-Za-z0-9_-]+)",
    // JSON Web Tokens and age secret keys.
    r"(eyJ[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*|AGE-SECRET-KEY-1[0-9A-Z]+)",
    // PEM private keys, and base64-encoded PEM data as used in kubeconfigs.
    r"(?s)(-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z))",
    r"(LS0tLS1CRUdJTi[A-Za-z0-9+/=]+)",
];

/// The prefixes after which a value matches a secret pattern but is not a secret.
const HARMLESS_NAMES: [&str; 5] = [
    "ssh://",
    "hostKey\": ",
    "_FILE=",
    "config-secret=",
    "config-secret\": ",
];
/// The words that are not secrets after a colon: JSON literals, and the first words of error
/// causes, as in `cannot read the token: permission denied`.
const HARMLESS_WORDS: [&str; 15] = [
    "null",
    "true",
    "false",
    "{",
    "[",
    "failed",
    "error",
    "permission",
    "open",
    "invalid",
    "no",
    "not",
    "context",
    "connection",
    "Get",
];

/// A text filter that replaces secrets with a placeholder. The filter finds secrets by pattern and
/// by known value.
pub struct Redactor {
    patterns: Vec<Regex>,
    known: BTreeSet<String>,
}

impl Redactor {
    /// Creates a redactor that has the built-in patterns and no known secret values.
    ///
    /// # Errors
    /// Fails if a built-in pattern is not a valid regular expression.
    pub fn new() -> Result<Self> {
        let named = [
            format!(r#"{NAME}\\?["']?[ \t]*[:=][ \t]*{VALUE}"#),
            // Matches a flag and its value as separate words or list items, and keepalived's
            // `auth_pass`.
            format!(r#"(?:--[a-z0-9-]*{NAME}|auth_pass)(?:[ \t]+|\\?",\s*){VALUE}"#),
        ];
        let patterns = named
            .iter()
            .map(String::as_str)
            .chain(PATTERNS)
            .map(Regex::new)
            .collect::<Result<_, _>>();
        Ok(Self {
            patterns: patterns.context("internal error: invalid redaction pattern")?,
            known: BTreeSet::new(),
        })
    }

    /// Registers a secret for redaction in plain, JSON-escaped and base64 form. If the secret has
    /// the form `user:password`, the password is also registered separately.
    pub fn learn_secret(&mut self, secret: &str) {
        let secret = secret.trim();
        let unescaped =
            serde_json::from_str::<String>(&format!("\"{secret}\"")).unwrap_or_default();
        let password = secret.rsplit(':').next().unwrap_or_default();
        for value in [secret, &unescaped, password] {
            if value.len() >= MIN_SECRET_LEN {
                let escaped = value.replace('\\', r"\\").replace('"', "\\\"");
                // The base64 encoding of complete 3-byte groups does not depend on the following
                // bytes.
                let groups = &value.as_bytes()[..value.len() / 3 * 3];
                self.known.extend([
                    value.into(),
                    escaped,
                    STANDARD_NO_PAD.encode(value),
                    STANDARD_NO_PAD.encode(groups),
                ]);
            }
        }
    }

    /// Registers every secret that the patterns find in the text of a configuration file.
    pub fn learn_from(&mut self, configuration: &str) {
        for range in self.find_matches(configuration) {
            self.learn_secret(&configuration[range]);
        }
    }

    /// Returns the text with secrets replaced, and with all control characters except newline and
    /// tab removed.
    pub fn redact(&self, text: &str) -> String {
        let text = text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "");

        // Matches can overlap, so all matches are collected before any match is replaced.
        let mut found = self.find_matches(&text);
        let known = self
            .known
            .iter()
            .flat_map(|secret| text.match_indices(secret));
        found.extend(known.map(|(at, secret)| at..at + secret.len()));
        found.sort_by_key(|range| range.start);

        let mut redacted = String::new();
        let mut position = 0;
        for range in found {
            if range.start >= position {
                redacted.extend([&text[position..range.start], REDACTED]);
            }
            position = position.max(range.end);
        }
        redacted + &text[position..]
    }

    fn find_matches(&self, text: &str) -> Vec<Range<usize>> {
        self.patterns
            .iter()
            .flat_map(|pattern| pattern.captures_iter(text))
            .filter_map(|groups| groups.iter().skip(1).flatten().next())
            .filter(|value| !is_harmless(&text[..value.start()], value.as_str()))
            .map(|value| value.range())
            .collect()
    }
}

fn is_harmless(before: &str, value: &str) -> bool {
    let name = before.trim_end_matches(['"', '\'']);
    let has_password = name.ends_with("://") && value.contains(':');
    (HARMLESS_NAMES
        .iter()
        .any(|harmless| name.ends_with(harmless))
        && !has_password)
        || matches!(value, "true" | "false")
        || (before.ends_with(": ") && HARMLESS_WORDS.contains(&value.trim_end_matches(',')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn redacts_unknown_secrets_by_pattern() {
        let redactor = Redactor::new().unwrap();
        for text in [
            "K3S_TOKEN=PLANTED",
            "HTTPS_PROXY=me:PLANTED/PLANTED@proxy:3128",
            "ssh://me:PLANTED@nas DB_PWD=PLANTED",
            "DB_PASSWORD_OF_ROOT=\"two PLANTED words\"",
            "FLAGS=\"--etcd-s3-secret-key=PLANTED --agent-token PLANTED\"",
            "--datastore-endpoint='host=db PLANTED'",
            r#"["--token","PLANTED"]"#,
            r#"{"password": "a \"quoted\" PLANTED"}"#,
            r#"msg="{\"apiKey\":\"a PLANTED\"}""#,
            "    auth_pass PLANTED",
            "proxy http://me:p@PLANTED@proxy:3128/",
            "https://s3/x?X-Amz-Signature=PLANTED&b=c",
            r#""prometheusUrl": "https://metrics/PLANTED""#,
            "Authorization: Basic PLANTED",
            &format!("joined with K10{}::server:PLANTED", "0".repeat(64)),
            "abcdef.planted012345678 has expired",
            "smartup1.PLANTED eyJPLANTED.PLANTED.PLANTED AGE-SECRET-KEY-1PLANTED",
            "-----BEGIN EC PRIVATE KEY-----\nh1 k3s: PLANTED\n-----END EC PRIVATE KEY-----",
            "-----BEGIN PRIVATE KEY-----\nPLANTED, and no end",
        ] {
            let redacted = redactor.redact(text);
            assert!(!redacted.to_uppercase().contains("PLANTED"), "{redacted}");
        }
    }

    #[test]
    fn keeps_text_without_secrets() {
        let redactor = Redactor::new().unwrap();
        for text in [
            "K3S_URL=https://10.0.0.10:9443",
            "--anonymous-auth=false --secrets-encryption --token-file=/etc/k3s/token --disable=traefik",
            r#"{"key": "node.kubernetes.io/unreachable", "auth_pass": null, "a": 1}"#,
            "failed to read the token: permission denied",
            "K3S_TOKEN_FILE=/etc/k3s/token",
            r#"{"url": "ssh://backup@nas/srv", "hostKey": "SHA256:abc"}"#,
        ] {
            assert_eq!(redactor.redact(text), text);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn redacts_a_configured_password_from_any_log(
            password in "[!-~][ -~ä]{10,30}[!-~]", before in ".{0,20}", after in ".{0,20}",
        ) {
            let mut redactor = Redactor::new().unwrap();
            redactor.learn_from(&serde_json::json!({ "password": password }).to_string());
            for form in [STANDARD_NO_PAD.encode(&password), password] {
                let redacted = redactor.redact(&format!("{before}{form}{after}"));
                prop_assert!(!redacted.contains(&form), "{}", redacted);
            }
        }
    }
}
