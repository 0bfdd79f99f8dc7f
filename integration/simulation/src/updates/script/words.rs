//! The words of a line in a script.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use strum::VariantNames;

use crate::{HostId, NAMES};

/// The words that the parser would have accepted, and the words that a script has used. An option has
/// its command as a prefix, for example `publish after-boot`.
#[derive(Debug, Clone, Default)]
pub struct Vocabulary {
    /// All commands, and the options and the values of each command that the script has used.
    pub accepted: BTreeSet<String>,
    /// A subset of `accepted`.
    pub used: BTreeSet<String>,
}

pub(super) struct Words<'a> {
    rest: Vec<&'a str>,
    prefix: String,
    vocabulary: &'a mut Vocabulary,
}

impl<'a> Words<'a> {
    pub fn of(line: &'a str, vocabulary: &'a mut Vocabulary) -> Self {
        Self {
            rest: line.split_whitespace().collect(),
            prefix: String::new(),
            vocabulary,
        }
    }

    /// Takes the name of the command.
    pub fn command<T: FromStr + VariantNames>(&mut self) -> Result<T, String> {
        let name = self.next()?;
        let command = self.variant("", name)?;
        self.prefix = format!("{name} ");
        Ok(command)
    }

    /// Takes the first word.
    pub fn next(&mut self) -> Result<&'a str, String> {
        self.take(|_| true).ok_or("a word is missing".into())
    }

    /// Takes all remaining words.
    pub fn text(&mut self) -> Result<String, String> {
        let mut words = vec![self.next()?];
        words.append(&mut self.rest);
        Ok(words.join(" "))
    }

    /// Takes the word `name`, and returns true if the line has that word.
    pub fn flag(&mut self, name: &str) -> bool {
        let is_set = self.take(|word| word == name).is_some();
        self.record(name, is_set);
        is_set
    }

    /// Takes the word `KEY=VALUE`, and returns the value.
    pub fn value(&mut self, key: &str) -> Option<&'a str> {
        let word = self.take(|word| word.split_once('=').is_some_and(|(found, _)| found == key));
        self.record(key, word.is_some());
        Some(&word?[key.len() + 1..])
    }

    /// Takes the word `KEY=VARIANT`.
    pub fn choice<T: FromStr + VariantNames>(&mut self, key: &str) -> Result<Option<T>, String> {
        self.value(key)
            .map(|name| self.variant(&format!("{key}="), name))
            .transpose()
    }

    pub fn number(&mut self, key: &str) -> Result<Option<usize>, String> {
        let number = self.value(key).map(str::parse).transpose();
        number.map_err(|_| format!("{key} must be a number"))
    }

    pub fn duration(&mut self, key: &str) -> Result<Option<Duration>, String> {
        self.value(key).map(duration).transpose()
    }

    /// Takes the word `KEY=HOST,…`. Returns no hosts if the line lacks that word.
    pub fn hosts(&mut self, key: &str, hosts: &[HostId]) -> Result<Vec<HostId>, String> {
        match self.value(key) {
            Some(list) => list.split(',').map(|name| host(name, hosts)).collect(),
            None => Ok(Vec::new()),
        }
    }

    /// Fails if a word remains.
    pub fn finish(self) -> Result<(), String> {
        self.rest
            .first()
            .map_or(Ok(()), |word| Err(format!("unknown word {word}")))
    }

    fn variant<T: FromStr + VariantNames>(&mut self, key: &str, name: &str) -> Result<T, String> {
        for variant in T::VARIANTS {
            self.record(&format!("{key}{variant}"), *variant == name);
        }
        name.parse()
            .map_err(|_| format!("{name} is not one of {}", T::VARIANTS.join(", ")))
    }

    fn record(&mut self, word: &str, is_used: bool) {
        let entry = format!("{}{word}", self.prefix);
        if is_used {
            self.vocabulary.used.insert(entry.clone());
        }
        self.vocabulary.accepted.insert(entry);
    }

    fn take(&mut self, is_wanted: impl Fn(&str) -> bool) -> Option<&'a str> {
        let index = self.rest.iter().position(|word| is_wanted(word))?;
        Some(self.rest.remove(index))
    }
}

/// Parses a duration such as `90s`, `12m` or `2d3h`.
pub(in crate::updates) fn duration(text: &str) -> Result<Duration, String> {
    let span = text.parse::<jiff::Span>();
    let duration =
        span.and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()));
    duration
        .and_then(Duration::try_from)
        .map_err(|error| error.to_string())
}

pub(super) fn host(name: &str, hosts: &[HostId]) -> Result<HostId, String> {
    let host = hosts.iter().copied().find(|host| NAMES[*host] == name);
    host.ok_or(format!("the cluster has no host {name}"))
}
