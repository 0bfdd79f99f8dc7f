//! The command line and the environment of a service, as systemd has loaded them.

use std::fmt;
use std::path::PathBuf;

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
