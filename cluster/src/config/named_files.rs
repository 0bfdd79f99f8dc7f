//! Checks the local files that cluster.yaml names.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use config::{AuthPass, ClusterSpec, JoinToken, K3sSource, RegistriesConfig};
use system::{Error, Result};

use crate::config::input::{invalid_file, read_notify_url, read_secret, resolve_path};
use crate::config::payload::PayloadFiles;

/// Opens every file that the config names, and validates the formats that smartup knows. Never
/// executes a file, and never reads stdin. Relative paths start at `directory`.
///
/// # Errors
/// Returns one `Invalid` error that lists all failures.
pub fn check_named_files(cluster: &ClusterSpec, directory: &Path) -> Result<()> {
    let resolve = |path: &Path| resolve_path(directory, path);
    let secret_file = |path: Option<&Path>| path.map(resolve).filter(|p| p != Path::new("-"));

    let mut results = Vec::new();
    if let Some(path) = secret_file(cluster.token_file.as_deref()) {
        let text = read_secret(&path, "server token");
        results.push(text.and_then(|text| JoinToken::parse(&text).map(drop).map_err(Error::from)));
    }
    if let Some(path) = secret_file(cluster.auth_pass_file.as_deref()) {
        let text = read_secret(&path, "VRRP password");
        results.push(text.and_then(|text| AuthPass::parse(&text).map(drop).map_err(Error::from)));
    }
    if let Some(path) = secret_file(cluster.notify_url_file.as_deref()) {
        results.push(read_notify_url(&path).map(drop));
    }

    let mut registries: BTreeSet<PathBuf> = BTreeSet::new();
    let mut others: BTreeSet<PathBuf> = BTreeSet::new();
    for host in &cluster.hosts {
        registries.extend(host.registries.as_deref().map(resolve));
        if let K3sSource::File(path) = &host.k3s {
            others.insert(resolve(path));
        }
        others.extend(host.images.iter().map(|image| resolve(image.path())));
        others.extend(host.ssh.identity_files.iter().flatten().map(|p| resolve(p)));
        others.extend(host.ssh.sudo_password_file.as_deref().map(resolve));
    }
    for store in cluster.snapshot_schedule.iter().flat_map(|s| &s.targets) {
        others.extend(secret_file(Some(store.key_file.as_path())));
    }

    results.extend(registries.iter().map(|p| read_registries(p).map(drop)));
    results.extend(others.iter().map(|p| check_readable(p)));

    let mut errors: Vec<Error> = results.into_iter().filter_map(Result::err).collect();
    if let Err(payload_errors) = PayloadFiles::read(cluster, directory) {
        errors.extend(payload_errors);
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(combine_errors(&errors))
    }
}

/// Reads and validates a registries.yaml.
///
/// # Errors
/// Returns `Invalid` if the file is unreadable or invalid.
pub fn read_registries(path: &Path) -> Result<RegistriesConfig> {
    let name = path.display().to_string();
    let text = system::user_input::read_text(path)
        .map_err(|e| Error::invalid(format!("cannot read {name}")).because(e))?;
    RegistriesConfig::parse(&text).map_err(|problems| invalid_file(&name, &problems))
}

/// Combines the errors about several files into one error.
pub fn combine_errors(errors: &[Error]) -> Error {
    if let [only] = errors {
        return only.clone();
    }
    let lines: Vec<String> = errors.iter().map(Error::chain_with_hint).collect();
    Error::invalid(format!(
        "found {} in the files that the cluster config names:\n{}",
        config::pluralize(errors.len(), "error"),
        lines.join("\n")
    ))
}

fn check_readable(path: &Path) -> Result<()> {
    // Opening a directory succeeds, but reading a directory fails.
    File::open(path)
        .and_then(|file| file.take(1).read_to_end(&mut Vec::new()))
        .map(drop)
        .map_err(|e| Error::invalid(format!("cannot read {}", path.display())).because(e))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(top: &str, directory: &Path) -> Result<()> {
        let text = format!("vip: 10.0.0.10\n{top}\nhosts: [{{host: node1, role: server}}]\n");
        check_named_files(&ClusterSpec::parse(&text, |_| None).unwrap(), directory)
    }

    #[test]
    fn a_missing_registries_file_exits_with_2() {
        let directory = tempfile::tempdir().unwrap();
        let top = "registries: no-such-file.yaml";
        let error = check(top, directory.path()).unwrap_err();
        assert_eq!(error.kind.exit_code(), 2);
        assert!(error.message.contains("no-such-file.yaml"));

        std::fs::write(directory.path().join("no-such-file.yaml"), "mirrors: {}\n").unwrap();
        check(top, directory.path()).unwrap();
    }

    #[test]
    fn a_byte_order_mark_is_not_part_of_a_secret() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("pass"), "\u{feff}s3cret\r\n").unwrap();
        check("vrrp: {authPassFile: pass}", directory.path()).unwrap();
    }

    #[test]
    fn an_endless_file_is_refused() {
        for top in [
            "tokenFile: /dev/zero",
            "registries: /dev/zero",
            "manifests: [/dev/zero]",
            "env: {A: {file: /dev/zero}}",
        ] {
            let error = check(top, Path::new("")).unwrap_err();
            assert_eq!(error.kind.exit_code(), 2);
            assert!(error.chain().contains("32 MiB"), "{top}");
        }
    }

    #[test]
    fn all_unreadable_files_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("file-3")).unwrap();
        let top = "tokenFile: file-1
registries: file-2
k3s: {path: file-3}
images: [file-4.tar]
ssh: {identityFiles: [file-5], sudoPasswordFile: file-9}
env: {A: {file: file-6}}
files: [{source: file-7, path: /etc/a}]
manifests: [file-8.yaml]";
        let error = check(top, directory.path()).unwrap_err();
        assert_eq!(error.kind.exit_code(), 2);
        for n in 1..=9 {
            assert!(
                error.message.contains(&format!("file-{n}")),
                "{}",
                error.message
            );
        }
    }
}
