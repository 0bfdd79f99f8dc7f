//! Collects one host's part of a support bundle: status, logs and configuration. Secrets are
//! redacted before the data leaves the host.
//!
//! Only the sources listed in this module are collected. A bundle is most useful on a broken host,
//! so an unavailable source adds a line to `missing.txt` instead of causing an error.

mod cluster_objects;
mod host_files;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k3s::K3sHost;
use serde::Serialize;
use system::{Context as _, Error, Redactor, Result};
use tokio_util::sync::CancellationToken;

pub use self::host_files::yaml_as_json;
use crate::doctor::{ExaminedHost, examine_host};
use crate::status::gather_status;

/// The files of a support bundle, as a map from file name (without a directory) to content.
pub type SupportFiles = BTreeMap<String, String>;

/// The name of a support bundle file, with the file content or the error that prevented the
/// collection.
type CollectedFile = (String, Result<String>);

/// The timeout for collecting one file of a support bundle.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum total size of the support bundle files of one host, in bytes. Encoded as JSON, the
/// files must fit into one line of the `smartup node` protocol (16 MiB).
const MAX_TOTAL_BYTES: usize = 6 << 20;

/// The names of support bundle files, each with the shell command that produces the content.
const COMMANDS: [(&str, &str); 7] = [
    (
        "system.txt",
        "date -u; uname -a; cat /etc/os-release /proc/uptime /proc/loadavg; \
         head -n 3 /proc/meminfo; stat -fc 'cgroup: %T' /sys/fs/cgroup; \
         PATH=$PATH:/usr/local/bin k3s --version",
    ),
    ("disks.txt", "df -hlT -x tmpfs; df -il -x tmpfs"),
    ("network.txt", "ip address; ip route; ip -6 route; ss -lntu"),
    (
        "firewall.txt",
        "firewall-cmd --list-all-zones; ! command -v ufw > /dev/null || ufw status verbose",
    ),
    (
        "units.txt",
        "systemctl --failed; systemctl --all list-units 'k3s*' 'smartup*' 'keepalived*' \
         'firewalld*' 'ufw*'",
    ),
    ("boots.txt", "journalctl --list-boots | tail -n 20"),
    // The logs are read from disk, because the API server may be broken.
    (
        "operator.log",
        "tail -v -n 1000 /var/log/pods/vz-maintenance-operator_smartup-*/*/*.log",
    ),
];

/// The names of the log files in a support bundle, each with its journalctl filter. `k3s.log` is
/// not listed, because its filter depends on the host.
const JOURNALS: [(&str, &str); 5] = [
    ("keepalived.log", "-u keepalived"),
    ("firewalld.log", "-u firewalld"),
    ("smartup-runs.log", "-t smartup"),
    ("smartup-units.log", "-u 'smartup-*'"),
    ("kernel.log", "-p warning _TRANSPORT=kernel"),
];

/// The names of the support bundle files that contain no secrets. Only these files are collected if
/// the host's secrets are unreadable, for example because of a failing disk.
const WITHOUT_SECRETS: [&str; 4] = ["system.txt", "disks.txt", "network.txt", "kernel.log"];

/// Collects the support bundle files of this host without changing the host.
///
/// # Errors
/// Fails if the process does not run as root.
pub async fn collect_support(k3s: &K3sHost, stop: CancellationToken) -> Result<SupportFiles> {
    if !k3s.is_root() {
        return Err(Error::failed("smartup must run as root").hint(
            "run the command with sudo, or run it from your workstation with `-f \
                 cluster.yaml`",
        ));
    }

    let mut redactor = Redactor::new()?;
    let mut collected = match host_files::read_configuration(k3s, &mut redactor) {
        Ok(configuration) => configuration,
        // Unknown secrets cannot be redacted from logs, so only files without secrets are
        // collected.
        Err(e) => {
            let mut harmless = command_outputs(k3s, |name| WITHOUT_SECRETS.contains(&name)).await;
            harmless.push(("files that may contain secrets".into(), Err(e)));
            return Ok(redacted_files(harmless, &redactor, MAX_TOTAL_BYTES));
        }
    };

    let (status, doctor, outputs, objects) = tokio::join!(
        collect_file("status.json", async {
            pretty_json(&gather_status(k3s, stop.clone()).await?)
        }),
        collect_file("doctor.json", doctor_findings(k3s, stop.clone())),
        command_outputs(k3s, |_| true),
        cluster_objects::read_objects(k3s,),
    );
    collected.extend([status, doctor].into_iter().chain(outputs).chain(objects));
    Ok(redacted_files(collected, &redactor, MAX_TOTAL_BYTES))
}

