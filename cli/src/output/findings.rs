//! Formats doctor findings as text.

use cluster::doctor::cross_host::HostFinding;
use config::shorten_names;
use host::doctor::{DoctorFinding, DoctorVerdict};

/// Formats the findings of a single host, followed by a summary line. Passed checks are included only
/// if `include_ok` is true.
pub fn format_single_host(findings: &[DoctorFinding], include_ok: bool) -> String {
    let mut text: Vec<String> = findings
        .iter()
        .filter(|f| include_ok || f.verdict != DoctorVerdict::Ok)
        .map(|f| finding_line(f, None))
        .collect();
    if !text.is_empty() {
        text.push(String::new());
    }

    text.push(format!(
        "{}.",
        count_verdicts(findings.iter().map(|f| f.verdict))
    ));
    text.join("\n")
}

/// Formats the findings of several hosts, followed by a summary line. Identical findings are merged
/// into one entry that lists the hosts. Passed checks are included only if `include_ok` is true.
pub fn format_multiple_hosts(findings: &[HostFinding], include_ok: bool) -> String {
    let mut groups: Vec<(&DoctorFinding, Vec<&str>)> = Vec::new();
    for HostFinding { host, finding } in findings
        .iter()
        .filter(|f| include_ok || f.finding.verdict != DoctorVerdict::Ok)
    {
        match groups.iter_mut().find(|(f, _)| *f == finding) {
            Some((_, hosts)) => hosts.push(host),
            None => groups.push((finding, vec![host])),
        }
    }
    groups.sort_by_key(|(f, _)| f.rank());

    let mut text: Vec<String> = groups
        .iter()
        .map(|(f, hosts)| finding_line(f, Some(&shorten_names(hosts))))
        .collect();
    if !text.is_empty() {
        text.push(String::new());
    }

    let mut hosts: Vec<&str> = findings.iter().map(|f| f.host.as_str()).collect();
    hosts.sort_unstable();
    hosts.dedup();

    text.push(format!(
        "{}: {}.",
        config::pluralize(hosts.len(), "host"),
        count_verdicts(findings.iter().map(|f| f.finding.verdict))
    ));
    text.join("\n")
}

/// The indentation of the message in the output of `smartup doctor`, in characters: the total width
/// of the verdict and check columns.
const INDENT: usize = 28;

fn finding_line(finding: &DoctorFinding, hosts: Option<&str>) -> String {
    let DoctorFinding {
        check,
        verdict,
        message,
        hint,
    } = finding;
    let message = hosts.map_or_else(|| message.clone(), |h| format!("{h}: {message}"));
    let mut lines = message.lines();

    let mut text = format!(
        "{:<8} {check:<18} {}",
        verdict.as_str(),
        lines.next().unwrap_or_default()
    );
    for more in lines
        .map(str::to_owned)
        .chain(hint.iter().map(|h| format!("hint: {h}")))
    {
        text.extend(["\n", &" ".repeat(INDENT), &more]);
    }
    text
}

fn count_verdicts(verdicts: impl Iterator<Item = DoctorVerdict>) -> String {
    let all: Vec<DoctorVerdict> = verdicts.collect();
    let count = |verdict| all.iter().filter(|v| **v == verdict).count();
    let ok = count(DoctorVerdict::Ok);
    let warn = count(DoctorVerdict::Warn);
    let fail = count(DoctorVerdict::Fail);
    let unknown = count(DoctorVerdict::Unknown);
    format!("{ok} ok, {warn} warn, {fail} failed, {unknown} unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found() -> Vec<DoctorFinding> {
        vec![
            DoctorFinding::ok("root", "runs as root"),
            DoctorFinding::warn(
                "clock",
                "nothing keeps this host's clock right",
                "install chrony",
            ),
            DoctorFinding::fail(
                "units",
                "keepalived.service is inactive (dead)\nand has no log entries",
                "systemctl start keepalived.service",
            ),
            DoctorFinding::unknown("etcd-members", "no response within 6 s", None),
        ]
    }

    #[test]
    fn formats_the_findings_of_a_single_host() {
        insta::assert_snapshot!(format_single_host(&found(), true), @r"
        ok       root               runs as root
        warn     clock              nothing keeps this host's clock right
                                    hint: install chrony
        FAIL     units              keepalived.service is inactive (dead)
                                    and has no log entries
                                    hint: systemctl start keepalived.service
        unknown  etcd-members       no response within 6 s

        1 ok, 1 warn, 1 failed, 1 unknown.
        ");
    }

    #[test]
    fn shows_only_problems_and_notes_by_default() {
        let mut all = found();
        assert_eq!(
            format_single_host(&all[..1], false),
            "1 ok, 0 warn, 0 failed, 0 unknown."
        );

        all.truncate(2);
        all.push(DoctorFinding::note("update-checks", "a note", None));
        insta::assert_snapshot!(format_single_host(&all, false), @r"
        warn     clock              nothing keeps this host's clock right
                                    hint: install chrony
        note     update-checks      a note

        1 ok, 1 warn, 0 failed, 0 unknown.
        ");
    }

    #[test]
    fn a_hundred_hosts_with_the_same_warning_are_one_line() {
        let on = |n: usize, finding: DoctorFinding| HostFinding {
            host: format!("h{n}"),
            finding,
        };
        let mut all: Vec<HostFinding> = (1..=100)
            .flat_map(|n| found().into_iter().take(2).map(move |f| on(n, f)))
            .collect();
        all.push(on(
            2,
            DoctorFinding::fail("disk", "12 MiB free in /var/lib", "make room"),
        ));
        insta::assert_snapshot!(format_multiple_hosts(&all, false), @r"
        FAIL     disk               h2: 12 MiB free in /var/lib
                                    hint: make room
        warn     clock              h1, h2, h3, h4, h5, h6 and 94 more: nothing keeps this host's clock right
                                    hint: install chrony

        100 hosts: 100 ok, 100 warn, 1 failed, 0 unknown.
        ");
        assert!(format_multiple_hosts(&all, true).starts_with(
            "ok       root               h1, h2, h3, h4, h5, h6 and 94 more: runs as root\n"
        ));
        assert!(
            format_multiple_hosts(&all[..1], false)
                .eq("1 host: 1 ok, 0 warn, 0 failed, 0 unknown.")
        );
    }
}
