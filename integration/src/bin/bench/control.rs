//! The control host from which the benchmarks set up the other hosts. The control host is the lab's
//! probe, with an SSH key, a `known_hosts` file and a separate home directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use integration::{Lab, yaml_host};
use system::FileSystem;

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, vip};
use crate::measure::memory::{self, Peak};

/// The control host with a temporary home directory, which is deleted on drop.
#[derive(Debug)]
pub struct Control<'a> {
    lab: &'a Lab,
    home: tempfile::TempDir,
}

impl<'a> Control<'a> {
    /// Creates the home directory, with the SSH host keys of all lab hosts in `known_hosts`.
    pub fn new(lab: &'a Lab) -> Result<Self> {
        let control = Self {
            lab,
            home: tempfile::tempdir()?,
        };
        let addresses = lab.hosts().iter().map(|host| host.ipv4().to_string());
        let scan = ["ssh-keyscan", "-t", "ed25519"]
            .map(str::to_owned)
            .into_iter()
            .chain(addresses);
        let keys = lab.probe().exec(scan)?.checked()?;
        ensure!(
            keys.lines().count() == lab.hosts().len(),
            "ssh-keyscan did not return a key for every host"
        );
        let known_hosts = control.write(".ssh/known_hosts", &keys)?;
        // ssh ignores $HOME, so a wrapper selects this file for the `ssh -G` calls of smartup.
        let wrapper = format!(
            "#!/bin/sh\n\
             [ \"$1\" != -G ] || set -- -F /dev/null -o UserKnownHostsFile={} \"$@\"\n\
             exec /usr/bin/ssh \"$@\"\n",
            known_hosts.display()
        );
        let bin = control.home().join("bin");
        std::fs::create_dir(&bin)?;
        FileSystem::local().write_atomically(bin.join("ssh"), wrapper.as_bytes(), 0o755)?;
        Ok(control)
    }

    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Returns the path of the SSH key that grants root access to every lab host.
    pub fn key(&self) -> PathBuf {
        self.lab.ssh_key()
    }

    /// Writes a file at `path`, relative to the home directory, and returns the absolute path.
    pub fn write(&self, path: &str, content: &str) -> Result<PathBuf> {
        let path = self.home().join(path);
        std::fs::create_dir_all(path.parent().unwrap_or(self.home()))?;
        std::fs::write(&path, content)
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    /// Runs `smartup apply` with a cluster.yaml.
    pub fn apply(&self, binary: &Binary, file: &Path) -> Result<()> {
        self.run(binary.command(&["apply", "--yes"], file))
    }

    /// Writes a `cluster.yaml` for `hosts`, and returns the path. `extra_keys` contains additional
    /// top-level lines.
    pub fn cluster_file(&self, hosts: &ClusterHosts<'_>, extra_keys: &str) -> Result<PathBuf> {
        let mut text = format!(
            "vip: {}\nssh: {{user: root, identityFiles: [{}]}}\n{extra_keys}hosts:\n",
            vip(),
            self.key().display()
        );
        for (host, role) in hosts.roles() {
            text.push_str(&yaml_host(&format!("{}, role: {role}", host.ipv4())));
        }
        self.write("cluster.yaml", &text)
    }

    /// Runs a command on the control host. Fails if the command exits with an error.
    pub fn run<S: AsRef<OsStr>>(&self, argv: impl IntoIterator<Item = S>) -> Result<()> {
        let mut command = self.lab.probe().command(argv);
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}/bin:{inherited}", self.home().display());
        command
            .env("HOME", self.home())
            .env("PATH", path)
            .env_remove("SSH_AUTH_SOCK")
            .current_dir(self.home())
            .stdin(Stdio::null());
        let output = command
            .output()
            .with_context(|| format!("cannot run {command:?}"))?;
        let decode = |stream: &[u8]| String::from_utf8_lossy(stream).into_owned();
        ensure!(
            output.status.success(),
            "{}\n{}{}",
            output.status,
            decode(&output.stdout),
            decode(&output.stderr)
        );
        Ok(())
    }

    /// Runs `work`, and returns the peak memory of the control host's processes during that time.
    /// The sampling uses CPU time.
    pub fn peak_memory(&self, work: impl FnOnce() -> Result<()>) -> Result<Peak> {
        let network = self.lab.probe().exec(["readlink", "/proc/self/ns/net"])?;
        let network = PathBuf::from(network.checked()?.trim());
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let peak = scope.spawn(|| memory::peak(&network, &stop));
            let result = work();
            stop.store(true, Ordering::Relaxed);
            result.map(|()| peak.join().unwrap_or_default())
        })
    }
}
