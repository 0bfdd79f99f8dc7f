//! The commands of the host on which this process runs.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;

use super::monitored;
use crate::command::{MAX_HOOK_OUTPUT, MAX_OUTPUT, run};
use crate::{CommandOutput, CommandProgress, Commands, LoginProxy, Result};

pub(crate) struct LocalCommands;

#[async_trait]
impl Commands for LocalCommands {
    async fn run(&self, binary: &str, args: &[&OsStr], timeout: Duration) -> Result<CommandOutput> {
        let (code, [mut stdout, mut stderr]) = run(binary, args, timeout, MAX_OUTPUT).await?;
        Ok(CommandOutput {
            code,
            stdout: stdout.complete_text(binary)?,
            stderr: stderr.complete_text(binary)?,
        })
    }

    async fn run_hook(&self, binary: &str, timeout: Duration) -> Result<CommandOutput> {
        let (code, [mut stdout, mut stderr]) = run(binary, &[], timeout, MAX_HOOK_OUTPUT).await?;
        Ok(CommandOutput {
            code,
            stdout: stdout.text(),
            stderr: stderr.text(),
        })
    }

    async fn run_monitored(
        &self,
        argv: &[&str],
        progress: &CommandProgress,
    ) -> Result<CommandOutput> {
        monitored::run(argv, LoginProxy::local().await, progress).await
    }

    async fn login_proxy(&self) -> LoginProxy {
        LoginProxy::local().await.clone()
    }

    fn which(&self, name: &OsStr) -> Option<PathBuf> {
        which::which(name).ok()
    }
}
