//! Finds the deb files of builds. The name of a file does not identify its architecture. For example,
//! apt names an amd64 package `NAME_VERSION_amd64v3.deb` if the package is built for that variant.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use system::{Machine, Result};
use updates_api::PackageId;

use super::control::Build;
use super::{native_architecture, pending_downloads, query};

/// Returns the file among `files` that contains each of the `builds`. Skips a damaged file.
pub(super) async fn identify(
    host: &Machine,
    mut files: Vec<PathBuf>,
    builds: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, PathBuf>> {
    // A cache can have thousands of files, and each query starts a process.
    let names: BTreeSet<_> = builds.iter().map(PackageId::name).collect();
    files.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        file.extension().is_some_and(|suffix| suffix == "deb")
            && name.split('_').next().is_some_and(|n| names.contains(n))
    });

    let native = native_architecture(host).await?;
    let mut found = BTreeMap::new();
    for file in files {
        match build_in(host, &file, &native).await {
            Ok(Some(build)) if builds.contains(&build) => drop(found.insert(build, file)),
            Ok(_) => {}
            Err(e) => tracing::warn!("ignoring a package file: {}", e.chain()),
        }
    }
    Ok(found)
}

async fn build_in(host: &Machine, file: &Path, native: &str) -> Result<Option<PackageId>> {
    let file = file.to_string_lossy();
    let arguments = [&file, "Package", "Version", "Architecture"];
    let action = format!("read {file}");
    let record = query(host, &action, &["dpkg-deb", "--field"], arguments).await?;
    Ok(Build::parse_all(&record, native)?
        .first()
        .and_then(Build::package))
}

/// Returns the files that the installation of `requested` takes from local repositories. apt does
/// not cache those files.
pub(super) async fn in_local_repositories(
    host: &Machine,
    requested: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, PathBuf>> {
    let native = native_architecture(host).await?;
    let mut found = BTreeMap::new();
    for download in pending_downloads(host, requested).await? {
        if let Some(file) = download.uri.strip_prefix("file:").map(decode_path) {
            match build_in(host, &file, &native).await {
                Ok(build) => found.extend(build.map(|build| (build, file))),
                Err(e) => tracing::warn!("ignoring a package file: {}", e.chain()),
            }
        }
    }
    Ok(found)
}

/// Decodes the escapes in the path of a URI, such as `%2b`.
fn decode_path(encoded: &str) -> PathBuf {
    let mut parts = encoded.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let escape = part
            .split_at_checked(2)
            .and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 16).ok()?, rest)));
        let (byte, rest) = escape.unwrap_or((b'%', part));
        bytes.push(byte);
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    /// apt 3.1.10 and later put the field `Architecture-Variant` into the name of the file.
    #[tokio::test]
    async fn the_content_of_a_file_identifies_the_build() {
        let root = tempfile::tempdir().unwrap();
        let fields = r"case $2 in
            *v3.deb) printf 'Package: vim\nVersion: 2:9.0-1\nArchitecture: amd64\n' ;;
            *i386.deb) printf 'Package: libc6\nVersion: 2\nArchitecture: i386\n' ;;
            *) exit 2 ;;
        esac";
        let host = scripted(root.path(), &[("dpkg", "echo amd64"), ("dpkg-deb", fields)]);

        let files = [
            "vim_2%3a9.0-1_amd64v3.deb",
            "libc6_2_i386.deb",
            "damaged_1_all.deb",
        ];
        let builds = ["vim=2:9.0-1", "libc6=2", "libc6:i386=2", "damaged=1"];
        let builds = builds.map(|build| build.parse().unwrap()).into();
        let found = identify(&host, files.map(PathBuf::from).into(), &builds).await;

        let found: Vec<_> = found.unwrap().keys().map(ToString::to_string).collect();
        assert_eq!(found, ["libc6:i386=2", "vim=2:9.0-1"]);
    }

    #[test]
    fn decodes_the_path_of_a_local_file() {
        let path = decode_path("/srv/my%20repo/g%2b%2b_1%_all.deb");
        assert_eq!(path, Path::new("/srv/my repo/g++_1%_all.deb"));
    }
}
