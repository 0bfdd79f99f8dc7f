//! The words of a line in a script.

use std::time::Duration;

use crate::{HostId, NAMES};

/// The words that have not been used yet.
pub(super) struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    pub fn of(line: &'a str) -> Self {
        Self(line.split_whitespace().collect())
    }

    /// Takes the first word.
    pub fn next(&mut self) -> Result<&'a str, String> {
        self.take(|_| true).ok_or("a word is missing".into())
    }

    /// Takes the word `name`, and returns true if the line has that word.
    pub fn flag(&mut self, name: &str) -> bool {
        self.take(|word| word == name).is_some()
    }

    /// Takes the word `KEY=VALUE`, and returns the value.
    pub fn value(&mut self, key: &str) -> Option<&'a str> {
        let word = self.take(|word| word.split_once('=').is_some_and(|(found, _)| found == key))?;
        Some(&word[key.len() + 1..])
    }

    pub fn number(&mut self, key: &str) -> Result<Option<usize>, String> {
        let number = self.value(key).map(str::parse).transpose();
        number.map_err(|_| format!("{key} must be a number"))
    }

    /// Fails if a word remains.
    pub fn finish(self) -> Result<(), String> {
        self.0
            .first()
            .map_or(Ok(()), |word| Err(format!("unknown word {word}")))
    }

    fn take(&mut self, is_wanted: impl Fn(&str) -> bool) -> Option<&'a str> {
        let index = self.0.iter().position(|word| is_wanted(word))?;
        Some(self.0.remove(index))
    }
}

/// Parses a duration such as `90s`, `12m` or `2d3h`.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let span = text.parse::<jiff::Span>();
    let duration =
        span.and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()));
    duration
        .and_then(Duration::try_from)
        .map_err(|error| error.to_string())
}

/// Returns the host with this name among `hosts`.
pub(super) fn host(name: &str, hosts: &[HostId]) -> Result<HostId, String> {
    let host = hosts.iter().copied().find(|host| NAMES[*host] == name);
    host.ok_or(format!("the cluster has no host {name}"))
}
