//! `smartup updates ban`, `unban` and `bans`.

use clap::Args;
use cluster::updates::bans::{ban, describe_bans, list_bans, unban};
use cluster::updates::client::REQUEST_TIMEOUT;
use jiff::Zoned;
use system::Result;

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct BanCommand {
    /// RPM package (NAME-VERSION-RELEASE.ARCH), Debian package (NAME=VERSION), or kernel live patch
    /// from Virtuozzo ReadyKernel (e.g. 123-4-r5)
    #[arg(value_name = "ITEM", required = true)]
    items: Vec<String>,
}

impl BanCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        ban(&objects, &self.items, output::print_progress).await
    }
}

#[derive(Debug, Args)]
pub struct UnbanCommand {
    /// Banned or suspect version, as listed by `smartup updates bans`
    #[arg(value_name = "VERSION", required = true)]
    versions: Vec<String>,
}

impl UnbanCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        unban(&objects, &self.versions, output::print_progress).await
    }
}

#[derive(Debug, Args)]
pub struct ListBansCommand {
    #[command(flatten)]
    format: output::FormatArgs,
}

impl ListBansCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        let bans = list_bans(&objects.read_manager().await?)?;
        output::print_data(&bans, self.format.output, |_| {
            describe_bans(&bans, Zoned::now().time_zone())
        })
    }
}
