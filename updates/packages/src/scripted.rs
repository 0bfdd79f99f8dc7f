//! A host for tests, whose only binaries are shell scripts.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use system::{CommandOutput, Commands, Machine, Result};

/// The text of each script by its name. `sh -c` runs the text, because the execution of a file that
/// was just written can fail with `ETXTBSY`.
struct Scripts(BTreeMap<String, String>);

/// Returns a host with the root directory `root`, in which the `scripts` run.
pub(crate) fn scripted(root: &Path, scripts: &[(&str, &str)]) -> Machine {
    let scripts = scripts
        .iter()
        .map(|(name, text)| ((*name).to_owned(), format!("cd {}\n{text}", root.display())));
    Machine::at(root).with_commands(Arc::new(Scripts(scripts.collect())))
}

#[async_trait]
impl Commands for Scripts {
    async fn run(&self, binary: &str, args: &[&OsStr], timeout: Duration) -> Result<CommandOutput> {
        let script = self.0.get(binary).map_or("exit 127", String::as_str);
        let arguments = [&["-c", script, binary].map(OsStr::new), args].concat();
        Machine::local().run("sh", &arguments, timeout).await
    }

    fn which(&self, _: &OsStr) -> Option<PathBuf> {
        None
    }
}
