//! Reads and edits the environment files of systemd units.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use cluster::Role;
use engine::{FileContent, FileStep};

use crate::{K3sFlags, fixed_paths};

/// The environment variable for the agent token, which must be the same on all servers. If the
/// variable is unset, agent nodes join with the server token, so every agent node stores the server
/// token.
pub const AGENT_TOKEN: &str = "K3S_AGENT_TOKEN";

/// The environment file of a systemd unit. An edit preserves all unrelated lines.
///
/// Values follow the syntax of `EnvironmentFile` in `systemd.exec(5)`. A value with whitespace or
/// quotes is written in double quotes, inside which a backslash escapes the next character.
///
/// # Examples
/// ```
/// use k3s::EnvFile;
///
/// let mut file = EnvFile::parse("# Tuning\nGOGC=100\n");
/// assert_eq!(file.get("GOGC").as_deref(), Some("100"));
///
/// file.set("GOGC", "50");
/// assert_eq!(file.text(), "# Tuning\nGOGC=50\n");
/// assert_eq!(EnvFile::mask("K3S_TOKEN=s3cret"), "K3S_TOKEN=(redacted)");
/// ```
#[derive(Debug, Clone, Default)]
pub struct EnvFile(Vec<String>);

impl EnvFile {
    /// Parses the content of an environment file.
    pub fn parse(text: &str) -> Self {
        // systemd also treats each '\r' as the end of a line.
        let lines = text.lines().map(|line| line.trim_end_matches('\r'));
        Self(lines.map(str::to_owned).collect())
    }

    /// Reads the environment file of a managed unit. The result is empty if the file is missing.
    pub fn of_unit(role: Role) -> Self {
        Self::parse(&std::fs::read_to_string(fixed_paths::env(role)).unwrap_or_default())
    }

    /// Returns the step that edits the environment file of the k3s unit for `role`. `edit` receives
    /// the current text, or `None` if the file is missing, and returns the new text. Secrets are
    /// redacted in the diff.
    pub(crate) fn edit_step(
        role: Role,
        edit: impl Fn(Option<&str>) -> String + 'static,
    ) -> FileStep {
        let mut step = FileStep::new(fixed_paths::env(role), "")
            .with_mode(0o600)
            .with_mask(Self::mask);
        step.content = FileContent::Edited(Box::new(move |current| Ok(edit(current))));
        step
    }

    /// Returns the k3s flags in `K3S_EXTRA_FLAGS`.
    pub fn flags(&self) -> K3sFlags {
        self.get(FLAGS)
            .map(|flags| K3sFlags::parse(&flags))
            .unwrap_or_default()
    }

    /// Sets `K3S_EXTRA_FLAGS` to the given k3s flags.
    pub fn set_flags(&mut self, flags: &K3sFlags) {
        self.set(FLAGS, &flags.to_string());
    }

    /// Returns the value of a variable, or `None` if the variable is not set. As in systemd, the
    /// last assignment takes precedence.
    pub fn get(&self, key: &str) -> Option<String> {
        self.0.iter().rev().find_map(|l| value_of(l, key))
    }

