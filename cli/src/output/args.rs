//! The flags that select the output format of a command, and the final event of `--events`.

use clap::{Args, ValueEnum};
use cluster::console::ProgressOptions;
use serde::Serialize;
use system::{Context as _, Result};

pub const OUTPUT_OPTIONS: &str = "Output options";

/// The `--output` flag. `F` lists the formats that the command supports, and must include `table`.
#[derive(Debug, Args)]
pub struct FormatArgs<F: ValueEnum + Clone + Send + Sync + 'static = OutputFormat> {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value = "table", help_heading = OUTPUT_OPTIONS)]
    pub output: F,
}

/// The flags that select the format of the result and the progress.
#[derive(Debug, Args)]
pub struct OutputArgs {
    #[command(flatten)]
    pub format: FormatArgs,
    /// Stream progress events to stdout, one JSON object per line, instead of printing a report
    #[arg(
        long,
        value_enum,
        value_name = "FORMAT",
        conflicts_with = "output",
        help_heading = OUTPUT_OPTIONS
    )]
    pub events: Option<EventFormat>,
}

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
    /// Returns the options for displaying the progress of a run on multiple hosts. `verbose` is the
    /// number of `-v` flags.
    pub fn progress(&self, verbose: u8) -> ProgressOptions {
        ProgressOptions {
            events: self.events.is_some(),
            verbose: verbose > 0,
        }
    }

    /// Prints the result of a command as human-readable text, as JSON or YAML, or as the final
    /// event.
    ///
    /// # Errors
    /// Returns the error of the command, or fails if the result cannot be serialized.
    pub fn print<T: Serialize>(
        &self,
        outcome: Result<T>,
        to_text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.events.is_some() {
            let event = match &outcome {
                Ok(result) => LastEvent::Done { result },
                Err(e) => LastEvent::Failed {
                    error: e.chain(),
                    hint: e.hint.as_deref(),
                },
            };
            let printed = serde_json::to_string(&event)
                .context("cannot serialize the output as JSON")
                .and_then(super::print_line);
            return outcome.and(printed);
        }
        super::print_data(&outcome?, self.format.output, to_text)
    }

    /// Prints the report of a run on this host. Prints nothing with `--events`, because the events
    /// already contain the same information.
    ///
    /// # Errors
    /// Fails if the report cannot be serialized.
    pub fn print_report<T: Serialize>(
        &self,
        report: &T,
        to_text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.events.is_some() {
            return Ok(());
        }
        super::print_data(report, self.format.output, to_text)
    }
}

/// Format of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
    Yaml,
}

/// Format of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventFormat {
    Json,
}
