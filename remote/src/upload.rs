//! Uploads files to a host. Each file is streamed, verified by checksum on the host, and renamed
//! atomically.

use system::{Context as _, Error, Host, LocalFile, Result};
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;

use crate::printable::printable;
use crate::ssh::{CommandExit, SshConnection};

const UPLOAD_DIR: &str = Host::BIN_DIR;

/// The exit code of the upload script for a checksum mismatch.
const EXIT_CHECKSUM_MISMATCH: u32 = 90;

/// Uploads a file with mode 0755. Except for image archives, the file replaces earlier uploads of
/// the same kind. Calls `progress` each time the percentage increases.
///
/// # Errors
/// Fails if the file cannot be read, transferred or written, or if the checksum on the host
/// differs.
pub async fn upload_file(
    connection: &SshConnection,
    file: &LocalFile,
    progress: impl Fn(u64),
) -> Result<()> {
    let context = format!("cannot upload {}", file.path.display());
    let script = upload_script(file);

    let mut process = connection.exec_as_root(&format!("'{script}'")).await?;
    let copied = copy_file(file, &mut process, progress).await;
    let exit = process.wait().await;

    match exit {
        CommandExit::Code(0) => copied.context(&context),
        CommandExit::Code(EXIT_CHECKSUM_MISMATCH) => Err(Error::failed(format!(
            "checksum mismatch after the upload of {}",
            file.path.display()
        ))
        .hint("run the command again")),
        CommandExit::Lost => Err(
            Error::failed(format!("{context}: the SSH connection was lost"))
                .hint("run the command again to restart the upload"),
        ),
        CommandExit::Code(_) | CommandExit::Signal(_) => {
            let error = Error::failed(format!("{context}: {}", printable(process.stderr().trim())));
            Err(error.hint(format!(
                "check that the host has free disk space and that {UPLOAD_DIR} is writable"
            )))
        }
    }
}

/// Returns the shell script that reads `file` from stdin on the host, and installs the file.
fn upload_script(file: &LocalFile) -> String {
    let target = file.remote_path();
    let remove_older = if file.kind.replaces_older() {
        format!(
            "; for f in {UPLOAD_DIR}/{}-*; do test \"$f\" = {target} || rm -f \"$f\"; done",
            file.kind.name()
        )
    } else {
        String::new()
    };
    // A partial upload fails the checksum test and is removed. If the script cannot clean up, for
    // example after a power loss or an undetected disconnect, the next upload removes the partial
    // file. An upload in progress is never idle for more than one minute.
    format!(
        "set -e; umask 077; mkdir -p {UPLOAD_DIR}; \
         find {UPLOAD_DIR} -name \".part.*\" -mmin +1 -exec rm -f {{}} +; \
         t=$(mktemp {UPLOAD_DIR}/.part.XXXXXX); trap \"rm -f $t\" EXIT; cat > $t; \
         s=$(sha256sum < $t); test \"${{s%% *}}\" = {} || exit {EXIT_CHECKSUM_MISMATCH}; \
         chmod 755 $t; sync $t; mv $t {target}{remove_older}",
        file.sha256
    )
}

async fn copy_file(
    file: &LocalFile,
    process: &mut crate::ssh::RemoteProcess,
    progress: impl Fn(u64),
) -> std::io::Result<()> {
    let Some(stdin) = process.stdin.as_mut() else {
        return Ok(());
    };

    let mut source = tokio::fs::File::open(&file.path).await?;
    let mut buffer = vec![0; 1 << 16];
    let mut sent = 0_u64;
    let mut reported = None;

    loop {
        let n = source.read(&mut buffer).await?;
        if n == 0 {
            return stdin.shutdown().await;
        }

        stdin.write_all(&buffer[..n]).await?;
        sent = sent.saturating_add(u64::try_from(n).unwrap_or(0));

        let percent = sent.saturating_mul(100) / file.size.max(1);
        if reported.replace(percent) != Some(percent) {
            progress(percent);
        }
    }
}

/// Removes a file that [`upload_file`] uploaded, and removes the upload directories if empty.
///
/// # Errors
/// Fails if the host is unreachable or rejects the command.
pub async fn remove_upload(connection: &SshConnection, file: &LocalFile) -> Result<()> {
    let script = format!(
        "rm -f {}; rmdir {UPLOAD_DIR} /var/lib/smartup 2> /dev/null; true",
        file.remote_path()
    );
    let mut process = connection.exec_as_root(&format!("'{script}'")).await?;
    match process.wait().await {
        CommandExit::Code(0) => Ok(()),
        _ => Err(Error::failed(format!(
            "cannot remove {}: {}",
            file.remote_path(),
            printable(process.stderr().trim())
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use system::FileKind;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn only_a_complete_upload_is_installed() {
        let directory = tempfile::tempdir().unwrap();
        let (path, uploads) = (
            directory.path().join("binary"),
            directory.path().join("bin"),
        );
        fs::write(&path, "abc").unwrap();
        let file = LocalFile::read(&path, FileKind::Smartup).unwrap();
        let script = upload_script(&file).replace(UPLOAD_DIR, uploads.to_str().unwrap());

        for (received, code, files) in [("ab", EXIT_CHECKSUM_MISMATCH, 0), ("abc", 0, 1)] {
            fs::write(&path, received).unwrap();
            let status = std::process::Command::new("sh")
                .args(["-c", &script])
                .stdin(fs::File::open(&path).unwrap())
                .status()
                .unwrap();

            assert_eq!(status.code(), i32::try_from(code).ok());
            assert_eq!(fs::read_dir(&uploads).unwrap().count(), files);
        }
    }
}
