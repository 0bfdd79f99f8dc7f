//! Output for users: progress on stderr, data on stdout.

mod args;
mod dry_run;
pub mod findings;
mod log_format;
mod multi_host_progress;
mod progress;
pub mod reset;
pub mod setup_report;
mod status_lines;
mod terminal;

#[cfg(test)]
pub use args::OUTPUT_OPTIONS;
pub use args::{EventFormat, FormatArgs, OutputArgs, OutputFormat};
pub use dry_run::print_dry_run;
pub use log_format::PlainLogFormat;
pub use multi_host_progress::MultiHostProgress;
pub use progress::ProgressDisplay;
pub use status_lines::StatusLines;
pub use terminal::Terminal;

use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use indicatif::{MultiProgress, ProgressDrawTarget};
use serde::Serialize;
use system::{Context as _, Error, Result};

/// Prints data to stdout in the given format. `table` renders the human-readable form.
///
/// # Errors
/// Fails if the data cannot be serialized as JSON or YAML, or cannot be written.
pub fn print_data<T: Serialize>(
    data: &T,
    format: OutputFormat,
    table: impl FnOnce(&T) -> String,
) -> Result<()> {
    let text = match format {
        OutputFormat::Table => table(data),
        OutputFormat::Json => serde_json::to_string_pretty(data)
            .map_err(|e| Error::failed("cannot serialize the output as JSON").because(e))?,
        OutputFormat::Yaml => serde_saphyr::to_string(data)
            .map_err(|e| Error::failed("cannot serialize the output as YAML").because(e))?,
    };
    print_line(text.trim_end())
}

/// Prints a result to stdout. A reader such as `head` may close the pipe early.
///
/// # Errors
/// Fails if stdout cannot be written for another reason, such as a full disk.
pub fn print_text(text: &str) -> Result<()> {
    write_text(&mut anstream::stdout().lock(), text)
}

/// Works like [`print_text`], and ends the line.
pub fn print_line(line: impl Display) -> Result<()> {
    print_text(&format!("{line}\n"))
}

/// Prints a line to stdout during an operation, which a failed write must not interrupt.
pub fn print_progress(line: &str) {
    if let Err(error) = print_line(line) {
        tracing::warn!("{}", error.chain());
    }
}

fn write_text(out: &mut impl std::io::Write, text: &str) -> Result<()> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result.context("cannot write to stdout"),
    }
}

/// Returns whether stderr is a terminal that supports redrawing lines.
pub fn is_live() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|t| t != "dumb")
}

/// Returns the process-wide set of progress bars. The set is global, because all bars share the
/// terminal.
fn live_lines() -> &'static MultiProgress {
    static LINES: OnceLock<MultiProgress> = OnceLock::new();
    LINES.get_or_init(|| MultiProgress::with_draw_target(ProgressDrawTarget::stderr()))
}

/// The number of calls to [`suspend_live_lines`] that are in progress.
static SUSPENDED: AtomicUsize = AtomicUsize::new(0);

/// Hides the progress bars while `work` uses the terminal.
pub fn suspend_live_lines<T>(work: impl FnOnce() -> T) -> T {
    SUSPENDED.fetch_add(1, Ordering::SeqCst);
    let result = live_lines().suspend(work);
    SUSPENDED.fetch_sub(1, Ordering::SeqCst);
    result
}

/// A writer that prints log messages to stderr above the progress bars, which would otherwise
/// overwrite the messages.
pub struct LogWriter;

impl std::io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        // A prompt suspends the progress bars until the user responds. Write directly in that case,
        // so that logging does not block the connections.
        if SUSPENDED.load(Ordering::SeqCst) > 0 || !is_live() {
            return std::io::stderr().write(line);
        }
        live_lines().suspend(|| std::io::stderr().write(line))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stderr().flush()
    }
}

/// Prompts for confirmation on the terminal. Returns `true` only for the input `y`, `Y` or `yes`.
///
/// # Errors
/// Fails if the prompt cannot be written or stdin cannot be read.
pub fn prompt_yes_no(target: &str, question: &str) -> Result<bool> {
    eprintln!("Target: {target}");
    eprint!("{question}Continue? [y/N] ");
    std::io::stderr()
        .flush()
        .context("cannot write the confirmation prompt")?;
    let mut input = String::new();
    std::io::stdin()
        .read_line(&mut input)
        .context("cannot read the confirmation from stdin")?;
    Ok(matches!(input.trim(), "y" | "Y" | "yes"))
}

/// Checks that a confirmation prompt is possible, so that a command can fail before checking all
/// hosts.
///
/// # Errors
/// Fails if stdin is not a terminal.
pub fn require_terminal() -> Result<()> {
    if std::io::stdin().is_terminal() {
        return Ok(());
    }
    Err(
        Error::invalid("confirmation required, but stdin is not a terminal")
            .hint("pass --yes to skip the confirmation"),
    )
}

/// Prompts for confirmation on the terminal, and succeeds only if the user confirms.
///
/// # Errors
/// Fails if the user declines, or if stdin is not a terminal.
pub fn require_confirmation(target: &str, question: &str) -> Result<()> {
    require_terminal()?;
    if prompt_yes_no(target, question)? {
        Ok(())
    } else {
        Err(Error::failed("canceled: nothing was changed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_ends_the_output_but_a_full_disk_is_an_error() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);
        write_text(&mut writer, "data").unwrap();

        let mut disk = [0; 2];
        let error = write_text(&mut disk.as_mut_slice(), "data").unwrap_err();
        assert!(error.chain().starts_with("cannot write to stdout"));
    }
}