async fn collect_file(name: &str, text: impl Future<Output = Result<String>>) -> CollectedFile {
    let text = tokio::time::timeout(COLLECT_TIMEOUT, Box::pin(text)).await;
    (name.into(), text.context("timed out").flatten())
}

async fn doctor_findings(k3s: &K3sHost, stop: CancellationToken) -> Result<String> {
    let host = Arc::new(ExaminedHost::this_host(k3s, None, stop).await?);
    pretty_json(&examine_host(&host, &[]).await)
}

/// Runs the commands and journal queries whose file names pass `is_selected`, and returns the
/// outputs.
async fn command_outputs(k3s: &K3sHost, is_selected: fn(&str) -> bool) -> Vec<CollectedFile> {
    let commands = COMMANDS.map(|(name, line)| (name, line.to_owned()));
    let k3s_filter = format!("-u '{}'", k3s::paths::known_units(k3s).join("' -u '"));
    let filters = [("k3s.log", k3s_filter.as_str())]
        .into_iter()
        .chain(JOURNALS);
    let journals = filters.map(|(name, filter)| {
        (
            name,
            format!("journalctl --utc -o short-iso -n 5000 {filter}"),
        )
    });

    let all: Vec<_> = commands.into_iter().chain(journals).collect();
    let selected = all.iter().filter(|(name, _)| is_selected(name));

    join_all(selected.map(async |(name, line)| {
        let output = k3s.run("sh", &["-c", line], COLLECT_TIMEOUT).await;
        (
            (*name).to_owned(),
            output.map(|output| output.stdout + &output.stderr),
        )
    }))
    .await
}

fn pretty_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string_pretty(value).context("cannot serialize to JSON")
}

/// Redacts all files, and then truncates the largest files until the total fits into `budget`
/// bytes. Redaction comes first, because a truncated secret would not be recognized.
fn redacted_files(
    collected: Vec<CollectedFile>,
    redactor: &Redactor,
    mut budget: usize,
) -> SupportFiles {
    let mut files = Vec::new();
    let mut missing = Vec::new();
    for (name, text) in collected {
        match text {
            Ok(text) => files.push((name, redactor.redact(&text))),
            Err(e) => missing.push(format!("{name}: {}\n", e.chain())),
        }
    }
    if !missing.is_empty() {
        files.push(("missing.txt".into(), redactor.redact(&missing.concat())));
    }

    files.sort_by_key(|(_, text)| text.len());
    let count = files.len();
    for (index, (_, text)) in files.iter_mut().enumerate() {
        keep_tail(text, budget / (count - index));
        budget = budget.saturating_sub(text.len());
    }

    files.into_iter().collect()
}

fn keep_tail(text: &mut String, limit: usize) {
    if text.len() > limit {
        let cut = (text.len() - limit..text.len()).find(|at| text.is_char_boundary(*at));
        text.replace_range(..cut.unwrap_or(text.len()), "(truncated)\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_does_not_truncate_other_files() {
        let collected = vec![
            ("flood.log".into(), Ok("ä".repeat(5000) + "the end")),
            ("small.txt".into(), Ok("whole".into())),
            (
                "api.json".into(),
                Err(Error::failed("https://me:pw@proxy is down")),
            ),
        ];
        let files = redacted_files(collected, &Redactor::new().unwrap(), 300);
        assert_eq!(files["small.txt"], "whole");
        assert_eq!(
            files["missing.txt"],
            "api.json: https://(redacted)@proxy is down\n"
        );
        assert!(files["flood.log"].ends_with("äthe end"));
        assert!((200..300).contains(&files["flood.log"].len()));
    }
}
