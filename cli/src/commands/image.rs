//! `smartup image`: saves the operator's image.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use engine::{Context as _, Result};
use lifecycle::operator_image::operator_image;

/// The image that the maintenance operator runs from: this program on nothing else
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  smartup image save operator.tar && docker load -i operator.tar"
)]
pub struct ImageCommand {
    #[command(subcommand)]
    command: ImageAction,
}

#[derive(Debug, Subcommand)]
enum ImageAction {
    /// Write the image to a file that k3s, `ctr images import` and `docker load` take
    ///
    /// The hosts of a cluster have it already: init, join and apply put it there. It is for those
    /// who have a registry.
    Save {
        /// Where to; - for stdout
        file: PathBuf,
    },
}

impl ImageCommand {
    pub fn run(self) -> Result<ExitCode> {
        let ImageAction::Save { file } = self.command;
        let image = operator_image()?;
        let what = format!("cannot write the image to {}", file.display());
        let digest = if file == Path::new("-") {
            image
                .write_archive(std::io::stdout().lock())
                .context(&what)?
        } else {
            let mut to = std::io::BufWriter::new(std::fs::File::create(&file).context(&what)?);
            image
                .write_archive(&mut to)
                .and_then(|digest| to.flush().map(|()| digest))
                .context(&what)?
        };
        anstream::eprintln!("{} ({digest})", image.reference());
        Ok(ExitCode::SUCCESS)
    }
}
