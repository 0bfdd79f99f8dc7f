//! `smartup completion`.

use std::process::ExitCode;

use clap::{Args, CommandFactory as _};
use system::Result;

use super::Cli;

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
    #[expect(
        clippy::unnecessary_wraps,
        reason = "all commands have the same return type"
    )]
    pub fn run(self) -> Result<ExitCode> {
        clap_complete::generate(
            self.shell,
            &mut Cli::command(),
            "smartup",
            &mut std::io::stdout(),
        );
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
