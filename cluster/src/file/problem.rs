//! Problems in a file, with the lines that they are in.

use std::fmt;

use crate::k3s_keys::is_secret;

/// Position in the text: line and column from 1, the length in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TextSpan {
    pub line: usize,
    pub column: usize,
    pub length: usize,
}

impl TextSpan {
    /// The text as a whole.
    pub const WHOLE: Self = Self {
        line: 1,
        column: 1,
        length: 0,
    };
}

/// One thing that is wrong in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProblem {
    /// From 1.
    pub line: usize,
    /// In characters, from 1.
    pub column: usize,
    /// Message for the user.
    pub message: String,
    /// Advice on what to do.
    pub hint: Option<String>,
    snippet: Option<SourceLine>,
}

/// All that is wrong in a file, in the order of its lines.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct FileProblems(pub Vec<FileProblem>);

impl FileProblem {
    pub(super) fn new(source: &str, at: TextSpan, message: impl Into<String>) -> Self {
        // what was read is quoted, and must not move the cursor of a terminal
        let message = message
            .into()
            .chars()
            .map(|c| {
                if c.is_control() {
                    c.escape_debug().to_string()
                } else {
                    c.to_string()
                }
            })
            .collect();
        Self {
            line: at.line,
            column: at.column,
            message,
            hint: None,
            snippet: SourceLine::new(source, at),
        }
    }

    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Text of the problem, with its place in `file`, its line and its hint.
    fn render_in_file(&self, file: &str) -> String {
        let snippet = self
            .snippet
            .as_ref()
            .map(|s| s.render_line(self.line))
            .unwrap_or_default();
        let hint = self
            .hint
            .as_ref()
            .map(|h| format!("\n{:MARGIN$}   hint: {h}", ""))
            .unwrap_or_default();
        format!(
            "{file}:{}:{}: {}{snippet}{hint}",
            self.line, self.column, self.message
        )
    }
}

impl FileProblems {
    /// All of them as text for people, the file's name before each.
    pub fn to_text(&self, file: &str) -> String {
        self.0
            .iter()
            .map(|problem| problem.render_in_file(file))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

impl fmt::Display for FileProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text("cluster.yaml"))
    }
}

/// Width in which line numbers are printed.
const MARGIN: usize = 4;
/// Longest part of a line that is shown, in characters.
const WIDTH: usize = 100;

/// A line, and what of it is meant.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SourceLine {
    line: String,
    start: usize,
    length: usize,
}

impl SourceLine {
    fn new(source: &str, at: TextSpan) -> Option<Self> {
        let line = source.split('\n').nth(at.line.checked_sub(1)?)?.trim_end();
        if line.is_empty() || at.length == 0 {
            return None;
        }
        let line: Vec<char> = without_secret(line)
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();
        let column = at.column.saturating_sub(1).min(line.len());
        let from = (column + 20).saturating_sub(WIDTH);
        let shown = line.get(from..line.len().min(from + WIDTH))?;
        let start = column - from;
        Some(Self {
            line: shown.iter().collect(),
            start,
            length: at.length.min(shown.len() - start.min(shown.len())).max(1),
        })
    }

    fn render_line(&self, number: usize) -> String {
        let Self {
            line,
            start,
            length,
        } = self;
        format!(
            "\n{number:>MARGIN$} | {line}\n{:MARGIN$} | {:start$}{}",
            "",
            "",
            "^".repeat(*length)
        )
    }
}

/// Words that name a secret, where `:` or `=` follows.
const SECRETS: [&str; 7] = [
    "auth",
    "token",
    "password",
    "passphrase",
    "passwd",
    "pass",
    "secret",
];

/// Endings of k3s settings and environment variables whose values can contain credentials.
const SENSITIVE_SETTINGS: [&str; 6] = [
    "secret-key",
    "access-key",
    "access_key",
    "datastore-endpoint",
    "datastore_endpoint",
    "_proxy",
];

/// True if a key of this name would hold a secret.
pub(super) fn names_a_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    SECRETS.iter().any(|s| key.ends_with(s))
}

/// The line up to where a secret may begin: someone may have put one in, and it must not be
/// printed.
fn without_secret(line: &str) -> String {
    let lower = line.to_ascii_lowercase();
    // `t` is the short spelling of the k3s setting `token`.
    let short = ["-t", " t", "{t"].map(|key| value_offset(&lower, key));
    // A flag can also be separated from its value by a space.
    let flags = lower.match_indices('-').filter_map(|(at, _)| {
        let (flag, _) = lower.get(at..)?.split_once(' ')?;
        is_secret(flag.trim_start_matches('-')).then_some(at + flag.len())
    });
    match SECRETS
        .iter()
        .chain(&SENSITIVE_SETTINGS)
        .filter_map(|key| value_offset(&lower, key))
        .chain(short.into_iter().flatten())
        .chain(flags)
        .min()
        .and_then(|end| line.get(..end))
    {
        Some(shown) if shown.len() < line.len() => format!("{shown} …"),
        _ => line.to_owned(),
    }
}

/// Offset just behind the first ':' or '=' that follows `key` in the line.
fn value_offset(line: &str, key: &str) -> Option<usize> {
    line.match_indices(key).find_map(|(at, _)| {
        let end = at + key.len();
        let rest = line.get(end..)?;
        let sign = rest.find(|c: char| !c.is_whitespace() && !"'\"".contains(c))?;
        rest.get(sign..)?
            .starts_with([':', '='])
            .then_some(end + sign + 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_printed() {
        for (line, shown) in [
            ("token: abc", "token: …"),
            ("  - {host: a, Token: abc}", "  - {host: a, Token: …"),
            ("\"password\" : abc", "\"password\" : …"),
            ("k3sArgs: [--token=abc]", "k3sArgs: [--token= …"),
            ("k3sArgs: [--token abc]", "k3sArgs: [--token …"),
            ("config: {t: abc}", "config: {t: …"),
            ("etcd-s3-secret-key: abc", "etcd-s3-secret-key: …"),
            ("HTTPS_PROXY: http://a:b@c", "HTTPS_PROXY: …"),
            ("tokenFile: abc", "tokenFile: abc"),
            ("token:", "token:"),
            ("authPass: abc # and token: x", "authPass: …"),
        ] {
            assert_eq!(without_secret(line), shown);
        }
    }

    #[test]
    fn long_lines_are_cut() {
        let source = format!("{}bad{}", "x".repeat(300), "y".repeat(300));
        let text = SourceLine::new(
            &source,
            TextSpan {
                line: 1,
                column: 301,
                length: 3,
            },
        )
        .unwrap()
        .render_line(1);
        let mut lines = text.trim_start().lines();
        let (line, caret) = (lines.next().unwrap(), lines.next().unwrap());
        let at = caret.find('^').unwrap() - caret.find('|').unwrap() + line.find('|').unwrap();
        assert_eq!(&line[at..at + 3], "bad");
        assert!(line.len() < 120 && caret.ends_with(" ^^^"), "{text}");
    }

    proptest::proptest! {
        #[test]
        fn any_place_in_any_text(source in "(?s).{0,80}", line in 0usize..6, column in 0usize..200, length in 0usize..200) {
            let problem = FileProblem::new(&source, TextSpan { line, column, length }, "wrong");
            let text = FileProblems(vec![problem]).to_text("f");
            let prefix = format!("f:{line}:{column}: wrong");
            assert!(text.starts_with(&prefix));
        }
    }
}
