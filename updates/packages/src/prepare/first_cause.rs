//! Finds the first cause of a failure in the output of a package manager. The last lines usually
//! describe only the consequences, such as packages that remain unconfigured.

use std::collections::BTreeSet;

use system::{CommandOutput, Error};

use super::failure_cause::cause_in_output;

/// Output of up to this many lines is shown completely.
const SHORT_OUTPUT_LINES: usize = 6;
/// The number of lines before the package manager's error that can contain the error of a script.
const SCRIPT_LINES: usize = 20;

/// Returns the lines around the first error, preceded by the error of the script that caused it.
/// Returns the last lines if the output has no recognizable error.
pub(crate) fn first_cause(out: &CommandOutput) -> String {
    let stdout = text_lines(&out.stdout);
    let stderr = text_lines(&out.stderr);
    let mut shown = excerpt(if stderr.is_empty() { &stdout } else { &stderr });

    // A full disk explains any other error. dpkg passes on the stdout of its scripts.
    let host_problem = stderr
        .iter()
        .chain(&stdout)
        .find(|line| cause_in_output(line).is_some());
    let is_dpkg = stderr.iter().any(|line| line.starts_with("dpkg: error"));
    let script_error = stdout.iter().find(|line| is_dpkg && is_script_error(line));
    for line in [script_error, host_problem].into_iter().flatten() {
        shown.retain(|other| other != line);
        shown.insert(0, line);
    }
    shown.join("\n")
}

/// Returns the error for the `failures` of scripts that rpm or pacman reported. Those reports contain
/// only an exit code, so the error also quotes the first error that a script printed.
pub(crate) fn script_failure(out: &CommandOutput, failures: &str) -> Error {
    let lines = out.stdout.lines().chain(out.stderr.lines());
    // zypper wraps each line in XML, and dnf 5 adds a prefix.
    let cause = lines
        .filter_map(|line| line.trim_end_matches("</message>").rsplit("\">").next())
        .map(|line| line.trim_start_matches(">>>").trim())
        .filter(|line| !line.contains("scriptlet") && !line.contains("failed to execute correctly"))
        .find(|line| is_script_error(line));

    let cause = cause.map_or_else(String::new, |line| format!("{line}; "));
    Error::failed(format!("a package script failed: {cause}{failures}"))
}

fn text_lines(text: &str) -> Vec<&str> {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect()
}

fn excerpt<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    if lines.len() <= SHORT_OUTPUT_LINES {
        return lines.to_vec();
    }

    let first = lines
        .iter()
        .position(|line| is_manager_error(line))
        .or_else(|| lines.iter().position(|line| is_script_error(line)));
    let Some(first) = first else {
        return lines[lines.len().saturating_sub(SHORT_OUTPUT_LINES)..].to_vec();
    };

    // The line after the error of a script often names a log file.
    let cause = (first.saturating_sub(SCRIPT_LINES)..first).find(|&i| is_script_error(lines[i]));
    let follows_script = lines[first].starts_with("dpkg: ");
    let start = cause.unwrap_or(first.saturating_sub(if follows_script { 2 } else { 0 }));
    let numbers: BTreeSet<_> = (start..start + 2).chain(first..first + 4).collect();
    numbers
        .iter()
        .filter_map(|&i| lines.get(i).copied())
        .collect()
}

fn is_manager_error(line: &str) -> bool {
    let prefixes = ["dpkg: error", "E: ", "Error: ", "error: "];
    prefixes.iter().any(|prefix| line.starts_with(prefix)) || line.contains("scriptlet failed")
}

/// Compares whole words, because a package can have a name such as `libgpg-error0`.
fn is_script_error(line: &str) -> bool {
    let has_word = |known: &[&str]| {
        line.split([' ', ':', '!', ',', '.'])
            .any(|word| known.iter().any(|k| word.eq_ignore_ascii_case(k)))
    };
    has_word(&["error", "fatal", "failed", "cannot", "unable", "denied"])
        && !has_word(&["warning", "W", "debconf"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_with_the_cause_instead_of_the_consequences() {
        let noise = "Unpacking libgpg-error0 (1.51-4) ...\nwarning: cannot set the locale\n";
        let failure = "further advice\n".repeat(7)
            + "dpkg: error processing package first (--configure):\n"
            + &"dpkg: error processing package other (--configure):\n".repeat(9);
        for cause in [
            "Error! Bad return status for module build on kernel: 6.12.0 (x86_64)",
            "/dev/sdz does not exist, so cannot grub-install to it!",
            "gzip: stdout: No space left on device",
        ] {
            for (stdout, stderr) in [("", cause), (cause, "")] {
                let shown = first_cause(&CommandOutput {
                    code: Some(100),
                    stdout: format!("{noise}{stdout}"),
                    stderr: format!("{noise}{stderr}\n{failure}"),
                });
                assert!(shown.starts_with(cause), "{shown}");
                assert!(shown.contains("package first"), "{shown}");
            }
        }
    }
}
