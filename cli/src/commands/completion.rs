//! `smartup completion`.

use std::process::ExitCode;

use clap::{Args, CommandFactory as _};
use system::Result;

use super::Cli;
use crate::output;

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Load completions into the current bash session
  source <(smartup completion bash)

  # Install completions for fish
  smartup completion fish > ~/.config/fish/completions/smartup.fish")]
pub struct CompletionCommand {
    /// Shell to generate the script for
    shell: clap_complete::Shell,
}

impl CompletionCommand {
    pub fn run(self) -> Result<ExitCode> {
        // The generator panics if a write fails.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "smartup", &mut script);
        output::print_text(&String::from_utf8_lossy(&script))?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn every_shell_completes_the_commands() {
        for shell in clap_complete::Shell::value_variants() {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "smartup", &mut script);
            let script = String::from_utf8(script).unwrap();
            assert!(script.contains("enable-updates"), "{shell}: {script}");
        }
    }
}