    /// Returns all variables as systemd reads them, including values that span several lines.
    /// Comments and lines without a valid variable name are skipped.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let text = self.text();
        let mut variables = BTreeMap::new();
        let mut rest = text.as_str();
        while let Some((line, following)) = rest.split_once('\n') {
            let is_comment = line.trim_start().starts_with(['#', ';']);
            let Some((name, _)) = line.split_once('=').filter(|_| !is_comment) else {
                rest = following;
                continue;
            };
            let (value, tail) = take_value(&rest[name.len() + 1..]);
            let name = name.trim();
            if name.starts_with(|c: char| !c.is_ascii_digit())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            {
                variables.insert(name.to_owned(), value);
            }
            rest = tail;
        }
        variables
    }

    /// Sets a variable by replacing its last assignment or by appending a line. Removes earlier
    /// assignments of the variable, which have no effect.
    pub fn set(&mut self, key: &str, value: &str) {
        let plain = !value.is_empty()
            && !value.contains(|c: char| c.is_whitespace() || "\"'\\".contains(c));
        let line = if plain {
            format!("{key}={value}")
        } else {
            format!(
                "{key}=\"{}\"",
                value.replace('\\', r"\\").replace('"', "\\\"")
            )
        };
        if self.get(key).as_deref() == Some(value)
            && self.0.iter().filter(|l| value_of(l, key).is_some()).count() == 1
        {
            return;
        }
        let last = self.0.iter().rposition(|l| value_of(l, key).is_some());
        match last {
            Some(n) => self.0[n].clone_from(&line),
            None => self.0.push(line.clone()),
        }
        let mut n = 0;
        let keep = last.unwrap_or(self.0.len() - 1);
        self.0.retain(|l| {
            let is_kept = n == keep || value_of(l, key).is_none();
            n += 1;
            is_kept
        });
    }

    /// Removes all assignments of a variable.
    pub fn unset(&mut self, key: &str) {
        self.0.retain(|l| value_of(l, key).is_none());
    }

    /// Returns the content of the environment file.
    pub fn text(&self) -> String {
        self.0.iter().fold(String::new(), |mut s, l| {
            let _ = writeln!(s, "{l}");
            s
        })
    }

    /// Redacts the value of a secret variable, or the passwords in URLs, in one line of an
    /// environment file.
    pub fn mask(line: &str) -> String {
        const SECRET: [&str; 6] = ["TOKEN", "PASS", "SECRET", "KEY", "AUTH", "ENDPOINT"];
        match line.split_once('=') {
            Some((key, _)) if SECRET.iter().any(|word| key.contains(word)) => {
                format!("{key}=(redacted)")
            }
            _ => mask_addresses(line),
        }
    }
}

/// Redacts the password in each URL of the form `http://user:password@proxy`.
fn mask_addresses(line: &str) -> String {
    let mut parts = line.split("://");
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        masked.push_str("://");
        let end = part
            .find(|c: char| c == '/' || c.is_whitespace())
            .unwrap_or(part.len());
        let (authority, rest) = part.split_at(end);
        match authority.rsplit_once('@') {
            Some((user, host)) if user.contains(':') => {
                let user = user.split(':').next().unwrap_or_default();
                masked.extend([user, ":(redacted)@", host]);
            }
            _ => masked.push_str(authority),
        }
        masked.push_str(rest);
    }
    masked
}

/// The environment variable whose value smartup's systemd unit passes to k3s as command-line flags.
const FLAGS: &str = "K3S_EXTRA_FLAGS";

/// Reads the value at the start of `text`, up to the first line break that is neither quoted nor
/// escaped. Returns the value and the text after that line break.
fn take_value(text: &str) -> (String, &str) {
    let mut value = String::new();
    // The length of `value` without unquoted trailing whitespace.
    let mut length = 0;
    let mut quote = None;
    // After the first unquoted character, quotes have no special meaning.
    let mut is_bare = false;
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        match (quote, c) {
            (None, '\n') => break,
            (None, ' ' | '\t') => {
                value.extend(is_bare.then_some(c));
                continue;
            }
            (None, '"' | '\'') if !is_bare => quote = Some(c),
            (Some(open), _) if open == c => quote = None,
            (None | Some('"'), '\\') => {
                is_bare = quote.is_none();
                match characters.next() {
                    None | Some('\n') => {}
                    Some(next) if is_bare || "\"\\`$".contains(next) => value.push(next),
                    Some(next) => value.extend([c, next]),
                }
            }
            _ => {
                is_bare = quote.is_none();
                value.push(c);
            }
        }
        length = value.len();
    }
    value.truncate(length);
    (value, characters.as_str())
}

fn value_of(line: &str, key: &str) -> Option<String> {
    let rest = line
        .trim_start()
        .strip_prefix(key)?
        .strip_prefix('=')?
        .trim();
    match strip_quotes(rest, '\'') {
        Some(verbatim) => Some(verbatim.to_owned()),
        None => Some(unescape_value(strip_quotes(rest, '"').unwrap_or(rest))),
    }
}

/// Returns `text` without the enclosing `quote` characters, or `None` if the text is not quoted.
fn strip_quotes(text: &str, quote: char) -> Option<&str> {
    text.strip_prefix(quote)?.strip_suffix(quote)
}

