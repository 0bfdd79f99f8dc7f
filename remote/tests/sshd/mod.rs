//! Runs a real sshd on the loopback interface, with the keys in a temporary directory.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot be set up fails"
)]

use std::fs;
use std::io::Read as _;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use remote::ssh::{CommandExit, SshConnection, SshOptions, SshTarget, connect};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;

/// An sshd process that accepts root logins with the key `id` from the temporary directory.
pub struct Sshd {
    pub dir: TempDir,
    pub port: u16,
    child: Child,
    types: Vec<String>,
}

impl Sshd {
    /// Starts sshd with a host key of each type in `types`. `config` contains additional
    /// `sshd_config` lines.
    pub fn start(types: &[&str], config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        keygen(&dir.path().join("id"), "ed25519", "");
        fs::copy(
            dir.path().join("id.pub"),
            dir.path().join("authorized_keys"),
        )
        .unwrap();
        for kind in types {
            keygen(&dir.path().join(format!("host_{kind}")), kind, "");
        }
        fs::create_dir_all("/run/sshd").unwrap();
        let types: Vec<String> = types.iter().map(ToString::to_string).collect();
        let (child, port) = start(dir.path(), &types, config);
        Self {
            dir,
            port,
            child,
            types,
        }
    }

    /// Restarts sshd on a new port. `config` contains additional `sshd_config` lines.
    pub fn restart(&mut self, config: &str) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        (self.child, self.port) = start(self.dir.path(), &self.types, config);
    }

    /// Returns the PID of the sshd child process that handles the only open connection.
    pub fn child(&self) -> String {
        run(Command::new("pgrep").args(["-P", &self.child.id().to_string()]))
            .trim()
            .to_owned()
    }

    /// Sends SIGSTOP to the sshd child process that handles the only open connection.
    pub fn stop_child(&self) -> Stopped {
        let stopped = Stopped(self.child());
        run(Command::new("kill").args(["-STOP", &stopped.0]));
        stopped
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Returns the public key `NAME.pub` from the temporary directory in the format `type base64`.
    pub fn public(&self, name: &str) -> String {
        let text = self.read(&format!("{name}.pub"));
        text.split_whitespace()
            .take(2)
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Returns the fingerprint of the public key `NAME.pub`, as `ssh-keygen -l` shows the
    /// fingerprint to a user.
    pub fn fingerprint(&self, name: &str) -> config::HostKeyFingerprint {
        let stdout = run(Command::new("ssh-keygen")
            .arg("-lf")
            .arg(self.path(&format!("{name}.pub"))));
        stdout.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    /// Returns the name of the test sshd in `known_hosts` format: `[127.0.0.1]:port`.
    pub fn name(&self) -> String {
        format!("[127.0.0.1]:{}", self.port)
    }

    /// Returns a target that logs in to this sshd as root with the key `id`.
    pub fn target(&self) -> SshTarget {
        SshTarget {
            name: "127.0.0.1".into(),
            port: Some(self.port),
            user: Some("root".into()),
            identity_files: vec![self.path("id")],
            ..SshTarget::default()
        }
    }

    /// Returns client options that use only the files `config` and `known_hosts` in the temporary
    /// directory. If `config` does not exist, creates a default that disables ssh-agent.
    pub fn options(&self) -> SshOptions {
        let config = self.path("config");
        if !config.exists() {
            fs::write(&config, "IdentityAgent none\n").unwrap();
        }
        // The timeout is long because the cryptography takes seconds in an unoptimized build that
        // runs in parallel with other tests.
        let connect_timeout = Duration::from_secs(120);
        SshOptions {
            config: Some(config),
            known_hosts: vec![self.path("known_hosts")],
            connect_timeout,
            ..SshOptions::default()
        }
    }

    /// Overwrites `known_hosts` with an entry for the host key of type `kind`.
    pub fn trust_host_key(&self, kind: &str) {
        self.write(
            "known_hosts",
            &format!("{} {}\n", self.name(), self.public(&format!("host_{kind}"))),
        );
    }

    /// Logs in with the OpenSSH client, and returns true if the client trusts the host key of the
    /// test sshd, based on the `known_hosts` file in the temporary directory.
    pub fn ssh(&self) -> bool {
        let output = Command::new("ssh")
            .args([
                "-F",
                "none",
                "-o",
                "BatchMode=yes",
                "-o",
                "StrictHostKeyChecking=yes",
                "-o",
                "IdentitiesOnly=yes",
                "-o",
                "IdentityAgent=none",
            ])
            .args([
                "-o",
                "GlobalKnownHostsFile=none",
                "-o",
                &format!("UserKnownHostsFile={}", self.path("known_hosts").display()),
            ])
            .args(["-o", "UpdateHostKeys=no", "-i"])
            .arg(self.path("id"))
            .args(["-p", &self.port.to_string(), "root@127.0.0.1", "true"])
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() || stderr.contains("Host key verification failed"),
            "{stderr}"
        );
        output.status.success()
    }

    pub async fn connect(&self) -> system::Result<SshConnection> {
        connect(&self.target(), &self.options()).await
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn start(dir: &Path, types: &[String], config: &str) -> (Child, u16) {
    // The socket reserves the port until sshd listens, so that no other test gets the same port.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = reserved.local_addr().unwrap().port();
    let d = dir.display();
    let keys = types
        .iter()
        .map(|t| format!("HostKey {d}/host_{t}"))
        .collect::<Vec<_>>()
        .join("\n");
    fs::write(
        dir.join("sshd_config"),
        format!(
            "{config}\nPort {port}\nListenAddress 127.0.0.1\n{keys}\nAuthorizedKeysFile {d}/authorized_keys\nStrictModes no\nUsePAM no\n\
             PidFile none\nPasswordAuthentication no\nKbdInteractiveAuthentication no\nMaxStartups 100\nLogLevel VERBOSE\n"
        ),
    )
    .unwrap();
    let mut child = Command::new("/usr/sbin/sshd")
        .args(["-D", "-f"])
        .arg(dir.join("sshd_config"))
        .arg("-E")
        .arg(dir.join("sshd.log"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("these tests need Debian's openssh-server (/usr/sbin/sshd), and root");
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        if child.try_wait().unwrap().is_some() {
            let log = fs::read_to_string(dir.join("sshd.log")).unwrap_or_default();
            panic!("sshd ended: {log}");
        }
        if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) {
            let mut greeting = [0; 4];
            if stream.read_exact(&mut greeting).is_ok() && greeting == *b"SSH-" {
                return (child, port);
            }
        }
        assert!(Instant::now() < deadline, "sshd is not responding");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A guard for a process that was stopped with SIGSTOP. Dropping the guard kills the process.
pub struct Stopped(String);

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = Command::new("kill").args(["-KILL", &self.0]).status();
    }
}

/// An ssh-agent process that listens on the socket `agent` in the temporary directory of an
/// [`Sshd`].
pub struct Agent(Child);

impl Agent {
    /// Starts ssh-agent and adds the named keys from the temporary directory of `sshd`.
    pub fn start(sshd: &Sshd, keys: &[&str]) -> Self {
        let socket = sshd.path("agent");
        let child = Command::new("ssh-agent")
            .args(["-D", "-a"])
            .arg(&socket)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let agent = Self(child);
        while UnixStream::connect(&socket).is_err() {
            std::thread::sleep(Duration::from_millis(5));
        }
        for key in keys {
            run(Command::new("ssh-add")
                .arg("-q")
                .arg(sshd.path(key))
                .env("SSH_AUTH_SOCK", &socket));
        }
        agent
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Generates an SSH key pair in the files `path` and `path.pub`.
pub fn keygen(path: &Path, kind: &str, passphrase: &str) {
    run(Command::new("ssh-keygen")
        .args(["-q", "-t", kind, "-C", "", "-N", passphrase, "-f"])
        .arg(path));
}

/// Signs a host key with a CA key, and writes the certificate to `KEY-cert.pub`.
pub fn certify(ca_key: &Path, key: &Path, options: &[&str]) {
    run(Command::new("ssh-keygen")
        .args(["-q", "-h", "-I", "a host", "-s"])
        .arg(ca_key)
        .args(options)
        .arg(key.with_extension("pub")));
}

pub fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a remote command to completion. Returns the standard output and the exit status.
pub async fn output(connection: &SshConnection, command: &str) -> (String, CommandExit) {
    let mut process = connection.exec(command).await.unwrap();
    let mut out = String::new();
    process.stdin = None;
    process
        .stdout
        .take()
        .unwrap()
        .read_to_string(&mut out)
        .await
        .unwrap();
    (out, process.wait().await)
}
