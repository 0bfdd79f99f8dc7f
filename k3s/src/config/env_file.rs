//! Reads and edits the environment files of systemd units.

use std::collections::BTreeMap;

use config::Role;
use system::{FileContent, FileStep, Machine, Result};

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
pub struct EnvFile {
    /// The assignments and the other lines, without the final line break. An assignment can span
    /// several lines.
    entries: Vec<String>,
}

impl EnvFile {
    pub fn parse(text: &str) -> Self {
        // systemd also treats each '\r' as the end of a line.
        let text: String = text
            .lines()
            .map(|line| line.trim_end_matches('\r'))
            .flat_map(|line| [line, "\n"])
            .collect();
        let mut entries = Vec::new();
        let mut rest = text.as_str();
        while !rest.is_empty() {
            let (entry, following) = take_entry(rest);
            entries.push(entry.to_owned());
            rest = following;
        }
        Self { entries }
    }

    /// Reads the environment file of a managed unit. The result is empty if the file is missing.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn of_unit(machine: &Machine, role: Role) -> Result<Self> {
        let text = machine.fs.read_text(fixed_paths::env(role))?;
        Ok(Self::parse(&text.unwrap_or_default()))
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

    pub fn flags(&self) -> K3sFlags {
        self.get(FLAGS)
            .map_or_default(|flags| K3sFlags::parse(&flags))
    }

    pub fn set_flags(&mut self, flags: &K3sFlags) {
        self.set(FLAGS, &flags.to_string());
    }

    /// Returns the value of a variable, or `None` if the variable is not set. As in systemd, the
    /// last assignment takes precedence.
    pub fn get(&self, key: &str) -> Option<String> {
        self.entries
            .iter()
            .rev()
            .find_map(|entry| value_of(entry, key))
    }

    /// Returns all variables as systemd reads them, including values that span several lines.
    /// Comments and lines without a valid variable name are skipped.
    pub fn variables(&self) -> BTreeMap<String, String> {
        self.entries
            .iter()
            .filter_map(|entry| split_assignment(entry))
            .filter(|(name, _)| {
                name.starts_with(|c: char| !c.is_ascii_digit())
                    && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            })
            .map(|(name, rest)| (name.to_owned(), take_value(rest).0))
            .collect()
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

        let current = self.entries.iter().filter_map(|entry| value_of(entry, key));
        if current.eq([value]) {
            return;
        }

        let following = self
            .entries
            .iter()
            .rev()
            .position(|entry| value_of(entry, key).is_some());
        // An unterminated value at the end of the file would absorb an appended line.
        let ends_open = self
            .entries
            .last()
            .is_some_and(|last| is_unterminated(last));
        let following = following.unwrap_or(usize::from(ends_open));

        self.unset(key);
        self.entries.insert(self.entries.len() - following, line);
    }

    /// Removes all assignments of a variable.
    pub fn unset(&mut self, key: &str) {
        self.entries.retain(|entry| value_of(entry, key).is_none());
    }

    pub fn text(&self) -> String {
        self.entries
            .iter()
            .flat_map(|entry| [entry.as_str(), "\n"])
            .collect()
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

/// Returns the variable name at the start of `text`, and all text after the `=`. Returns `None` if
/// the first line is a comment or has no `=`.
fn split_assignment(text: &str) -> Option<(&str, &str)> {
    let (name, _) = text.lines().next()?.split_once('=')?;
    let is_comment = name.trim_start().starts_with(['#', ';']);
    (!is_comment).then(|| (name.trim(), &text[name.len() + 1..]))
}

/// Returns the assignment or other line at the start of `text`, and the text after its line break.
fn take_entry(text: &str) -> (&str, &str) {
    let Some((_, value)) = split_assignment(text) else {
        return text.split_once('\n').unwrap_or((text, ""));
    };
    let (_, rest) = take_value(value);
    let entry = &text[..text.len() - rest.len()];
    (entry.strip_suffix('\n').unwrap_or(entry), rest)
}

/// Returns true if an open quote or a final backslash continues `entry` on the next line.
fn is_unterminated(entry: &str) -> bool {
    take_entry(&format!("{entry}\n\n")).1.is_empty()
}

/// Returns the value that `entry` assigns to the variable `key`, or `None` for any other entry.
fn value_of(entry: &str, key: &str) -> Option<String> {
    let (name, rest) = split_assignment(entry)?;
    (name == key).then(|| take_value(rest).0)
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
    fn a_value_on_several_lines_is_read_and_replaced_completely() {
        let mut file = EnvFile::parse("A=\"--a \\\n--b\"\nB='one\nA=two'\nC=c\n");
        assert_eq!(file.get("A").unwrap(), "--a --b");
        file.set("A", "new");
        assert_eq!(file.text(), "A=new\nB='one\nA=two'\nC=c\n");
        file.unset("B");
        assert_eq!(file.text(), "A=new\nC=c\n");
    }

    #[test]
    fn an_unterminated_value_does_not_absorb_a_new_variable() {
        for text in ["A='open\n", "A=continued\\\n"] {
            let mut file = EnvFile::parse(text);
            file.set("B", "b");
            assert_eq!(file.text(), format!("B=b\n{text}"));
        }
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
