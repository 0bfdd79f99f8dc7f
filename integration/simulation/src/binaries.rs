//! Passes the commands and the services of a host to the models of their binaries.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{HostId, State};

impl State {
    /// Runs a command to its end. Returns stdout, or stderr if the command exits with 1.
    pub fn run_program(
        &mut self,
        host: HostId,
        binary: &str,
        args: &[&str],
    ) -> Result<String, String> {
        if let Some(version) = self.k3s_version_of(host, binary) {
            return self.run_k3s(host, &version, args);
        }
        if let Some(result) = self.run_network_tool(host, binary, args) {
            return result;
        }

        // A test installs this command as a file that contains its error message.
        if binary.ends_with("iptables-save")
            && let Some(error) = self.hosts[host]
                .disk
                .read(Path::new("/usr/sbin").join(binary))
        {
            return Err(error);
        }

        if binary.ends_with("-save") && args == ["-t", "filter"] {
            return Ok(String::new());
        }

        Err(self.unmodeled(format!("{binary} {}", args.join(" "))))
    }

    pub(crate) fn process_started(
        &mut self,
        host: HostId,
        unit: &str,
        argv: &[String],
        env: &BTreeMap<String, String>,
    ) {
        self.network_unit_started(host, unit);
        self.kubeadm_unit_started(host, unit);
        if let Some(version) = argv
            .first()
            .and_then(|binary| self.k3s_version_of(host, binary))
        {
            self.start_k3s(host, unit, version, argv, env);
        }
    }

    pub(crate) fn process_stopped(&mut self, host: HostId, unit: &str) {
        if self.hosts[host]
            .k3s
            .as_ref()
            .is_some_and(|k3s| k3s.unit == unit)
        {
            self.judge_stop(host);
            self.hosts[host].k3s = None;
        }
    }
}
