//! Tests SSH host key verification with OpenSSH `known_hosts` files against a real sshd.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};

use crate::common;
use crate::common::{Control, yaml};

const KNOWN_HOSTS: &str = "/root/.ssh/known_hosts";

/// A test fixture of two lab hosts: a target host that runs sshd, and a workstation that runs
/// smartup.
struct Pair<'a> {
    host: &'a Host,
    control: Control<'a>,
}

impl<'a> Pair<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let pair = Self {
            host: lab.host("h1")?,
            control: Control::on(lab, "h2", &yaml("", &["h1, role: server"]))?,
        };
        // Install the binary in advance, so that each plan does not upload the binary again.
        let name = pair.host.run(["sha256sum", "/usr/local/bin/smartup"])?;
        let (sum, _) = name.split_once(' ').context("no checksum")?;
        pair.host.sh(&format!(
            "install -D /usr/local/bin/smartup /var/lib/smartup/bin/smartup-{sum}"
        ))?;
        Ok(pair)
    }

    /// Replaces the `known_hosts` file of the workstation with `lines`.
    fn set_known_hosts(&self, lines: &str) -> Result<()> {
        self.control.host.write(KNOWN_HOSTS, 0o600, lines)
    }

    fn known_hosts(&self) -> Result<String> {
        self.control.host.read(KNOWN_HOSTS)
    }

    /// Returns the `known_hosts` entries that `ssh-keygen -F` finds for `name`. A plain text search
    /// would fail, because Debian configures OpenSSH to hash new entries and smartup follows that
    /// setting.
    fn find_entries(&self, name: &str) -> Result<String> {
        Ok(self
            .control
            .host
            .exec(["ssh-keygen", "-F", name, "-f", KNOWN_HOSTS])?
            .stdout)
    }

    /// Returns the number of successful SSH logins on the target host.
    fn logins(&self) -> Result<usize> {
        Ok(self
            .host
            .run(["journalctl", "-u", "ssh", "-o", "cat", "--no-pager"])?
            .matches("Accepted publickey")
            .count())
    }

    /// Runs `smartup plan`, and checks that smartup trusts the target host.
    fn trusted(&self, args: &[&str]) -> Result<Outcome> {
        let outcome = self.control.plan(args)?;
        ensure!(
            outcome.code == 3,
            "known_hosts:\n{}exit code {}: {}{}",
            self.known_hosts()?,
            outcome.code,
            outcome.stdout,
            outcome.stderr
        );
        Ok(outcome)
    }

    /// Runs `smartup plan`, and checks that smartup refuses the target host with `expected` in the
    /// output. smartup must neither log in nor change `known_hosts`. Returns stdout.
    fn refused(&self, args: &[&str], expected: &str) -> Result<String> {
        let (known, logins) = (self.known_hosts()?, self.logins()?);
        let outcome = self.control.plan(args)?;
        ensure!(
            outcome.code == 4 && outcome.stdout.contains(expected),
            "known_hosts:\n{known}expected '{expected}', got exit code {}: {}{}",
            outcome.code,
            outcome.stdout,
            outcome.stderr
        );
        ensure!(
            self.known_hosts()? == known && self.logins()? == logins,
            "a login or a change to known_hosts happened despite '{expected}'"
        );
        Ok(outcome.stdout)
    }

    /// Returns the public host key of type `kind` in `known_hosts` format, which is the key type
    /// followed by the key.
    fn key(&self, kind: &str) -> Result<String> {
        let text = self
            .host
            .read(&format!("/etc/ssh/ssh_host_{kind}_key.pub"))?;
        Ok(text
            .split_whitespace()
            .take(2)
            .collect::<Vec<_>>()
            .join(" "))
    }

    fn fingerprint(&self, kind: &str) -> Result<String> {
        let line = self.host.run([
            "ssh-keygen",
            "-lf",
            &format!("/etc/ssh/ssh_host_{kind}_key.pub"),
        ])?;
        Ok(line
            .split_whitespace()
            .nth(1)
            .context("no fingerprint")?
            .to_owned())
    }

    /// Generates a new host key of type `kind` on the target host, and restarts sshd.
    fn new_key(&self, kind: &str) -> Result<()> {
        self.host.sh(&format!("cd /etc/ssh; rm -f ssh_host_{kind}_key*; ssh-keygen -q -t {kind} -N '' -f ssh_host_{kind}_key"))?;
        self.reload()
    }

    /// Restarts sshd to load its configuration and host keys, and waits until sshd listens again.
    fn reload(&self) -> Result<()> {
        let main_pid = || {
            self.host
                .run(["systemctl", "show", "ssh", "-p", "MainPID", "--value"])
        };
        let old_pid = main_pid()?;
        self.host.run(["systemctl", "restart", "ssh"])?;
        until("sshd listens again", common::WAIT_TIMEOUT, || {
            Ok(
                (main_pid()? != old_pid && self.host.exec(["nc", "-z", "127.0.0.1", "22"])?.ok())
                    .then_some(()),
            )
        })
    }
}

