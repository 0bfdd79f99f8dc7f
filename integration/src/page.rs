//! Runs the commands of a documentation page on lab hosts, as a reader of the page would.
//!
//! The code blocks of a page have this format:
//! - A command after `$ ` runs as root on the control host, from which all other hosts are
//!   reachable. A command after `node1# ` runs on the host `node1`.
//! - A command that ends with `\` continues on the next line. A command with `<<'END'` continues up
//!   to the line `END`. A confirmation prompt receives `y`.
//! - The lines below a command are the expected output, in which `…` matches any text.
//! - A `yaml` block whose first line is `# NAME` is written to the file `NAME`.

use anyhow::{Context as _, Result, bail, ensure};

use crate::{Host, Lab};

/// Returns the language and content of each fenced code block of a Markdown page.
pub fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.split_once('\n'))
}

/// Splits a page into steps, so that a test can act between two steps. A step consists of a command
/// block and the preceding file blocks.
///
/// # Errors
/// Fails unless the page has exactly `N` command blocks, because the test would otherwise skip
/// commands.
pub fn steps<const N: usize>(page: &str) -> Result<[String; N]> {
    let (mut steps, mut step) = (Vec::new(), String::new());
    for (language, block) in blocks(page) {
        step.extend(["```", language, "\n", block, "```\n"]);
        if language.is_empty() {
            steps.push(std::mem::take(&mut step));
        }
    }
    let count = steps.len();
    steps
        .try_into()
        .ok()
        .with_context(|| format!("the page has {count} command blocks, but the test expects {N}"))
}

/// Writes the files and runs the commands of a page, or of a step of a page. `from` is the control
/// host. Each pair in `names` replaces a name on the page with the name in the lab.
///
/// # Errors
/// Fails if a command fails, or if the output of a command does not match the page.
pub fn follow(lab: &Lab, from: &Host, page: &str, names: &[(&str, &str)]) -> Result<()> {
    let page = names
        .iter()
        .fold(page.to_owned(), |page, (page_name, lab_name)| {
            page.replace(page_name, lab_name)
        });
    for (language, block) in blocks(&page) {
        match (language, file_name(block)) {
            ("yaml", Some(name)) => from.write(&format!("/root/{name}"), 0o600, block)?,
            ("", _) => {
                for command in commands(block)? {
                    command.run(lab, from)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the file name from a first line of the form `# NAME`, or `None` if the block has no such
/// line.
fn file_name(block: &str) -> Option<&str> {
    let name = block.lines().next()?.strip_prefix("# ")?;
    (!name.contains(' ')).then_some(name)
}

/// A command on a documentation page, with the expected output.
#[derive(Debug, PartialEq)]
struct Command<'a> {
    /// The name of the lab host that runs the documented command, or `None` for the control host
    /// (prompt `$ `).
    host: Option<&'a str>,
    line: String,
    expected_output: Vec<&'a str>,
}

/// Parses the commands of a code block. Fails if the block does not start with a command.
fn commands(block: &str) -> Result<Vec<Command<'_>>> {
    let mut commands: Vec<Command<'_>> = Vec::new();
    for line in block.lines() {
        match (commands.last_mut(), prompt(line)) {
            (Some(last), _) if last.is_incomplete() => {
                last.line.push('\n');
                last.line.push_str(line);
            }
            (_, Some((host, typed))) => commands.push(Command {
                host,
                line: typed.to_owned(),
                expected_output: Vec::new(),
            }),
            (Some(last), None) => last.expected_output.push(line),
            (None, None) => bail!("a code block starts with output instead of a command: {line}"),
        }
    }
    Ok(commands)
}

/// Splits a line with a shell prompt into the host and the command. Returns `None` if the line has
/// no prompt.
fn prompt(line: &str) -> Option<(Option<&str>, &str)> {
    if let Some(typed) = line.strip_prefix("$ ") {
        return Some((None, typed));
    }
    let (host, typed) = line.split_once("# ")?;
    let is_name = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric());
    is_name.then_some((Some(host), typed))
}

impl Command<'_> {
    fn is_incomplete(&self) -> bool {
        self.line.ends_with('\\')
            || (self.line.contains("<<'END'") && !self.line.ends_with("\nEND"))
    }

    fn run(&self, lab: &Lab, from: &Host) -> Result<()> {
        let host = self.host.map_or(Ok(from), |name| lab.host(name))?;
        let typed = format!("cd; exec 2>&1; {}", self.line);
        let output = match host.sh(&typed) {
            Err(e) if format!("{e:#}").contains("stdin is not a terminal") => {
                let on_terminal = ["env", "TERM=dumb", "script", "-qec", &typed, "/dev/null"];
                // `apply` asks once for the hosts, and once for smart updates.
                host.exec_with(on_terminal, b"y\ny\n")?.checked()
            }
            output => output,
        };
        let output =
            output.with_context(|| format!("a command on the page failed: {}", self.line))?;
        let expected = self.expected_output.join("\n");
        ensure!(
            matches_output(&output, &expected),
            "{}\nprinted\n{output}\nbut the page shows\n{expected}",
            self.line
        );
        Ok(())
    }
}

/// Returns whether `output` contains the parts of `expected` in order, ignoring differences in
/// whitespace. `…` separates the parts.
fn matches_output(output: &str, expected: &str) -> bool {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (output, expected) = (words(output), words(expected));
    let mut rest = output.as_str();
    expected.split('…').all(|part| {
        let found = rest.split_once(part.trim());
        rest = found.map_or("", |(_, after)| after);
        found.is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "Prose.\n\n```yaml\n# some.yaml\nkey: value\n```\n\n```\n$ smartup status \\\n    --watch\nh1   Ready\nnode1# reboot\n```\n";

    #[test]
    fn distinguishes_file_blocks_from_command_blocks() -> Result<()> {
        let found: Vec<_> = blocks(PAGE).collect();
        assert_eq!(found[0].0, "yaml");
        assert_eq!(file_name(found[0].1), Some("some.yaml"));
        let status = Command {
            host: None,
            line: "smartup status \\\n    --watch".to_owned(),
            expected_output: vec!["h1   Ready"],
        };
        let reboot = Command {
            host: Some("node1"),
            line: "reboot".to_owned(),
            expected_output: Vec::new(),
        };
        assert_eq!(commands(found[1].1)?, [status, reboot]);
        assert!(commands("key: value\n").is_err());
        Ok(())
    }

    #[test]
    fn an_ellipsis_matches_any_output() {
        assert!(matches_output("a   b\nc d e", "b c … e"));
        assert!(matches_output("anything", ""));
        assert!(!matches_output("a b c", "c … b"));
    }
}
