//! `smartup updates ban` and `unban`.

use clap::Args;
use kubernetes::route::REQUEST_TIMEOUT;
use system::Result;
use updates_client::bans::{ban, unban};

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
    /// Banned or suspect version, as listed by `smartup updates status --bans`
    #[arg(value_name = "VERSION", required = true)]
    versions: Vec<String>,
}

impl UnbanCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        unban(&objects, &self.versions, output::print_progress).await
    }
}
