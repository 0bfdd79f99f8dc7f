//! Tests SSH authentication with a key from ssh-agent, and with an encrypted key whose passphrase
//! is typed in a terminal.

use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Lab, LabSpec, Outcome, exit_code};

use crate::common::{Control, yaml};

const PLAN: &str = "smartup plan --exit-code -f /root/cluster.yaml";

/// The time that the test waits between a terminal prompt and typing the input. The delay exceeds
/// the redraw interval of the progress display.
const TYPING_DELAY: Duration = Duration::from_millis(1200);

/// Runs `command` in a terminal, and types the next of `inputs` shortly after each `prompt`. Fails
/// if other output follows a prompt on the same line. Returns the exit code and the terminal
/// output.
pub fn on_a_terminal(
    control: &Control<'_>,
    command: &str,
    prompt: &str,
    inputs: &[&str],
) -> Result<(i32, String)> {
    let line = [
        "env",
        "TERM=xterm",
        "setsid",
        "-w",
        "script",
        "-qec",
        command,
        "/dev/null",
    ];
    let mut child = control
        .host
        .command(line)?
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (mut keys, mut screen) = (
        child.stdin.take().context("no stdin")?,
        child.stdout.take().context("no stdout")?,
    );
    let (mut output, mut typed, mut buffer) = (String::new(), 0, [0; 4096]);
    loop {
        let n = screen.read(&mut buffer)?;
        if n == 0 {
            break;
        }
        output.push_str(&String::from_utf8_lossy(&buffer[..n]));
        if let Some(input) = inputs.get(typed)
            && output.matches(prompt).count() > typed
        {
            // Give the progress display time to draw over the prompt, which a later check detects.
            std::thread::sleep(TYPING_DELAY);
            writeln!(keys, "{input}")?;
            typed += 1;
        }
    }
    ensure!(typed == inputs.len(), "prompted {typed} times: {output}");
    let undisturbed = output
        .split(prompt)
        .skip(1)
        .all(|after| after.starts_with(['\r', '\n']));
    ensure!(
        undisturbed,
        "something was drawn after the prompt: {output:?}"
    );
    Ok((exit_code(child.wait()?), output))
}

#[test]
fn logs_in_with_ssh_agent_or_passphrase() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let h1 = lab.host("h1")?;
    let control = Control::on(&lab, "h2", &yaml("", &["h1, role: server"]))?;
    control.host.sh("cd /root/.ssh; rm id_ed25519*; for k in held locked; do ssh-keygen -q -t ed25519 -N '' -f /root/$k; done")?;
    control
        .host
        .sh("ssh-keygen -q -p -N 'open, sesame' -f /root/locked")?;
    let [held, locked] =
        ["held", "locked"].map(|key| control.host.read(&format!("/root/{key}.pub")));
    let (held, locked) = (held?, locked?);
    let authorize = |keys: &str| h1.write("/root/.ssh/authorized_keys", 0o600, keys);

    // The workstation has no usable key.
    authorize(&held)?;
    let Outcome { code, stdout, .. } = control.plan(&[])?;
    ensure!(
        code == 1 && stdout.contains("root@h1") && stdout.contains("no SSH key"),
        "{code}: {stdout}"
    );
    // The key exists only in ssh-agent.
    let agent = control.host.exec([
        "ssh-agent",
        "sh",
        "-ec",
        &format!("ssh-add -q /root/held; rm /root/held; {PLAN}"),
    ])?;
    ensure!(
        agent.code == 3 && agent.stdout.contains("1 would change"),
        "{}: {}{}",
        agent.code,
        agent.stdout,
        agent.stderr
    );
    // ssh-agent has only an unauthorized key.
    authorize(&locked)?;
    control
        .host
        .sh("ssh-keygen -q -t ed25519 -N '' -C somebodys -f /root/other")?;
    let agent = control.host.exec([
        "ssh-agent",
        "sh",
        "-ec",
        &format!("ssh-add -q /root/other; {PLAN}"),
    ])?;
    ensure!(
        agent.code == 1
            && agent
                .stdout
                .contains("rejected the ssh-agent key \"somebodys\""),
        "{}: {}",
        agent.code,
        agent.stdout
    );

    // An encrypted key requires a terminal. A mistyped passphrase can be retyped, and is never
    // echoed.
    control.write_config(&yaml(
        "",
        &["h1, role: server, ssh: {identityFiles: [/root/locked]}"],
    ))?;
    let no_terminal = control.host.exec(["setsid", "-w", "sh", "-c", PLAN])?;
    ensure!(
        no_terminal.code == 1 && no_terminal.stdout.contains("no terminal"),
        "{}",
        no_terminal.stdout
    );
    ensure!(
        no_terminal.stdout.contains("ssh-add /root/locked"),
        "{}",
        no_terminal.stdout
    );
    let prompt = "Passphrase for /root/locked: ";
    let (code, output) = on_a_terminal(&control, PLAN, prompt, &["open", "open, sesame"])?;
    ensure!(
        code == 3 && output.contains("1 would change"),
        "{code}: {output}"
    );
    ensure!(
        !output.contains("sesame") && output.matches(prompt).count() == 2,
        "{output}"
    );
    let (code, output) = on_a_terminal(&control, PLAN, prompt, &["one", "two", "three"])?;
    ensure!(
        code == 1 && output.contains("3 attempts"),
        "{code}: {output}"
    );
    Ok(())
}
