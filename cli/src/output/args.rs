//! The options that say how a command prints, and its last event.

use clap::{Args, ValueEnum};
use engine::{Context as _, Result};
use serde::Serialize;

/// Options for how results and progress are printed; `F` has the formats that the command knows.
#[derive(Debug, Args)]
pub struct OutputArgs<F: ValueEnum + Clone + Send + Sync + 'static = OutputFormat> {
    /// How the result is printed on stdout
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        conflicts_with = "events"
    )]
    pub output: Option<F>,
    /// Print events as they happen, one JSON object a line, on stdout
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub events: Option<EventFormat>,
}

/// The last of a command's events.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum LastEvent<'a, T> {
    Done {
        result: &'a T,
    },
    Failed {
        error: String,
        hint: Option<&'a str>,
    },
}

impl OutputArgs {
    /// Prints what came of a command: for people, as data, or as the last event.
    ///
    /// # Errors
    /// Why the command failed; or when its result cannot be written.
    pub fn print<T: Serialize>(
        &self,
        done: Result<T>,
        in_words: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.events.is_some() {
            let event = match &done {
                Ok(result) => LastEvent::Done { result },
                Err(e) => LastEvent::Failed {
                    error: e.chain(),
                    hint: e.hint.as_deref(),
                },
            };
            anstream::println!(
                "{}",
                serde_json::to_string(&event).context("cannot write JSON")?
            );
            return done.map(|_| ());
        }
        super::print_data(&done?, self.output.unwrap_or(OutputFormat::Table), in_words)
    }

    /// Prints the report of a run on this host, unless events were asked for, which have told it.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn print_report<T: Serialize>(
        &self,
        report: &T,
        in_words: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.events.is_some() {
            return Ok(());
        }
        super::print_data(report, self.output.unwrap_or(OutputFormat::Table), in_words)
    }
}

/// Format of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people.
    Table,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
}

/// Format of a plan for a whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PlanFormat {
    /// For people.
    Table,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// For a comment on a pull request.
    Markdown,
}

impl OutputArgs<PlanFormat> {
    /// Same options for what knows no Markdown.
    pub fn without_markdown(&self) -> OutputArgs {
        OutputArgs {
            output: self.output.and_then(|format| match format {
                PlanFormat::Table => Some(OutputFormat::Table),
                PlanFormat::Json => Some(OutputFormat::Json),
                PlanFormat::Yaml => Some(OutputFormat::Yaml),
                PlanFormat::Markdown => None,
            }),
            events: self.events,
        }
    }
}

/// Format of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventFormat {
    /// One JSON object a line.
    Json,
}
