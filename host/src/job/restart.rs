//! The job that restarts k3s.

use system::Result;

use super::{DEFAULT_TIMEOUT, Job, JobContext};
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
