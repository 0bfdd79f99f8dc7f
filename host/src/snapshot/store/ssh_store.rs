//! A backup target that is a directory on an SSH host. The host needs only POSIX tools.

use std::path::PathBuf;

use config::{BackupTarget, BackupUrl};
use remote::ssh::{self, CommandExit, SshConnection, SshOptions, SshTarget};
use system::{Context as _, Error, Result};
use tokio::fs::File;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::StoredName;

/// A client for a backup target that is a directory on an SSH host.
pub struct SshStore {
    pub(super) url: BackupUrl,
    target: SshTarget,
    directory: String,
}

impl SshStore {
    pub(super) fn new(store: &BackupTarget, key_file: PathBuf) -> Result<Self> {
        let BackupUrl::Ssh {
            user,
            host,
            port,
            directory,
        } = &store.url
        else {
            return Err(Error::invalid(format!("{} is not an SSH URL", store.url)));
        };
        Ok(Self {
            url: store.url.clone(),
            target: SshTarget {
                name: host.to_string(),
                port: port.map(config::TcpPort::get),
                user: Some(user.to_string()),
                identity_files: vec![key_file],
                host_key: store.host_key.clone(),
                ..SshTarget::default()
            },
            directory: directory.clone(),
        })
    }

    /// Returns the name and the size in bytes of each file in the backup directory.
    pub(super) async fn list_files(&self) -> Result<Vec<(String, u64)>> {
        let directory = quote(&self.directory)?;
        let command = format!("test ! -e {directory} || ls -ln {directory}/");
        let mut listed = Vec::new();
        self.run(&command, None, &mut listed).await?;
        let listed = String::from_utf8_lossy(&listed);
        Ok(listed.lines().filter_map(parse_ls_line).collect())
    }

    pub(super) async fn put(&self, name: &StoredName, source: File, size: u64) -> Result<()> {
        let directory = quote(&self.directory)?;
        // This pattern matches the partial files of earlier uploads from this node only. The names
        // contain no shell metacharacters, so the pattern needs no quotes.
        let leftovers = format!(
            "{0}{1}-*-{2}.tar.age{PART_SUFFIX} {0}{1}-*-{2}_*.tar.age{PART_SUFFIX}",
            name.cluster, name.lineage, name.node
        );
        let part = quote(&format!("{name}{PART_SUFFIX}"))?;
        let complete = quote(&name.to_string())?;

        // A broken connection also looks like the end of the input, so the command checks the size.
        let command = format!(
            "umask 077 && mkdir -p {directory} && cd {directory} && rm -f {leftovers} \
             && {{ cat > {part} && test $(wc -c < {part}) -eq {size} \
             && mv {part} {complete} || {{ rm -f {part}; exit 1; }}; }} && sync"
        );
        self.run(&command, Some(source), &mut tokio::io::sink())
            .await
    }

    pub(super) async fn get(
        &self,
        name: &str,
        target: &mut (impl AsyncWrite + Unpin),
    ) -> Result<()> {
        let path = quote(&format!("{}/{name}", self.directory))?;
        // `tokio::io::copy` flushes the target.
        self.run(&format!("cat {path}"), None, target).await
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        let path = quote(&format!("{}/{name}", self.directory))?;
        let command = format!("rm -f {path}");
        self.run(&command, None, &mut tokio::io::sink()).await
    }

    /// Connects to the SSH host of the backup target, runs a shell command, and waits for the
    /// command to exit.
    async fn run(
        &self,
        command: &str,
        input: Option<File>,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<()> {
        let connection = ssh::connect(&self.target, &SshOptions::default())
            .await
            .map_err(|e| e.within(self.url.to_string()))?;
        let result = run_on(&connection, command, input, output).await;
        connection.close().await;
        result.map_err(|e| e.within(self.url.to_string()))
    }
}

async fn run_on(
    connection: &SshConnection,
    command: &str,
    input: Option<File>,
    output: &mut (impl AsyncWrite + Unpin),
) -> Result<()> {
    let mut process = connection.exec(command).await?;
    let stdin = process.stdin.take();
    let stdout = process.stdout.take();

    let send = async {
        if let (Some(mut input), Some(mut stdin)) = (input, stdin) {
            tokio::io::copy(&mut input, &mut stdin).await?;
            stdin.shutdown().await?;
        }
        Ok::<_, std::io::Error>(())
    };

    let receive = async {
        if let Some(mut stdout) = stdout {
            tokio::io::copy(&mut stdout, output).await?;
        }
        Ok::<_, std::io::Error>(())
    };

    let (send_result, receive_result) = tokio::join!(send, receive);

    match process.wait().await {
        CommandExit::Code(0) => {
            send_result.context("the upload was interrupted")?;
            receive_result.context("cannot write the downloaded data")
        }
        CommandExit::Lost => Err(Error::failed("the SSH connection was lost")),
        CommandExit::Code(_) | CommandExit::Signal(_) => {
            let stderr = process.stderr();
            let stderr = stderr.lines().rfind(|line| !line.trim().is_empty());
            let stderr = stderr.unwrap_or("the file transfer is incomplete");
            Err(Error::failed(stderr.to_owned()).hint(
                "check that the backup target has free disk space, and that the SSH user can \
                     write to the directory",
            ))
        }
    }
}

/// The suffix of a file whose upload is in progress.
const PART_SUFFIX: &str = ".part";

fn quote(word: &str) -> Result<String> {
    let quoted = shlex::try_quote(word).context("the path contains a NUL character")?;
    Ok(quoted.into_owned())
}

/// Parses the name and the size of a regular file from a line of `ls -ln`. POSIX specifies the
/// columns.
fn parse_ls_line(line: &str) -> Option<(String, u64)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    if !line.starts_with('-') || words.len() < 9 {
        return None;
    }
    Some((words.last()?.to_string(), words[4].parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_regular_files_from_ls_output() {
        let listed = "total 8\n\
            drwxr-xr-x 2 0 0 4096 Dec 22 18:33 old\n\
            -rw------- 1 1000 1000 610336 Dec 22 18:33 3f9a0c1b-20261222T183342Z-h1.tar.age\n\
            -rw-------    1 1000     1000           0 Jan  2  2025 x.part\n";
        let files: Vec<_> = listed.lines().filter_map(parse_ls_line).collect();
        let expected = [
            ("3f9a0c1b-20261222T183342Z-h1.tar.age", 610_336),
            ("x.part", 0),
        ];
        assert_eq!(files, expected.map(|(name, size)| (name.to_owned(), size)));
    }
}