#[test]
fn handles_unknown_known_and_changed_keys() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).with_fastest_kubernetes())?;
    let pair = Pair::new(&lab)?;
    let (key, fingerprint) = (pair.key("ed25519")?, pair.fingerprint("ed25519")?);

    pair.set_known_hosts("")?;
    let message = pair.refused(&[], "unknown host key")?;
    ensure!(
        message.contains(&fingerprint) && message.contains(&format!("h1 {key}")),
        "the fingerprint and the line to add: {message}"
    );
    pair.trusted(&["--accept-new-host-keys"])?;
    ensure!(
        pair.find_entries("h1")?.contains(&key),
        "{}",
        pair.known_hosts()?
    );
    pair.trusted(&[])?;

    // The line that the error suggests is a valid entry.
    pair.set_known_hosts(&format!("h1 {key}\n"))?;
    pair.trusted(&[])?;

    // The host key changes, as after a reinstallation or in a man-in-the-middle attack.
    pair.new_key("ed25519")?;
    for args in [&[][..], &["--accept-new-host-keys"]] {
        let message = pair.refused(args, "host key mismatch")?;
        ensure!(
            message.contains(&pair.fingerprint("ed25519")?)
                && message.contains(&format!("{KNOWN_HOSTS}:1")),
            "{message}"
        );
    }
    // `known_hosts` has only a key of a type that the host does not have.
    pair.control.host.run([
        "ssh-keygen",
        "-q",
        "-t",
        "ecdsa",
        "-N",
        "",
        "-f",
        "/root/else",
    ])?;
    let other = pair.control.host.read("/root/else.pub")?;
    pair.set_known_hosts(&format!("h1 {other}"))?;
    pair.refused(&["--accept-new-host-keys"], "host key mismatch")?;
    // If the host has keys of several types, smartup negotiates the type that `known_hosts` has.
    pair.new_key("ecdsa")?;
    pair.set_known_hosts(&format!("h1 {}\n", pair.key("ecdsa")?))?;
    pair.trusted(&[])?;
    pair.set_known_hosts(&format!("h1 {other}h1 {}\n", pair.key("ed25519")?))?;
    pair.trusted(&[])?;
    Ok(())
}

#[test]
fn uses_the_pinned_key_and_the_port_of_the_config() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let pair = Pair::new(&lab)?;
    let key = pair.key("ed25519")?;

    // A pinned fingerprint overrides `known_hosts`.
    let pinned = format!(
        "h1, role: server, hostKey: \"{}\"",
        pair.fingerprint("ed25519")?
    );
    pair.control.write_config(&yaml("", &[&pinned]))?;
    pair.set_known_hosts("")?;
    pair.trusted(&[])?;
    ensure!(pair.known_hosts()?.is_empty(), "{}", pair.known_hosts()?);
    let wrong = "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU";
    pair.control.write_config(&yaml(
        "",
        &[&format!("h1, role: server, hostKey: \"{wrong}\"")],
    ))?;
    pair.set_known_hosts(&format!("h1 {key}\n"))?;
    let message = pair.refused(&["--accept-new-host-keys"], "pinned key")?;
    ensure!(
        message.contains(wrong) && message.contains(&pair.fingerprint("ed25519")?),
        "{message}"
    );

    // A non-default port is part of the host name in `known_hosts`.
    pair.host.sh("echo 'Port 22\nPort 2222' > /etc/ssh/sshd_config.d/ports.conf; firewall-cmd -q --add-port=2222/tcp")?;
    pair.reload()?;
    pair.control
        .write_config(&yaml("", &["h1, role: server, ssh: {port: 2222}"]))?;
    pair.set_known_hosts(&format!("[h1]:2222 {key}\n"))?;
    pair.trusted(&[])?;
    pair.set_known_hosts("")?;
    pair.trusted(&["--accept-new-host-keys"])?;
    ensure!(
        pair.find_entries("[h1]:2222")?.contains(&key) && pair.find_entries("h1")?.is_empty(),
        "{}",
        pair.known_hosts()?
    );
    Ok(())
}

/// Tests that smartup prints the notice about each new SSH host key on a separate line of the
/// terminal. Text that is appended to the progress display would be erased with the display.
#[test]
fn prints_each_new_key_in_a_terminal() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let laptop = lab.host("h3")?;
    laptop.write(
        common::FILE,
        0o644,
        yaml("", &["h1, role: server", "h2, role: agent"]),
    )?;
    let shown =
        laptop.sh("cd; TERM=xterm script -qec 'smartup plan --accept-new-host-keys' /dev/null")?;
    ensure!(
        shown.contains("hosts finished"),
        "no progress display: {shown:?}"
    );
    let notices = shown
        .split(['\r', '\n'])
        .filter(|line| line.contains("key SHA256:") && !line.contains("hosts finished"));
    ensure!(notices.count() == 2, "{shown:?}");
    ensure!(!shown.contains("remote::ssh"), "a raw log line: {shown:?}");
    Ok(())
}
