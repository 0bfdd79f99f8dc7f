//! The command line and the environment of a service, as systemd has loaded them.

use std::fmt;
use std::path::PathBuf;

use zbus::proxy::CacheProperties;

use crate::systemd::transient::ServiceProxy;
use crate::{Context as _, Error, Result, Systemd};

/// The command that a service runs, with all drop-ins applied.
///
/// `Debug` omits the arguments and the environment, which can contain secrets.
#[derive(Clone, Default)]
pub struct UnitCommand {
    /// The path of the binary in the `ExecStart` setting of the systemd service.
    pub binary: PathBuf,
    /// The arguments in `ExecStart`, without `argv[0]`. Variables are not expanded.
    pub argv: Vec<String>,
    /// The variables in the `Environment` setting of the systemd service, each as `NAME=value`.
    pub environment: Vec<String>,
    /// The entries of `EnvironmentFile`, in the order in which systemd reads the files.
    pub environment_files: Vec<PathBuf>,
}

impl fmt::Debug for UnitCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnitCommand")
            .field("binary", &self.binary)
            .field("environment_files", &self.environment_files)
            .finish_non_exhaustive()
    }
}

impl Systemd {
    /// Returns the command of a service. Returns `None` if the service has no `ExecStart`, as is
    /// the case for a missing or masked unit.
    ///
    /// # Errors
    /// Fails if systemd does not respond, if the unit is not a service, or if the service has more
    /// than one `ExecStart` command.
    pub async fn unit_command(&self, unit: &str) -> Result<Option<UnitCommand>> {
        let message = || format!("cannot read the command line of {unit}");
        let manager = self.manager().await?;
        let path = manager.load_unit(unit).await.context(message())?;
        let service = ServiceProxy::builder(self.bus())
            .path(path)
            .cache_properties(CacheProperties::No)
            .build()
            .await
            .context(message())?;
        let mut commands = service.exec_start().await.context(message())?;
        if commands.len() > 1 {
            return Err(Error::failed(format!(
                "{unit} has {} ExecStart commands, but exactly one is required",
                commands.len()
            )));
        }
        let Some((binary, words, ..)) = commands.pop() else {
            return Ok(None);
        };
        let files = service.environment_files().await.context(message())?;
        Ok(Some(UnitCommand {
            binary: binary.into(),
            argv: words.into_iter().skip(1).collect(),
            environment: service.environment().await.context(message())?,
            environment_files: files.into_iter().map(|(file, _)| file.into()).collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_omits_secrets() {
        let command = UnitCommand {
            argv: vec!["--token=hunter2".to_owned()],
            environment: vec!["K3S_TOKEN=hunter2".to_owned()],
            ..UnitCommand::default()
        };
        assert!(!format!("{command:?}").contains("hunter2"));
    }
}
