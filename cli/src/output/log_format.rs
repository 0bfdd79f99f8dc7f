//! The log format that is used unless the user enables diagnostics.

use std::fmt;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// A log format that prints warnings and errors with the same prefixes as command output.
pub struct PlainLogFormat;

impl<S, N> FormatEvent<S, N> for PlainLogFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let is_error = *event.metadata().level() == Level::ERROR;
        let prefix = if is_error { "error" } else { "warning" };
        write!(writer, "{prefix}: ")?;
        ctx.field_format().format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_warning_has_the_standard_prefix() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(log.reopen().unwrap())
            .with_ansi(false)
            .event_format(PlainLogFormat)
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(target: "remote::ssh::host_key", "h1: its key was not known");
        });
        assert_eq!(
            std::fs::read_to_string(log.path()).unwrap(),
            "warning: h1: its key was not known\n"
        );
    }
}
