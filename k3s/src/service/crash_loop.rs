//! Detects a crash loop, in which systemd keeps restarting k3s and k3s exits with the same error
//! each time.

use system::OptionSyntax;

use crate::diagnose_log;

/// The number of consecutive exits of k3s with the same error that count as a crash loop. A single
/// exit can be a transient failure.
pub(crate) const MAX_EXITS: u32 = 3;
/// The number of log lines to read, which is enough to cover [`MAX_EXITS`] starts of k3s.
pub(crate) const LOG_LINES: usize = 20_000;
/// The error with which k3s exits if its first start ended after etcd had created the database, and
/// before k3s had stored the keys of the cluster (`pkg/cluster/bootstrap.go`).
pub(crate) const NO_BOOTSTRAP_DATA: &str = "no bootstrap data found in datastore";

/// Returns the error message with which k3s exited in each of the last [`MAX_EXITS`] runs in the log of
/// its unit. Returns `None` if k3s exited less often, if the messages differ, or if the cause is
/// transient.
pub(crate) fn repeated_exit_message(log: &[String]) -> Option<&str> {
    let mut exits = exit_lines(log);
    let last = exits.pop()??;
    let earlier = exits
        .iter()
        .rev()
        .take(MAX_EXITS as usize - 1)
        .filter(|exit| {
            exit.is_some_and(|exit| normalized_message(exit) == normalized_message(last))
        });
    let is_transient = diagnose_log(OptionSyntax::default(), &[last.to_owned()])
        .is_some_and(|cause| cause.is_transient);
    (earlier.count() + 1 == MAX_EXITS as usize && !is_transient).then(|| bare_message(last))
}

/// Returns the error of the first exit in the log, unless that error is the `repeated` message. The
/// repeated error can be a consequence of the first error.
pub(crate) fn other_first_exit<'a>(log: &'a [String], repeated: &str) -> Option<&'a str> {
    // A process that was killed has logged no error.
    let status = log.iter().find(|line| line.contains("Main process exited"));
    let first = exit_lines(log).first()?.or(status.map(String::as_str))?;
    (normalized_message(first) != normalized_message(repeated)).then(|| bare_message(first))
}

/// Returns the line that names the cause of each exit, if k3s logged such a line.
fn exit_lines(log: &[String]) -> Vec<Option<&str>> {
    let mut exits = Vec::new();
    let mut cause_line = None;
    for line in log {
        if line.contains("Scheduled restart job") {
            exits.push(cause_line.take());
        } else if line_weight(line) > 0 && line_weight(line) >= cause_line.map_or(0, line_weight) {
            cause_line = Some(line.as_str());
        }
    }
    exits
}

/// Ranks a log line from 0 to 3 by how likely the line names the cause of an exit. Ordinary errors
/// rank low, because many components log follow-up errors while k3s shuts down.
fn line_weight(line: &str) -> u8 {
    if line.contains("level=fatal") || line.starts_with("panic: ") {
        3
    } else if line.contains(SHUTDOWN) {
        2
    } else {
        u8::from(line.contains("level=error"))
    }
}

/// The text that k3s logs when the exit of one component shuts down the whole process.
const SHUTDOWN: &str = "Shutdown request received: ";

/// Returns the message of a log line without the timestamp and the level.
fn bare_message(line: &str) -> &str {
    line.split_once(" msg=")
        .map_or(line, |(_, message)| message.trim_matches('"'))
}

/// Returns the message of a log line without digits, so that times, ports and process IDs do not
/// affect a comparison.
fn normalized_message(line: &str) -> String {
    bare_message(line)
        .chars()
        .filter(|c| !c.is_ascii_digit())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a log with one run of k3s for each of the given exit messages.
    fn log(exits: &[&str]) -> Vec<String> {
        let run = |(n, exit): (usize, &&str)| {
            [
                "time=\"2026-12-19T01:02:03Z\" level=info msg=\"Starting k3s\"".to_owned(),
                "time=\"2026-12-19T01:02:04Z\" level=error msg=\"Sending HTTP 503 response\""
                    .into(),
                (*exit).to_owned(),
                "k3s-agent.service: Main process exited, code=exited, status=1/FAILURE".into(),
                format!("k3s-agent.service: Scheduled restart job, restart counter is at {n}."),
            ]
        };
        exits.iter().enumerate().flat_map(run).collect()
    }

    #[test]
    fn three_identical_exits_are_a_crash_loop() {
        let port = |n: u16| format!("level=fatal msg=\"listen on 127.0.0.1:{n}: not permitted\"");
        let exits = [port(1), port(22), port(333)];
        let exits: Vec<&str> = exits.iter().map(String::as_str).collect();
        assert_eq!(
            repeated_exit_message(&log(&exits)),
            Some("listen on 127.0.0.1:333: not permitted")
        );
        assert_eq!(
            repeated_exit_message(&log(&exits[..2])),
            None,
            "two exits are not a crash loop"
        );
        assert_eq!(
            repeated_exit_message(&log(&[exits[0], "level=fatal msg=other", exits[1]])),
            None
        );
        assert_eq!(
            repeated_exit_message(&log(&["panic: x"; 3])),
            Some("panic: x")
        );
    }

    #[test]
    fn a_shutdown_request_outranks_later_errors() {
        let exit = "level=error msg=\"Shutdown request received: kubelet exited: no such flag\"\nlevel=error msg=\"flannel: closed\"";
        let lines: Vec<String> = log(&[exit; 3])
            .iter()
            .flat_map(|l| l.lines())
            .map(str::to_owned)
            .collect();
        assert_eq!(
            repeated_exit_message(&lines),
            Some("Shutdown request received: kubelet exited: no such flag")
        );
    }

    #[test]
    fn transient_errors_are_not_a_crash_loop() {
        let joining =
            "level=fatal msg=\"ETCD join failed: etcdserver: too many learner members in cluster\"";
        assert_eq!(repeated_exit_message(&log(&[joining; 5])), None);
        assert_eq!(repeated_exit_message(&[]), None);
    }
}
