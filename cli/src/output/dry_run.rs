//! The report of `--dry-run`.

use std::process::ExitCode;

use serde::Serialize;
use system::Result;

use super::{OutputArgs, OutputFormat, print_data};

/// The report of `--dry-run`, which lists the changes that a command would make.
#[derive(Debug, Serialize)]
struct DryRunReport {
    /// A marker that is always true. The field distinguishes a dry-run report from the result of a
    /// real run.
    dry_run: bool,
    changes: Vec<String>,
}

impl DryRunReport {
    fn new(changes: Vec<String>) -> Self {
        Self {
            dry_run: true,
            changes,
        }
    }

    fn describe(&self) -> String {
        if self.changes.is_empty() {
            return "Dry run: nothing would change.".into();
        }
        format!(
            "Planned changes:\n  {}\nDry run: nothing was changed.",
            self.changes.join("\n  ")
        )
    }
}

/// Prints the changes that a command would make.
///
/// # Errors
/// Fails if the report cannot be serialized.
pub fn print_dry_run(changes: Vec<String>, format: OutputFormat) -> Result<ExitCode> {
    print_data(&DryRunReport::new(changes), format, DryRunReport::describe)?;
    Ok(ExitCode::SUCCESS)
}

impl OutputArgs {
    /// Prints the changes that a command would make. Unlike [`print_dry_run`], supports `--events`.
    ///
    /// # Errors
    /// Returns the error in `changes`, or fails if the report cannot be serialized.
    pub fn print_dry_run(&self, changes: Result<Vec<String>>) -> Result<ExitCode> {
        self.print(changes.map(DryRunReport::new), DryRunReport::describe)?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_report_lists_the_changes() {
        let report = DryRunReport::new(vec!["cordon node h1".into(), "evict pod a/b".into()]);
        insta::assert_snapshot!(report.describe(), @r"
        Planned changes:
          cordon node h1
          evict pod a/b
        Dry run: nothing was changed.
        ");
        assert_eq!(
            json!(DryRunReport::new(Vec::new())),
            json!({ "dry_run": true, "changes": [] })
        );
    }
}