fn unescape_value(text: &str) -> String {
    let mut plain = String::new();
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        plain.extend(if c == '\\' {
            characters.next()
        } else {
            Some(c)
        });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editing_a_file_with_carriage_returns_is_idempotent() {
        let mut once = EnvFile::parse("A=b\r\r\nC=d\r\n");
        once.set("K3S_TOKEN", "new");
        assert_eq!(once.text(), "A=b\nC=d\nK3S_TOKEN=new\n");
        assert_eq!(EnvFile::parse(&once.text()).text(), once.text());
    }

    #[test]
    fn an_edit_preserves_other_lines() {
        let mut f = EnvFile::parse(
            "# mine\nHTTP_PROXY=http://proxy\nK3S_TOKEN=old\nK3S_EXTRA_FLAGS=\"--cluster-init\"\n",
        );
        f.set("K3S_TOKEN", "new");
        f.set("K3S_URL", "https://10.0.0.10:9443");
        f.set("K3S_EXTRA_FLAGS", "--cluster-init --node-ip=10.0.0.1");
        assert_eq!(
            f.text(),
            "# mine\nHTTP_PROXY=http://proxy\nK3S_TOKEN=new\nK3S_EXTRA_FLAGS=\"--cluster-init --node-ip=10.0.0.1\"\nK3S_URL=https://10.0.0.10:9443\n"
        );
    }

    #[test]
    fn the_last_duplicate_assignment_takes_precedence() {
        // Running `echo … >>` twice, as in Virtuozzo's manual, assigns the variable twice. The last
        // assignment takes precedence.
        let mut f =
            EnvFile::parse("K3S_TOKEN=one\nK3S_TOKEN=two\nK3S_EXTRA_FLAGS=\"--cluster-init\"\n");
        assert_eq!(f.get("K3S_TOKEN").unwrap(), "two");
        assert_eq!(f.get("K3S_EXTRA_FLAGS").unwrap(), "--cluster-init");
        f.set("K3S_TOKEN", "two");
        assert_eq!(
            f.text(),
            "K3S_TOKEN=two\nK3S_EXTRA_FLAGS=\"--cluster-init\"\n"
        );
        assert_eq!(f.get("K3S"), None);
    }

    #[test]
    fn setting_the_current_value_keeps_the_text() {
        let text = "K3S_TOKEN='a'\n";
        let mut f = EnvFile::parse(text);
        f.set("K3S_TOKEN", "a");
        assert_eq!(f.text(), text);
    }

    #[test]
    fn special_characters_in_values_round_trip() {
        for value in [
            "",
            "a b",
            r#"--a="b c" --d='e'"#,
            r"a\b",
            r#"\""#,
            "100 % $HOME #x",
            "'",
        ] {
            let mut env = EnvFile::parse("K3S_TOKEN=x");
            env.set("A", value);
            assert_eq!(env.get("A").as_deref(), Some(value), "{}", env.text());
            assert_eq!(env.variables()["A"], value);
        }
    }

    #[test]
    fn variables_are_read_as_systemd_reads_them() {
        let text = r#"# A='comment
; B=comment
export C=ignored
D=first
 D = it's  last
E="--a \
--b=\"c\" \d"
F='one
two'
G=
"#;
        let variables = EnvFile::parse(text).variables();
        let found: Vec<(&str, &str)> = variables
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                ("D", "it's  last"),
                ("E", r#"--a --b="c" \d"#),
                ("F", "one\ntwo"),
                ("G", "")
            ]
        );
    }

    #[test]
    fn masks_tokens() {
        assert_eq!(EnvFile::mask("K3S_TOKEN=abc"), "K3S_TOKEN=(redacted)");
        assert_eq!(EnvFile::mask("K3S_URL=abc"), "K3S_URL=abc");
        assert_eq!(
            EnvFile::mask("HTTPS_PROXY=http://me:s3c:ret@proxy:3128/ NO=https://a@b"),
            "HTTPS_PROXY=http://me:(redacted)@proxy:3128/ NO=https://a@b"
        );
    }
}
