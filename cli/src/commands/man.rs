//! `smartup man`: writes the manual pages.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory as _};
use system::{Context as _, Result};

use super::Cli;

/// Generate the man pages (for packaging)
#[derive(Debug, Args)]
pub struct ManCommand {
    /// Existing directory to write the man pages to
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

impl ManCommand {
    pub fn run(self) -> Result<ExitCode> {
        clap_mangen::generate_to(Cli::command(), &self.directory)
            .context(format!("cannot write to {}", self.directory.display()))?;
        Ok(ExitCode::SUCCESS)
    }
}
