//! A rolling update of eight nodes, in which a download takes as long as an installation.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::mirror::{Mirror, write_index};
use integration::report::{Table, row};
use serde_json::Value;

use crate::binary::Binary;
use crate::compared::Compared;
use crate::local::run;
use crate::operator::Operator;
use crate::provision;
use crate::target::{Limit, Target, Unit};

const NODES: u8 = 8;
/// The package to update. The name of a kernel package causes a drain, but this package does not
/// request a reboot.
const PACKAGE: &str = "linux-image-amd64";
/// The duration of one package download, and of one package installation, in the rolling update
/// benchmark, in seconds.
const STEP_SECONDS: u64 = 20;
/// The speed of each connection to the mirror, in bytes per second.
const MIRROR_RATE: u64 = 1_000_000;
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(40 * 60);
/// A shell script that builds version 2 of the Debian package `$0`, with `$1` bytes of data and a
/// `postinst` script that sleeps for `$2` seconds.
const BUILD_PACKAGE: &str = r#"umask 022
mkdir -p root/DEBIAN "root/usr/share/$0"
head -c "$1" /dev/urandom >"root/usr/share/$0/data"
cat >root/DEBIAN/control <<END
Package: $0
Version: 2
Architecture: all
Maintainer: lab <lab@example.com>
Description: benchmark data
END
printf '#!/bin/sh\nsleep %s\n' "$2" >root/DEBIAN/postinst
chmod 755 root/DEBIAN/postinst
dpkg-deb -Znone --root-owner-group --build root "$0_2.deb"
rm -r root"#;

/// The duration and the number of package downloads of one benchmarked rolling update.
#[derive(Debug)]
pub struct Rollout {
    /// The time from resuming updates until the last node has finished its update.
    duration: Duration,
    downloads: usize,
}

/// Creates a cluster of three servers and five agent nodes, and updates one package on all nodes.
///
/// # Errors
/// Fails if a download starts while updates are still suspended, or if a node does not install the
/// package.
pub fn measure(binary: &Binary) -> Result<Rollout> {
    let repository = tempfile::tempdir()?;
    let numbers = [STEP_SECONDS * MIRROR_RATE, STEP_SECONDS];
    run(Command::new("sh")
        .args(["-ec", BUILD_PACKAGE, PACKAGE])
        .args(numbers.map(|number| number.to_string()))
        .current_dir(repository.path()))?;
    write_index(repository.path())?;

    let lab = provision::create(binary, NODES)?;
    let operator = Operator::enable(&lab, binary)?;
    let mirror = Mirror::serve(lab.probe(), repository.path(), Some(MIRROR_RATE))?;
    for host in lab.hosts() {
        mirror.use_on(host)?;
    }
    operator.discover_updates()?;
    ensure!(
        mirror.package_requests() == 0,
        "a download started while updates were suspended"
    );

    operator.resume()?;
    let start = now();
    operator.wait_for("the update of all nodes", ROLLOUT_TIMEOUT, is_updated)?;
    let duration = now().saturating_sub(start);

    for host in lab.hosts() {
        let format = "${Version} ${db:Status-Status}";
        let state = host.run(["dpkg-query", "-W", "-f", format, PACKAGE])?;
        ensure!(
            state == "2 installed",
            "{PACKAGE} has the state {state:?} on {}",
            host.name()
        );
    }
    Ok(Rollout {
        duration,
        downloads: mirror.package_requests(),
    })
}

fn is_updated(update: &Value) -> bool {
    update["status"]["lastUpdate"].is_string() && update["spec"]["transaction"].is_null()
}

/// Returns the performance target for the duration of the rolling update.
pub fn targets(results: &Compared<Rollout>) -> Vec<Target> {
    vec![Target::of(
        "Rolling update of 8 nodes with a slow mirror",
        Unit::Seconds,
        Limit::TimesBaseline(0.6),
        results,
        |rollout| rollout.duration.as_secs_f64(),
    )]
}

/// Returns the report table of the rolling update benchmark, with one row for each run.
pub fn table(results: &Compared<Rollout>) -> Table {
    Table {
        title: "Rolling update of 8 nodes",
        head: row(["Build", "Duration", "Package downloads"]),
        rows: results.rows(|rollout| {
            [
                Unit::Seconds.format(Some(rollout.duration.as_secs_f64())),
                rollout.downloads.to_string(),
            ]
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_updated_only_after_its_transaction_is_removed() {
        let status = json!({ "lastUpdate": "2027-01-01T00:00:00Z" });
        assert!(is_updated(&json!({ "spec": {}, "status": status })));
        assert!(!is_updated(
            &json!({ "spec": { "transaction": {} }, "status": status })
        ));
        assert!(!is_updated(&json!({ "spec": {}, "status": {} })));
    }
}
