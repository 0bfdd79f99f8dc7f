//! Errors in a config file, with their positions and source lines.

use std::collections::HashMap;
use std::fmt;

use crate::k3s_keys::is_secret;
use crate::{pluralize, shorten_list};

/// The maximum number of different errors that a report shows.
pub(super) const MAX_SHOWN: usize = 50;
/// The maximum number of lines that a report lists for a repeated error.
const MAX_LISTED_LINES: usize = 5;

/// A position in a text. The line and the column start at 1. The length is in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TextSpan {
    pub line: usize,
    pub column: usize,
    pub length: usize,
}

impl TextSpan {
    /// The position for an error that concerns the entire file.
    pub const WHOLE: Self = Self {
        line: 1,
        column: 1,
        length: 0,
    };
}

/// An error at one position in a config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProblem {
    /// The line number of the error in the config file, starting at 1.
    pub line: usize,
    /// The column number of the error in the config file, in characters and starting at 1.
    pub column: usize,
    /// The message that describes the config error to the user.
    pub message: String,
    /// Advice on how to fix the config error, or `None` if there is no advice.
    pub hint: Option<String>,
    length: usize,
    /// The source line, which only the errors that a report shows have.
    snippet: Option<SourceLine>,
}

/// All errors in a config file, in line order.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct FileProblems(pub Vec<FileProblem>);

impl FileProblem {
    pub(super) fn new(at: TextSpan, message: impl Into<String>) -> Self {
        // The message can quote the input, so control characters are escaped to protect the
        // terminal. A no-break space is escaped to make it visible.
        let message = message
            .into()
            .chars()
            .map(|c| {
                if c.is_control() || (c.is_whitespace() && c != ' ') {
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
            length: at.length,
            snippet: None,
        }
    }

    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Formats the error with the file name, the position, the source line and the hint.
    fn render_in_file(&self, file: &str) -> String {
        let snippet = self
            .snippet
            .as_ref()
            .map_or_default(|s| s.render_line(self.line));
        let hint = self
            .hint
            .as_ref()
            .map_or_default(|h| format!("\n{:LINE_NUMBER_WIDTH$}   hint: {h}", ""));
        format!(
            "{file}:{}:{}: {}{snippet}{hint}",
            self.line, self.column, self.message
        )
    }
}

impl FileProblems {
    /// Sorts the errors in `source`, and adds the source lines.
    pub(super) fn new(source: &str, mut problems: Vec<FileProblem>) -> Self {
        problems.sort_by_key(|p| (p.line, p.column));
        // An invalid anchor value is reported once for each alias.
        problems.dedup();

        for group in group_by_message(&problems).iter().take(MAX_SHOWN) {
            let first = &mut problems[group[0]];
            let at = TextSpan {
                line: first.line,
                column: first.column,
                length: first.length,
            };
            first.snippet = SourceLine::new(source, at);
        }
        Self(problems)
    }

    /// Formats the errors for the user. Each error starts with the file name `file`. A repeated error
    /// appears once, with the lines of the repetitions.
    pub fn to_text(&self, file: &str) -> String {
        let groups = group_by_message(&self.0);

        let mut parts = Vec::new();
        for group in groups.iter().take(MAX_SHOWN) {
            parts.push(self.0[group[0]].render_in_file(file));

            let mut lines: Vec<String> = group
                .iter()
                .map(|index| self.0[*index].line.to_string())
                .collect();
            lines.dedup();
            if group.len() > 1 {
                parts.push(format!(
                    "{:LINE_NUMBER_WIDTH$}   note: this error occurs {} times (lines: {})",
                    "",
                    group.len(),
                    shorten_list(&lines, MAX_LISTED_LINES, ", ")
                ));
            }
        }

        let omitted: usize = groups.iter().skip(MAX_SHOWN).map(Vec::len).sum();
        if omitted > 0 {
            parts.push(format!("{file}: {}", pluralize(omitted, "more error")));
        }
        parts.join("\n")
    }
}

/// Returns the indexes of the errors with each message, in the order of the first occurrence.
fn group_by_message(problems: &[FileProblem]) -> Vec<Vec<usize>> {
    let mut groups = HashMap::<&str, Vec<usize>>::new();
    for (index, problem) in problems.iter().enumerate() {
        let group = groups.entry(problem.message.as_str()).or_default();
        group.push(index);
    }

    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort();
    groups
}

impl fmt::Display for FileProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text("cluster.yaml"))
    }
}

