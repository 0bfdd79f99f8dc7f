//! Exit codes and error output.

use std::process::ExitCode;

use system::Error;

/// The exit code if `--dry-run --exit-code` found changes.
pub const CHANGES: u8 = 3;

/// Returns the exit code of a successful command: [`CHANGES`] if `--exit-code` was given and there
/// are changes, and 0 otherwise.
pub fn success_code(exit_code: bool, changes: bool) -> ExitCode {
    if exit_code && changes {
        ExitCode::from(CHANGES)
    } else {
        ExitCode::SUCCESS
    }
}

/// Returns the exit code of a report for use in scripts: 0 if the report found no problems, and 1
/// otherwise.
pub fn report_code(passed: bool) -> ExitCode {
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

pub fn report_error(error: &Error) -> ExitCode {
    anstream::eprintln!("{}", error_text(error));
    ExitCode::from(error.kind.exit_code())
}

fn error_text(error: &Error) -> String {
    let style = anstyle::Style::new()
        .bold()
        .fg_color(Some(anstyle::AnsiColor::Red.into()));
    let mut lines = vec![format!("{style}error:{style:#} {}", error.message)];
    let causes = error.causes();
    lines.extend(causes.iter().map(|cause| format!("  cause: {cause}")));
    lines.extend(error.hint.iter().map(|hint| format!("hint: {hint}")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn an_error_shows_message_cause_and_hint() {
        let e = Error::refused("cannot read /etc/x")
            .because(std::io::Error::other("permission denied"))
            .hint("run the command as root");
        assert_eq!(
            anstream::adapter::strip_str(&error_text(&e)).to_string(),
            "error: cannot read /etc/x\n  cause: permission denied\nhint: run the command as root"
        );
        assert_eq!(
            [ErrorKind::Failed, ErrorKind::Invalid, ErrorKind::Refused].map(ErrorKind::exit_code),
            [1, 2, 4]
        );
    }
}
