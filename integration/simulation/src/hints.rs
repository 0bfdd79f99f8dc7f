//! Executes the commands that an error recommends.

use host::job::snapshot::{RejoinCluster, StopForRestore};
use system::{Error, Result};

use crate::{HostId, World};

/// The simulated seconds between two commands of the user.
const COMMAND_DELAY: u64 = 20;

impl World {
    /// Executes all commands that the hint of `error` quotes in backticks, in order. Commands for a
    /// host run on `host`. Panics if the hint is missing, or if a command fails or is unknown.
    pub fn follow_hint(&self, host: HostId, error: &Error) {
        let hint = error
            .hint
            .as_ref()
            .unwrap_or_else(|| panic!("no hint: {}", error.chain()));

        // A quoted flag or a single word names an option, and is not a command.
        let commands = hint
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|text| text.contains(' ') && !text.starts_with('-'));
        for command in commands.flat_map(|line| line.split(" && ")) {
            if let Err(failure) = self.execute(host, command) {
                panic!(
                    "`{command}` failed: {}\n  recommended by: {}",
                    failure.chain(),
                    error.chain_with_hint()
                );
            }
            self.wait(COMMAND_DELAY);
        }
    }

    /// Executes a command line of the user. Commands for a host run on `host`.
    pub fn execute(&self, host: HostId, command: &str) -> Result<()> {
        let words: Vec<&str> = command.split_whitespace().collect();
        let disk = self.disk(host);
        match words[..] {
            ["smartup", "apply"] | ["smartup", "apply", "-f", _] => self.run(Self::apply)?,
            ["smartup", "snapshot", "stop"] => self.run(async |world| {
                let local = world.local(host).await?;
                local.call(&local.spec, &StopForRestore).await.map(drop)
            })?,
            ["smartup", "snapshot", "rejoin"] => self.run(async |world| {
                let job = RejoinCluster {
                    join_token: None,
                    finish: true,
                    timeout: std::time::Duration::from_secs(60),
                };
                let local = world.local(host).await?;
                local.call(&local.spec, &job).await.map(drop)
            })?,
            // These commands change nothing.
            ["smartup", "status" | "doctor" | "plan", ..]
            | ["journalctl", ..]
            | ["systemctl", "status", ..] => {}
            ["systemctl", action @ ("start" | "stop" | "restart"), unit] => {
                let unit = format!("{}.service", unit.trim_end_matches(".service"));
                if action != "start" {
                    self.state().stop_unit(host, &unit);
                }
                if action != "stop" {
                    self.state().start_unit(host, &unit);
                }
            }
            ["k3s", "certificate", "rotate"] => self.state().rotate_certificates(host),
            ["k3s", ref args @ ..] => {
                self.state()
                    .run_k3s(host, crate::K3S_VERSION, args)
                    .map_err(Error::failed)?;
            }
            ["systemctl", action, "--no-block", unit] => {
                self.execute(host, &format!("systemctl {action} {unit}"))?;
            }
            ["mkdir", "-p", path] => std::fs::create_dir_all(disk.path(path)).unwrap(),
            ["echo", ref text @ .., ">", path] => {
                disk.write(path, text.join(" ").trim_matches('\''));
            }
            ["rm", path] | ["rm", "-f" | "-r" | "-rf", path] => disk.remove(path),
            ["hostnamectl", "set-hostname", name] => self.state().hosts[host].name = name.into(),
            ["systemctl", "daemon-reload"] => self.state().daemon_reload(host),
            ["mv", from, to] => std::fs::rename(disk.path(from), disk.path(to)).unwrap(),
            ["smartup", "remove" | "reset", ..] => {
                self.execute_removal(host, &words[1..])?;
            }
            ["kubectl", "delete", "node", name] => {
                let mut state = self.state();
                let cluster = state.clusters.len() - 1;
                state.delete_node(cluster, name);
            }
            ["kubectl", "-n", namespace, "delete", "secret", name] => {
                let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
                self.state()
                    .cluster_mut()
                    .objects
                    .remove(&path)
                    .ok_or_else(|| Error::failed("not found"))?;
            }
            _ => return Err(Error::failed("the simulation cannot execute this command")),
        }
        Ok(())
    }
}
