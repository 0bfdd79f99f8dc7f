//! `smartup image`: saves the operator's image.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use host::operator_image::operator_image;
use system::{Context as _, Machine, Result};

/// Export the container image of the operator
#[derive(Debug, Args)]
pub struct ImageCommand {
    #[command(subcommand)]
    command: ImageAction,
}

#[derive(Debug, Subcommand)]
enum ImageAction {
    /// Save the container image of the operator to a tar archive
    ///
    /// The smartup operator patches the nodes. Its image contains only the smartup binary. k3s,
    /// `ctr images import` and `docker load` can import the archive.
    ///
    /// You need the archive only to publish the image in a registry. `smartup apply`,
    /// `smartup init` and `smartup join` already install the image on each host.
    #[command(after_help = "\
Examples:
  # Save the image to a file
  smartup image save operator.tar

  # Load the image into Docker
  smartup image save - | docker load")]
    Save {
        /// Path of the archive, or '-' for stdout
        file: PathBuf,
    },
}

impl ImageCommand {
    pub fn run(self) -> Result<ExitCode> {
        let ImageAction::Save { file } = self.command;
        let image = operator_image(&Machine::local())?;
        let message = format!("cannot write the image to {}", file.display());
        let digest = if file == Path::new("-") {
            image
                .write_archive(std::io::stdout().lock())
                .context(&message)?
        } else {
            let mut writer =
                std::io::BufWriter::new(std::fs::File::create(&file).context(&message)?);
            image
                .write_archive(&mut writer)
                .and_then(|digest| writer.flush().map(|()| digest))
                .context(&message)?
        };
        anstream::eprintln!("{} ({digest})", image.reference());
        Ok(ExitCode::SUCCESS)
    }
}
