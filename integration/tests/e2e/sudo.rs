//! Tests root access through sudo and sudo-rs, including the sources of the password and the errors
//! on hardened hosts.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Outcome, Variant};
use serde_json::Value;

use crate::common::{Control, FILE, yaml};
use crate::ssh_login::on_a_terminal;

const PASSWORD: &str = "correct horse-battery";
const PASSWORD_FILE: &str = "/root/sudo.txt";
const VARIABLE: &str = "SMARTUP_SUDO_PASSWORD";
const SUDOERS: &str = "/etc/sudoers.d/admin";
const UPLOAD_DIR: &str = "/var/lib/smartup/bin";

/// A shell command that prints only `0` if the command runs as root and has an empty stdin.
const WHOAMI: &str = "id -u; cat";

/// Returns a cluster config that applies the `ssh` settings to the host with sudo and the host with
/// sudo-rs.
fn config(ssh: &str) -> String {
    let server = format!("h2, role: server, ssh: {{{ssh}}}");
    let agent = format!("h3, role: agent, ssh: {{{ssh}}}");
    yaml("", &[&server, &agent])
}

/// Runs smartup on the control host without a terminal, with `variable` as the value of
/// `SMARTUP_SUDO_PASSWORD`. An empty value is the same as an unset variable. Fails if the output
/// contains the password.
fn smartup(control: &Control<'_>, variable: &str, args: &[&str]) -> Result<Outcome> {
    let assignment = format!("{VARIABLE}={variable}");
    let prefix = ["setsid", "-w", "env", assignment.as_str(), "smartup"];
    let outcome = control.host.exec([prefix.as_slice(), args].concat())?;
    ensure!(
        !outcome.stdout.contains(PASSWORD) && !outcome.stderr.contains(PASSWORD),
        "the output contains the password: {outcome:?}"
    );
    Ok(outcome)
}

/// Runs [`WHOAMI`] on both hosts with debug logging, and returns the two results.
fn run(control: &Control<'_>, variable: &str) -> Result<[Value; 2]> {
    let args = ["-vvv", "run", "-f", FILE, "-o", "json", "--", WHOAMI];
    let outcome = smartup(control, variable, &args)?;
    serde_json::from_str(&outcome.stdout).with_context(|| format!("{outcome:?}"))
}

fn is_root(result: &Value) -> bool {
    result["exit_code"] == 0 && result["output"] == "0"
}

/// Returns true if a host's result from `smartup run` has no exit code, and has an error that
/// contains `identifier`.
fn failed_with(result: &Value, identifier: &str) -> bool {
    let error = result["error"].as_str().unwrap_or_default();
    result["exit_code"].is_null() && error.contains(identifier)
}

fn add_users(host: &Host) -> Result<()> {
    host.sh(&format!(
        "for user in admin guest; do
           useradd -m $user
           install -D -m 600 /root/.ssh/authorized_keys /home/$user/.ssh/authorized_keys
           chown -R $user /home/$user
           echo \"$user:{PASSWORD}\" | chpasswd
         done"
    ))?;
    host.write(SUDOERS, 0o440, "admin ALL=(ALL) ALL\n")
}

#[test]
fn passwords_and_hardened_hosts() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).and(1, Variant::Testing))?;
    let [workstation, classic, rust] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    add_users(classic)?;
    add_users(rust)?;
    let version = workstation.sh("ssh admin@h3 sudo --version 2>&1")?;
    ensure!(version.contains("sudo-rs"), "{version}");
    let control = Control::on(&lab, workstation.name(), &config("user: admin"))?;

    // Without a password, `run` reports the cause and the ways to provide a password.
    let results = run(&control, "")?;
    ensure!(
        results.iter().all(|r| failed_with(r, "sudoPasswordFile")),
        "{results:?}"
    );

    // The environment variable provides the password.
    let results = run(&control, PASSWORD)?;
    ensure!(results.iter().all(is_root), "{results:?}");
    let results = run(&control, "wrong")?;
    ensure!(
        results
            .iter()
            .all(|r| failed_with(r, VARIABLE) && !failed_with(r, "sudoPasswordFile")),
        "{results:?}"
    );

    // One prompt serves both hosts, and a wrong password causes a second prompt.
    let prompt = "sudo password for admin: ";
    let command = format!("smartup run -f {FILE} -- true");
    let (code, screen) = on_a_terminal(&control, &command, prompt, &["wrong", PASSWORD])?;
    ensure!(
        code == 0 && screen.matches(prompt).count() == 2 && !screen.contains(PASSWORD),
        "{code}: {screen}"
    );

    // The file takes precedence over the variable. `plan` uploads the binary and sends a job.
    workstation.write(PASSWORD_FILE, 0o600, format!("{PASSWORD}\n"))?;
    control.write_config(&config("user: admin, sudoPasswordFile: sudo.txt"))?;
    let plan = ["plan", "--exit-code", "-f", FILE];
    let outcome = smartup(&control, "wrong", &plan)?;
    ensure!(outcome.code == 3, "{outcome:?}");

    // A noexec mount is reported, and the uploaded binary is removed.
    classic.sh(&format!(
        "mkdir -p {UPLOAD_DIR}
         mount --bind {UPLOAD_DIR} {UPLOAD_DIR}
         mount -o remount,bind,noexec {UPLOAD_DIR}"
    ))?;
    let outcome = smartup(&control, "", &plan)?;
    ensure!(
        outcome.code == 1
            && outcome.stdout.contains("noexec")
            && outcome.stdout.contains(UPLOAD_DIR),
        "{outcome:?}"
    );
    let files = classic.run(["ls", "-A", UPLOAD_DIR])?;
    ensure!(files.trim().is_empty(), "{files}");

    // A password that sudo does not need must not reach the command.
    let passwordless = "admin ALL=(ALL) NOPASSWD: ALL\n";
    for host in [classic, rust] {
        host.write(SUDOERS, 0o440, passwordless)?;
    }
    let results = run(&control, PASSWORD)?;
    ensure!(results.iter().all(is_root), "{results:?}");

    // Only the original sudo enforces requiretty.
    let requiretty = format!("Defaults requiretty\n{passwordless}");
    classic.write(SUDOERS, 0o440, requiretty)?;
    let results = run(&control, "")?;
    ensure!(
        failed_with(&results[0], "Defaults:admin !requiretty") && is_root(&results[1]),
        "{results:?}"
    );
    classic.write(SUDOERS, 0o440, passwordless)?;

    // For a user without a sudo rule, the error suggests a rule.
    control.write_config(&config("user: guest"))?;
    let results = run(&control, PASSWORD)?;
    ensure!(
        results
            .iter()
            .all(|r| failed_with(r, "`guest ALL=(ALL) ALL`")),
        "{results:?}"
    );

    for host in [classic, rust] {
        let journal = host.run(["journalctl", "--no-pager", "-o", "cat"])?;
        ensure!(
            !journal.contains(PASSWORD),
            "the journal of {} contains the password",
            host.name()
        );
    }
    Ok(())
}
