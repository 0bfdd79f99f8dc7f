//! Creates transient systemd scopes.

use zbus::Variant;

use crate::{Context as _, Result, Systemd};

impl Systemd {
    /// Moves processes out of their current units into a new scope (systemd.scope(5)), without
    /// waiting for the result. systemd removes the scope after all its processes have exited.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the scope already exists.
    pub async fn move_to_scope(
        &self,
        scope: &str,
        description: &str,
        processes: &[u32],
    ) -> Result<()> {
        tracing::debug!(scope, ?processes, "moving processes to a scope");
        let properties = [
            ("Description", Variant::from(description)),
            ("PIDs", Variant::from(processes)),
        ];
        self.manager()
            .await?
            .start_transient_unit(scope, "fail", &properties, &[])
            .await
            .map(|_| ())
            .context(format!("cannot create {scope}"))
    }
}
