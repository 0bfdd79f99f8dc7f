//! The HTTP proxy of a login session, which systemd does not pass to its units.
//!
//! Only a child process receives the variables, and never as arguments. The environment of smartup
//! itself is unchanged, so its connections to the Kubernetes API and to etcd stay direct.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use config::SecretText;
use tokio::sync::OnceCell;

use crate::command::child_command;
use crate::{Context as _, Error, FileSystem, Result};

const VARIABLES: [&str; 10] = [
    "http_proxy",
    "https_proxy",
    "ftp_proxy",
    "all_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "FTP_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];

/// Runs the scripts in its arguments, and prints the exported variables.
const PRINT_ENVIRONMENT: &str = r#"for script; do . "$script" >/dev/null; done; /usr/bin/env -0"#;
const PROFILE_TIMEOUT: Duration = Duration::from_secs(10);

/// The proxy variables with which an administrator's own package manager runs.
#[derive(Debug, Clone, Default)]
pub struct LoginProxy(BTreeMap<String, SecretText>);

impl LoginProxy {
    /// The file from which `pam_env` sets the variables of each login session.
    pub const FILE: &str = "/etc/environment";

    /// Returns the variables in the text of [`Self::FILE`].
    pub fn parse(text: &str) -> Self {
        let mut proxy = Self::default();
        for line in text.lines() {
            // For pam_env, a comment can start anywhere, even inside quotes.
            let line = line.split('#').next().unwrap_or_default().trim();
            let line = line.strip_prefix("export ").unwrap_or(line);
            if let Some((name, value)) = line.split_once('=') {
                proxy.set(name, value.trim_matches(['"', '\'']));
            }
        }
        proxy
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.0.as_str())
    }

    /// Returns the proxy of the host on which this process runs. The variables of the process take
    /// precedence. Reads the files only once.
    pub(crate) async fn local() -> &'static Self {
        static LOCAL: OnceCell<LoginProxy> = OnceCell::const_new();

        let read = || async {
            let mut proxy = Self::read(&FileSystem::local()).await;
            for name in VARIABLES {
                if let Ok(value) = std::env::var(name) {
                    proxy.set(name, &value);
                }
            }
            proxy
        };
        LOCAL.get_or_init(read).await
    }

    /// A failure is only logged, because a broken profile must not prevent a rollback.
    async fn read(fs: &FileSystem) -> Self {
        let warn = |error: &Error| tracing::warn!("cannot find the login proxy: {}", error.chain());

        let text = fs.read_text(Self::FILE).inspect_err(warn);
        let mut proxy = Self::parse(&text.ok().flatten().unwrap_or_default());
        if let Err(error) = proxy.apply_profile(fs).await {
            warn(&error);
        }
        proxy
    }

    /// Lets the shell evaluate the profile scripts that mention a proxy variable.
    async fn apply_profile(&mut self, fs: &FileSystem) -> Result<()> {
        let scripts = profile_scripts(fs)?;
        if scripts.is_empty() {
            return Ok(());
        }

        let mut shell = child_command("bash");
        shell
            .args(["-c", PRINT_ENVIRONMENT, "bash"])
            .args(scripts)
            .envs(self.variables())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let action = "cannot evaluate /etc/profile and /etc/profile.d";
        let output = tokio::time::timeout(PROFILE_TIMEOUT, shell.output())
            .await
            .context(action)?
            .context(action)?;
        if !output.status.success() {
            return Err(Error::failed(format!("{action}: {}", output.status)));
        }

        for entry in String::from_utf8_lossy(&output.stdout).split('\0') {
            if let Some((name, value)) = entry.split_once('=') {
                self.set(name, value);
            }
        }
        Ok(())
    }

    fn set(&mut self, name: &str, value: &str) {
        // No process can start with a NUL character in its environment.
        if VARIABLES.contains(&name) && !value.contains('\0') {
            self.0.insert(name.to_owned(), SecretText(value.to_owned()));
        }
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.0.as_str()))
    }

    /// Removes the credentials of the proxy from the output of a command. For example, curl quotes an
    /// invalid address, which may have no scheme.
    pub(crate) fn redact(&self, mut output: String) -> String {
        for (_, url) in self.variables() {
            let address = url.split_once("://").map_or(url, |(_, address)| address);
            if let Some((credentials, _)) = address.rsplit_once('@')
                && credentials.contains(':')
            {
                output = output.replace(&format!("{credentials}@"), "(redacted)@");
            }
        }
        output
    }
}

/// Returns the system's profile scripts that mention a proxy variable, in the order of a login. The
/// other scripts must not run, because they can have side effects such as a notification.
fn profile_scripts(fs: &FileSystem) -> Result<Vec<PathBuf>> {
    let mut paths = fs.entries("/etc/profile.d")?;
    paths.retain(|path| path.extension().is_some_and(|end| end == "sh"));
    // RHEL's /etc/profile also runs `sh.local`.
    paths.extend(["/etc/profile.d/sh.local", "/etc/profile"].map(PathBuf::from));

    let mut scripts = Vec::new();
    for path in paths {
        // A login also skips an unreadable script.
        let Ok(bytes) = fs.read(&path) else { continue };
        let mentions_proxy = String::from_utf8_lossy(&bytes)
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .any(|line| line.to_ascii_lowercase().contains("_proxy"));
        if mentions_proxy {
            let action = format!("cannot read {}", path.display());
            scripts.push(fs.path_for_read(&path).context(action)?);
        }
    }
    Ok(scripts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_the_proxy_variables_of_the_environment_file() {
        let proxy = LoginProxy::parse(
            "PATH=/bin\n# ftp_proxy=old\n  export http_proxy=\"http://a:1\" # comment\n\
             HTTPS_PROXY='http://b:1'\r\nno_proxy=.c,d\nall_proxy=\0\n",
        );
        assert_eq!(
            Vec::from_iter(proxy.variables()),
            [
                ("HTTPS_PROXY", "http://b:1"),
                ("http_proxy", "http://a:1"),
                ("no_proxy", ".c,d")
            ]
        );
    }

    #[tokio::test]
    async fn evaluates_only_the_profile_scripts_that_mention_a_proxy() {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path());
        fs.create_dir_all("/etc/profile.d").unwrap();
        for (path, text) in [
            (LoginProxy::FILE, "http_proxy=http://a:1\nno_proxy=.b\n"),
            ("/etc/profile.d/other.sh", "# export no_proxy=\nexit 1\n"),
            (
                "/etc/profile.d/proxy.sh",
                "echo hello\nexport https_proxy=$http_proxy no_proxy=$no_proxy,.c\n",
            ),
        ] {
            fs.write(path, text).unwrap();
        }

        let proxy = LoginProxy::read(&fs).await;
        assert_eq!(proxy.get("https_proxy"), Some("http://a:1"));
        assert_eq!(proxy.get("no_proxy"), Some(".b,.c"));

        fs.write("/etc/profile.d/proxy.sh", "export no_proxy=; exit 1")
            .unwrap();
        assert_eq!(LoginProxy::read(&fs).await.get("no_proxy"), Some(".b"));
    }
}
