//! The record of the builds whose post-install script has failed. Unlike dpkg, rpm and pacman list
//! such a build as installed.

use std::collections::BTreeMap;

use system::{Context as _, Error, Machine, Result};
use updates_api::PackageId;

const DIRECTORY: &str = "/var/lib/smartup/package-rollback";
const FILE: &str = "failed-scripts.json";

/// The installation time of each build, as the package database has it. A reinstallation changes
/// that time.
type InstallTimes = BTreeMap<PackageId, String>;

fn read(host: &Machine) -> Result<InstallTimes> {
    let path = format!("{DIRECTORY}/{FILE}");
    let Some(text) = host.fs.read_text(&path)? else {
        return Ok(InstallTimes::new());
    };

    serde_json::from_str(&text).map_err(|e| {
        Error::failed(format!("cannot parse {path}"))
            .because(e)
            .hint("delete the file")
    })
}

/// Records that the script of each of the `builds` has failed. `install_time` returns `None` for a
/// build that is not installed. A failure is only logged, because the installation has its own error.
pub(crate) async fn record(
    host: &Machine,
    builds: &[&PackageId],
    install_time: impl AsyncFn(&PackageId) -> Result<Option<String>>,
) {
    if builds.is_empty() {
        return;
    }

    let write = async {
        let mut times = read(host)?;
        for &build in builds {
            times.extend(install_time(build).await?.map(|time| (build.clone(), time)));
        }

        host.fs
            .create_private_dir_all(DIRECTORY)
            .context(format!("cannot create {DIRECTORY}"))?;
        let json = serde_json::to_vec(&times).context("cannot serialize the builds")?;
        host.fs
            .write_atomically(format!("{DIRECTORY}/{FILE}"), &json, 0o600)
    };
    if let Err(e) = write.await {
        tracing::warn!("cannot record a failed package script: {}", e.chain());
    }
}

/// Returns the recorded builds that have not been replaced, removed or reinstalled since.
pub(crate) async fn still_installed(
    host: &Machine,
    install_time: impl AsyncFn(&PackageId) -> Result<Option<String>>,
) -> Result<Vec<PackageId>> {
    let mut builds = Vec::new();
    for (build, time) in read(host)? {
        if install_time(&build).await? == Some(time) {
            builds.push(build);
        }
    }
    Ok(builds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_record_loads_whole() {
        for sample in integration_formats::samples("failed-scripts") {
            let root = sample.on_host("/var/lib/smartup/package-rollback/failed-scripts.json");
            sample.assert_whole(&read(&Machine::at(root.path())).unwrap());
        }
    }
}
