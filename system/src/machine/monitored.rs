//! Runs a command of unknown duration on this host, and records its progress.

use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncRead;

use crate::command::progress::{CommandProgress, MAX_LINE_BYTES};
use crate::command::{CommandOutput, MAX_OUTPUT, PACKAGE_ENVIRONMENT, child_command};
use crate::{Context as _, LoginProxy, OutputTail, Result};

/// The environment variables of every command, in addition to [`PACKAGE_ENVIRONMENT`]. The
/// variables make the output parseable.
const ENVIRONMENT: [&str; 4] = [
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/root",
    "LC_ALL=C",
    "TZ=UTC",
];

/// The maximum time to wait for remaining output after a command exits. A daemon that the command
/// started can keep the pipe open indefinitely.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Implements [`crate::Machine::run_monitored`] with a child of this process.
pub(crate) async fn run(
    argv: &[&str],
    proxy: &LoginProxy,
    progress: &CommandProgress,
) -> Result<CommandOutput> {
    let name = argv.first().copied().unwrap_or_default();
    crate::log_command(name, argv.get(1..).unwrap_or_default());

    let mut child = child_command("/usr/bin/env")
        .args(ENVIRONMENT)
        .args(PACKAGE_ENVIRONMENT)
        .args(argv)
        .envs(proxy.variables())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context(format!("cannot run {name}"))?;
    let group = ProcessGroup(
        child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw),
    );
    progress.command_started(group.0);

    let out = child.stdout.take();
    let err = child.stderr.take();
    let mut stdout = OutputTail::new(MAX_OUTPUT);
    let mut stderr = OutputTail::new(MAX_OUTPUT);
    let (read, status) = {
        let mut reading = pin!(async {
            tokio::try_join!(
                read_output(out, &mut stdout, progress),
                read_output(err, &mut stderr, progress)
            )
        });
        tokio::select! {
            read = &mut reading => (Some(read), child.wait().await),
            status = child.wait() => (tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, reading).await.ok(), status),
        }
    };

    let reading = || format!("cannot read the output of {name}");
    read.transpose().context(reading())?;
    let code = status.context(reading())?.code();

    // Child processes, such as daemons that the command started, must keep running.
    group.disarm();
    progress.command_ended();
    tracing::debug!(command = name, code, "command finished");

    Ok(CommandOutput {
        code,
        stdout: proxy.redact(stdout.complete_text(name)?),
        stderr: proxy.redact(stderr.complete_text(name)?),
    })
}

async fn read_output(
    pipe: Option<impl AsyncRead + Unpin>,
    tail: &mut OutputTail,
    progress: &CommandProgress,
) -> std::io::Result<()> {
    let Some(pipe) = pipe else { return Ok(()) };

    // Only complete lines are recorded, so that stdout and stderr never mix within a line.
    let mut line = Vec::new();
    tail.read_from(pipe, |written| {
        if written.contains(&b'\n') {
            progress.line_read();
        }
        for part in written.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            line.truncate(MAX_LINE_BYTES + 1);
            if part.ends_with(b"\n") {
                progress.record_line(&line);
                line.clear();
            }
        }
    })
    .await?;

    progress.record_line(&line);
    Ok(())
}

/// A guard that kills a process group when dropped, unless the guard was disarmed.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // An error means that the process group has already exited.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use std::time::Instant;

    use super::*;
    use crate::Machine;

    fn alive(pid: i32) -> bool {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.is_ok_and(|s| !s.contains(") Z"))
    }

    #[tokio::test]
    async fn runs_commands_with_a_fixed_environment() {
        let host = Machine::local();
        let out = host
            .run_monitored(&[
                "sh",
                "-c",
                "echo $LC_ALL $DEBIAN_FRONTEND; echo bad >&2; exit 3",
            ])
            .await
            .unwrap();
        assert_eq!(
            (out.code, out.stdout.as_str(), out.stderr.as_str()),
            (Some(3), "C noninteractive\n", "bad\n")
        );
    }

    #[tokio::test]
    async fn a_command_gets_the_proxy_but_cannot_print_its_password() {
        let proxy =
            LoginProxy::parse("http_proxy=http://me:s3@cret@a:1\nhttps_proxy=me:s3cret@b:1");
        let script =
            "test $https_proxy = me:s3cret@b:1 && echo $http_proxy && echo $https_proxy >&2";
        let out = run(&["sh", "-c", script], &proxy, &CommandProgress::default())
            .await
            .unwrap();

        assert_eq!(out.stdout, "http://(redacted)@a:1\n");
        assert_eq!(out.stderr, "(redacted)@b:1\n");
        assert!(!format!("{proxy:?}").contains("cret"));
    }

    #[tokio::test]
    async fn records_the_last_complete_lines_of_recorded_commands() {
        let host = Machine::local();
        for script in [
            "seq 300",
            r"printf '%2000s\n\n5%%\r100%%\r\nE: no' secret >&2",
        ] {
            host.run_recorded(&["sh", "-c", script]).await.unwrap();
        }
        host.run_monitored(&["echo", "a query"]).await.unwrap();

        let output = host.recorded_output();
        assert!(output.starts_with("104\n"), "{output}");
        let end = "\n300\n(a long line is omitted)\n100%\nE: no";
        assert!(output.ends_with(end), "{output}");
    }

    #[tokio::test]
    async fn neither_waits_for_nor_kills_a_started_daemon() {
        let started = Instant::now();
        let out = Machine::local()
            .run_monitored(&["sh", "-c", "echo one; echo two >&2; sleep 40 & echo $!"])
            .await
            .unwrap();
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "{:?}",
            started.elapsed()
        );
        let (one, daemon) = out.stdout.trim().split_once('\n').unwrap();
        assert_eq!(
            (out.code, one, out.stderr.as_str()),
            (Some(0), "one", "two\n")
        );
        let daemon = daemon.parse().unwrap();
        assert!(alive(daemon));
        rustix::process::kill_process(Pid::from_raw(daemon).unwrap(), Signal::KILL).unwrap();
    }

    #[tokio::test]
    async fn reports_progress_and_kills_the_process_group_on_drop() {
        let host = Machine::local();
        let directory = tempfile::tempdir().unwrap();
        let pid = directory.path().join("pid");
        // The PID belongs to a grandchild, which outlives the parent unless the whole process group
        // is killed.
        let script = format!(
            "echo one; sh -c 'echo $$ > {0}; mv {0} {0}s; while :; do :; done'; true",
            pid.display()
        );
        let argv = ["sh", "-c", &script];
        let mut running = Box::pin(host.run_monitored(&argv));
        let started = Instant::now();
        let mut before = host.progress_mark();
        let mut steps = 0;
        while steps < 3 {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "no CPU progress was seen"
            );
            tokio::select! {
                _ = &mut running => unreachable!(),
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            let mark = host.progress_mark();
            if mark.has_advanced_since(&before) && directory.path().join("pids").exists() {
                steps += 1;
            }
            before = mark;
        }
        let grandchild: i32 = fs::read_to_string(directory.path().join("pids"))
            .unwrap()
            .trim()
            .parse()
            .unwrap();
        assert!(alive(grandchild));
        drop(running);
        let started = Instant::now();
        while alive(grandchild) {
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "the grandchild is running"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
