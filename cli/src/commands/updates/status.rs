//! `smartup updates status`: shows the update status of each node.

use std::io::IsTerminal as _;

use clap::Args;
use jiff::tz::TimeZone;
use kubernetes::route::{REQUEST_TIMEOUT, WATCH_TIMEOUT};
use system::Result;
use updates_client::bans::{describe_bans, list_bans};
use updates_client::status::{read_status, watch_status};
use updates_client::view::{StatusView, format_status};

use crate::commands::api_target::ApiTargetArgs;
use crate::output::{self, OutputFormat, Terminal};
use crate::signals::stop_on_signal;

#[derive(Debug, Args)]
pub struct UpdatesStatusCommand {
    #[command(flatten)]
    format: output::FormatArgs,
    /// Keep running, and print the status after every change
    #[arg(short, long)]
    watch: bool,
    /// Print the complete list of banned and suspect versions instead of the nodes
    #[arg(long)]
    bans: bool,
}

impl UpdatesStatusCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let with_reports = self.format.output == OutputFormat::Table && !self.bans;

        if self.watch {
            let objects = target.open_objects(WATCH_TIMEOUT).await?;
            let stop = stop_on_signal()?;
            let show = |view: StatusView<'_>| {
                self.clear_screen();
                self.print_status(view)
            };
            return watch_status(&objects, with_reports, &stop, &Terminal, show).await;
        }

        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        read_status(&objects, with_reports, |view| self.print_status(view)).await
    }

    fn print_status(&self, view: StatusView<'_>) -> Result<()> {
        if self.bans {
            let bans = list_bans(view.manager)?;
            return output::print_data(&bans, self.format.output, |_| {
                describe_bans(&bans, &TimeZone::system())
            });
        }

        output::print_data(&view.manager.json, self.format.output, |_| {
            format_status(view)
        })
    }

    fn clear_screen(&self) {
        if self.format.output == OutputFormat::Table && std::io::stdout().is_terminal() {
            // Move the cursor to the top left corner, and clear the screen.
            print!("\x1b[H\x1b[2J");
        } else if self.format.output == OutputFormat::Yaml {
            output::print_progress("---");
        }
    }
}