/// The width of the line number column in the source snippet of a config error, in characters.
const LINE_NUMBER_WIDTH: usize = 4;
/// The maximum number of characters of a source line that an error shows.
const MAX_SNIPPET_WIDTH: usize = 100;

/// A line of the config file that an error shows, with the range of characters to underline.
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

        let line: Vec<char> = redact_line(line)
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();

        let column = at.column.saturating_sub(1).min(line.len());
        let from = (column + 20).saturating_sub(MAX_SNIPPET_WIDTH);
        let shown = line.get(from..line.len().min(from + MAX_SNIPPET_WIDTH))?;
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
            "\n{number:>LINE_NUMBER_WIDTH$} | {line}\n{:LINE_NUMBER_WIDTH$} | {:start$}{}",
            "",
            "",
            "^".repeat(*length)
        )
    }
}

/// Key suffixes that indicate a secret value if followed by `:` or `=`.
const SECRET_KEY_SUFFIXES: [&str; 7] = [
    "auth",
    "token",
    "password",
    "passphrase",
    "passwd",
    "pass",
    "secret",
];

/// Suffixes of keys, k3s settings and environment variables whose values can contain credentials.
const SENSITIVE_SETTINGS: [&str; 9] = [
    "notify",
    "url",
    "urlfile",
    "secret-key",
    "access-key",
    "access_key",
    "datastore-endpoint",
    "datastore_endpoint",
    "_proxy",
];

pub(super) fn is_secret_key_name(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    SECRET_KEY_SUFFIXES.iter().any(|s| key.ends_with(s))
}

/// Truncates the line where a secret value may start. A user may have written a secret into the
/// config, and errors must not print secrets.
fn redact_line(line: &str) -> String {
    let lower = line.to_ascii_lowercase();
    // `t` is the short spelling of the k3s setting `token`.
    let short = ["-t", " t", "{t"].map(|key| value_offset(&lower, key));

    // A flag can also be separated from its value by a space.
    let flags = lower.match_indices('-').filter_map(|(at, _)| {
        let (flag, _) = lower.get(at..)?.split_once(' ')?;
        is_secret(flag.trim_start_matches('-')).then_some(at + flag.len())
    });

    match SECRET_KEY_SUFFIXES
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

/// Returns the byte offset after the first `:` or `=` that follows `key` in the line.
fn value_offset(line: &str, key: &str) -> Option<usize> {
    line.match_indices(key).find_map(|(at, _)| {
        let end = at + key.len();
        let rest = line.get(end..)?;
        let separator = rest.find(|c: char| !c.is_whitespace() && !"'\"".contains(c))?;
        rest.get(separator..)?
            .starts_with([':', '='])
            .then_some(end + separator + 1)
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
            assert_eq!(redact_line(line), shown);
        }
    }

    #[test]
    fn long_source_lines_are_truncated() {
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

    fn report_for_hosts(entry: impl Fn(u32) -> String) -> String {
        let hosts: String = (0..1000).map(entry).collect();
        let text = format!("vip: 10.0.0.10\nhosts:\n{hosts}");
        let problems = crate::ClusterSpec::parse(&text, |_| None).unwrap_err();
        problems.to_text("f")
    }

    #[test]
    fn a_typo_in_every_host_is_shown_once() {
        let report =
            report_for_hosts(|n| format!("- {{host: n{n}, role: server, lables: {{}}}}\n"));
        insta::assert_snapshot!(report, @"
        f:3:28: unknown key 'lables' in the host entry
           3 | - {host: n0, role: server, lables: {}}
             |                            ^^^^^^
               hint: did you mean 'labels'?
               note: this error occurs 1000 times (lines: 3, 4, 5, 6, 7 and 995 more)
        ");
    }

    #[test]
    fn a_report_shows_only_the_first_of_many_errors() {
        let report = report_for_hosts(|n| format!("- {{host: root@n{n}, role: server}}\n"));
        assert_eq!(report.matches("invalid host").count(), MAX_SHOWN);
        assert!(report.ends_with("f: 950 more errors"), "{report}");
    }

    proptest::proptest! {
        #[test]
        fn renders_a_problem_at_any_position(source in "(?s).{0,80}", line in 0usize..6, column in 0usize..200, length in 0usize..200) {
            let problem = FileProblem::new(TextSpan { line, column, length }, "wrong");
            let text = FileProblems::new(&source, vec![problem]).to_text("f");
            let prefix = format!("f:{line}:{column}: wrong");
            assert!(text.starts_with(&prefix));
        }
    }
}
