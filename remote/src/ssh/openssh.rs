//! Runs `ssh -G`, which prints the effective configuration for a host without connecting.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use system::{Context as _, Error, Result, SUDO_PASSWORD_VARIABLE};
use tokio::process::Command;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::SshOptions;
use super::config::ConfigRequest;
use super::local_command::StderrReader;
use crate::printable::printable;

/// The time limit for `ssh -G`, which runs the commands of `Match exec` blocks.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The output of one `ssh -G` command line, or None if ssh is not installed.
type CachedOutput = Arc<OnceCell<Option<String>>>;

/// A cache of the output of `ssh -G`, keyed by command line. Clones share the cache. Failures are
/// not cached.
#[derive(Clone, Default)]
pub struct ConfigCache(Arc<Mutex<HashMap<Vec<OsString>, CachedOutput>>>);

impl ConfigCache {
    fn entry(&self, binary: &Path, arguments: &[OsString]) -> CachedOutput {
        let mut key = vec![binary.as_os_str().to_owned()];
        key.extend_from_slice(arguments);
        let mut outputs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        outputs.entry(key).or_default().clone()
    }
}

impl fmt::Debug for ConfigCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ConfigCache")
    }
}

/// Returns the output of `ssh -G`, or None if ssh is not installed. `option` is passed with `-o`.
///
/// # Errors
/// Fails with `Invalid` if ssh rejects the configuration. Fails with `Failed` if ssh cannot be run,
/// or does not finish within 30 seconds.
pub(super) async fn query_config(
    options: &SshOptions,
    request: &ConfigRequest<'_>,
    option: Option<&str>,
) -> Result<Option<String>> {
    let Some(binary) = options.binary.as_deref() else {
        return Ok(None);
    };
    // ssh fails if the file that -F names does not exist.
    let config = options.config.as_deref().map(|file| {
        if matches!(file.try_exists(), Ok(false)) {
            Path::new("/dev/null")
        } else {
            file
        }
    });
    let arguments = arguments(config, request, option);
    let entry = options.configs.entry(binary, &arguments);
    let output = entry.get_or_try_init(|| run(binary, &arguments, request.alias));
    output.await.cloned()
}

fn arguments(
    config: Option<&Path>,
    request: &ConfigRequest<'_>,
    option: Option<&str>,
) -> Vec<OsString> {
    // Without -T, ssh warns that stdin is not a terminal.
    let mut arguments = vec![OsString::from("-G"), OsString::from("-T")];
    for (flag, value) in [
        ("-F", config.map(|file| file.as_os_str().to_owned())),
        ("-l", request.user.map(OsString::from)),
        ("-p", request.port.map(|port| port.to_string().into())),
        ("-o", option.map(OsString::from)),
    ] {
        if let Some(value) = value {
            arguments.extend([OsString::from(flag), value]);
        }
    }
    arguments.extend(["--", request.alias].map(OsString::from));
    arguments
}

async fn run(binary: &Path, arguments: &[OsString], alias: &str) -> Result<Option<String>> {
    let message = format!("cannot read the SSH configuration for {alias}");
    let cannot_run = format!("cannot run {}", binary.display());

    system::log_command(&binary.to_string_lossy(), arguments);
    let spawned = Command::new(binary)
        .args(arguments)
        .env_remove(SUDO_PASSWORD_VARIABLE)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = match spawned {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.context(&cannot_run)?,
    };

    // A daemon that `Match exec` starts can keep stderr open after ssh has exited.
    let stderr = StderrReader::start(child.stderr.take());
    let Ok(output) = timeout(QUERY_TIMEOUT, child.wait_with_output()).await else {
        return Err(Error::failed(format!(
            "{message}: `ssh -G` did not finish within {}s",
            QUERY_TIMEOUT.as_secs()
        ))
        .hint("check the `Match exec` commands in ~/.ssh/config"));
    };
    let output = output.context(&cannot_run)?;

    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }

    let stderr = stderr.finish().await;
    let details = if stderr.is_empty() {
        format!("`ssh -G` failed ({})", output.status)
    } else {
        printable(&stderr.lines().collect::<Vec<_>>().join("; "))
    };
    Err(
        Error::invalid(format!("{message}: {details}")).hint(format!(
            "correct the SSH configuration, and check the result with `ssh -G {alias}`"
        )),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: ConfigRequest<'static> = ConfigRequest {
        alias: "h1",
        user: None,
        port: None,
    };

    #[test]
    fn passes_only_the_given_settings() {
        assert_eq!(arguments(None, &REQUEST, None), ["-G", "-T", "--", "h1"]);
        let request = ConfigRequest {
            user: Some("admin"),
            port: Some(2222),
            ..REQUEST
        };
        assert_eq!(
            arguments(Some(Path::new("/config")), &request, Some("a=b c")),
            [
                "-G", "-T", "-F", "/config", "-l", "admin", "-p", "2222", "-o", "a=b c", "--", "h1"
            ]
        );
    }

    #[tokio::test]
    async fn a_missing_binary_is_not_an_error() {
        let options = SshOptions {
            binary: Some("/nonexistent/ssh".into()),
            ..SshOptions::default()
        };
        assert_eq!(query_config(&options, &REQUEST, None).await.unwrap(), None);
    }
}
