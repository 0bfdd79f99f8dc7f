//! Creates a support bundle with the status, logs and configuration of the hosts.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use host::job::host::CollectSupport;
use host::support::{SupportFiles, collect_support, yaml_as_json};
use jiff::Timestamp;
use system::{Context as _, Error, Redactor, Result};
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

use crate::config::input::{into_invalid, read_file};
use crate::console::Console;
use crate::hosts::remote::RemoteHosts;

/// The contents of the files in a support bundle, keyed by the path in the archive.
type BundleFiles = BTreeMap<String, String>;

/// The name of the bundle file that contains the smartup version and a summary line for each host.
const SUMMARY: &str = "summary.txt";

/// Writes a support bundle to the new file `path`, and returns the summary of the bundle. The bundle
/// covers the hosts in `only`, all hosts of `remote` if `only` is empty, or this host if `remote` is
/// `None`. `now` becomes the modification time of the files in the archive.
///
/// # Errors
/// Fails if the file cannot be written, if `only` names an unknown host, or if `stop` is canceled.
/// An unreachable host causes only a warning.
pub async fn write_bundle(
    path: &Path,
    remote: Option<&RemoteHosts>,
    only: &[String],
    now: Timestamp,
    console: &dyn Console,
    stop: &CancellationToken,
) -> Result<String> {
    let message = format!("cannot write {}", path.display());
    // Create the file first to report an unwritable path before the slow data collection.
    let mut archive = NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))
        .context(&message)
        .map_err(into_invalid)?;
    let files = stop
        .run_until_cancelled(collect_files(remote, only, console, stop))
        .await
        .ok_or_else(|| Error::failed("interrupted before the support bundle was written"))??;
    write_archive(&mut archive, &files, now).context(&message)?;
    archive.persist_noclobber(path).context(&message)?;
    Ok(files.get(SUMMARY).cloned().unwrap_or_default())
}

async fn collect_files(
    remote: Option<&RemoteHosts>,
    only: &[String],
    console: &dyn Console,
    stop: &CancellationToken,
) -> Result<BundleFiles> {
    let version = concat!("smartup ", env!("CARGO_PKG_VERSION"), "\n");
    let mut bundle = BundleFiles::from([(SUMMARY.into(), version.into())]);

    let Some(remote) = remote else {
        console.notice("Collecting from this host only. To include all hosts, pass `-f FILE`.");
        let k3s = k3s::K3sHost::local_or_recorded().await;
        add_host(
            &mut bundle,
            &k3s.hostname(),
            Box::pin(collect_support(&k3s, stop.clone())).await?,
        );
        return Ok(bundle);
    };

    let redactor = Redactor::new()?;
    if remote.file != Path::new("-") {
        let spec = read_file(&remote.file).and_then(|text| yaml_as_json(&text));
        bundle.insert(
            "cluster.yaml".into(),
            redactor.redact(&spec.unwrap_or_else(|e| e.chain())),
        );
    }

    let hosts = remote.selected_hosts(only)?;
    for (host, files) in remote.call_all(hosts, &CollectSupport).await {
        let host = host.host.as_str();
        let files = files.unwrap_or_else(|e| {
            console.warn(&format!(
                "cannot collect data from {host}: {}",
                e.chain_with_hint()
            ));
            SupportFiles::from([("missing.txt".into(), redactor.redact(&e.chain()))])
        });
        add_host(&mut bundle, host, files);
    }

    Ok(bundle)
}

/// Adds the files of a host to the host's directory in the bundle. File names are sanitized, so
/// that a host cannot write outside that directory.
fn add_host(bundle: &mut BundleFiles, host: &str, files: SupportFiles) {
    let mut summary = format!("{host}: {}", config::pluralize(files.len(), "file"));
    if files.contains_key("missing.txt") {
        summary.push_str(" (incomplete, see missing.txt)");
    }
    bundle
        .entry(SUMMARY.into())
        .or_default()
        .extend([&summary, "\n"]);
    for (name, text) in files {
        bundle.insert(
            format!("{}/{}", sanitize_name(host), sanitize_name(&name)),
            text,
        );
    }
}

fn sanitize_name(name: &str) -> String {
    let sanitized = name.replace(
        |c: char| !c.is_ascii_alphanumeric() && !".-".contains(c),
        "_",
    );
    if sanitized.starts_with(char::is_alphanumeric) {
        sanitized
    } else {
        format!("_{sanitized}")
    }
}

fn write_archive(out: impl Write, files: &BundleFiles, now: Timestamp) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len().try_into().map_err(io::Error::other)?);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().unsigned_abs());

        archive.append_data(
            &mut header,
            format!("smartup-support/{path}"),
            text.as_bytes(),
        )?;
    }

    archive.into_inner()?.finish().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_writes_into_its_own_directory() {
        let mut bundle = BundleFiles::new();
        let files = ["", "..", "a/b", "k3s.log"].map(|name| (name.to_owned(), String::new()));
        add_host(&mut bundle, "fd00::1", files.into());
        let paths: Vec<_> = bundle.keys().collect();
        assert_eq!(
            paths,
            [
                "fd00__1/_",
                "fd00__1/_..",
                "fd00__1/a_b",
                "fd00__1/k3s.log",
                SUMMARY
            ]
        );
        write_archive(io::sink(), &bundle, Timestamp::UNIX_EPOCH).unwrap();
    }
}
