//! The job that restarts k3s.

use engine::Result;

use super::{DEFAULT_TIMEOUT, Job, JobContext, Preview};
use crate::lock::lock_host;
use crate::restart::RestartK3s;

impl Job for RestartK3s {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let _lock = lock_host(&host, false)?;
        self.restart(&context.k3s, &host).await
    }
}

impl Preview for RestartK3s {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        self.check(&context.k3s, &host).await?;
        Ok(vec!["restart k3s".into()])
    }
}
