//! The commands of a simulated host.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::json;
use system::{CommandOutput, Commands, Context as _, Result};

use super::{Process, addresses};
use crate::{HostId, Layer, State};

const SEARCH_PATH: [&str; 3] = ["/usr/local/bin", "/usr/sbin", "/usr/bin"];
/// The arguments that identify a command as a query. Any other command counts as a change.
const QUERY_ARGUMENTS: [&str; 12] = [
    "--check",
    "--config-test",
    "--help",
    "--no-pager",
    "--showconfig",
    "--version",
    "-S",
    "-T",
    "list",
    "ls",
    "show",
    "status",
];

#[async_trait]
impl Commands for Process {
    async fn run(
        &self,
        binary: &str,
        args: &[&OsStr],
        _timeout: Duration,
    ) -> Result<CommandOutput> {
        let Self { world, host, .. } = self;
        let args: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap()).collect();
        let context = format!("cannot run {binary}");

        if *host == crate::WORKSTATION {
            // The workstation only asks a k3s binary for its version, and uses real paths.
            assert_eq!(args, ["--version"]);
            world
                .query(*host, Layer::Command, "k3s --version")
                .context(&context)?;
            return Ok(CommandOutput {
                code: Some(0),
                stdout: std::fs::read_to_string(binary).context(&context)?,
                stderr: String::new(),
            });
        }

        // Later arguments contain times and tokens, which differ between runs.
        let operation = format!("{binary} {}", args[..args.len().min(3)].join(" "));
        let is_query = matches!(binary, "stat" | "test") || binary.ends_with("-save");
        if is_query || args.iter().any(|arg| QUERY_ARGUMENTS.contains(arg)) {
            world
                .query(*host, Layer::Command, operation)
                .context(&context)?;
        } else {
            world
                .change(*host, Layer::Command, operation)
                .context(&context)?;
        }
        if binary.starts_with('/') {
            world
                .disk(*host)
                .path(binary)
                .symlink_metadata()
                .context(context)?;
        }

        let (code, stdout, stderr) = match run(&mut world.state(), *host, binary, &args) {
            Ok(stdout) => (0, stdout, String::new()),
            Err(stderr) => (1, String::new(), stderr),
        };
        Ok(CommandOutput {
            code: Some(code),
            stdout,
            stderr,
        })
    }

    fn which(&self, name: &OsStr) -> Option<PathBuf> {
        let disk = self.world.disk(self.host);
        SEARCH_PATH
            .iter()
            .map(|directory| Path::new(directory).join(name))
            .find(|path| disk.exists(path))
    }
}

/// Runs a command of the base system, or passes the command to the model of its binary.
fn run(state: &mut State, host: HostId, binary: &str, args: &[&str]) -> Result<String, String> {
    match (binary, args) {
        ("ip", ["-j", "-d", "addr", "show"]) => Ok(links(state, host)),
        ("ip", ["-j", .., "-4", "route", "show"]) => Ok(json!([
            {"dst": "default", "gateway": "10.79.0.1", "dev": "eth0"},
            {"dst": "10.79.0.0/24", "dev": "eth0"},
        ])
        .to_string()),
        ("ip", ["-j", .., "-6", "route", "show"]) => Ok("[]".into()),
        ("journalctl", ["--unit", unit, options @ ..]) => Ok(journal(state, host, unit, options)),
        ("test", ["-e", path]) if state.hosts[host].disk.exists(path) => Ok(String::new()),
        ("test", ["-e", _]) => Err(String::new()),
        ("modprobe", ["--showconfig"]) | ("stat" | "sync" | "umount", _) => Ok(String::new()),
        _ => super::grub::run_tool(&state.hosts[host].disk, binary, args)
            .map_or_else(|| state.run_program(host, binary, args), Ok),
    }
}

fn links(state: &State, host: HostId) -> String {
    let addresses: Vec<_> = addresses(state, host)
        .iter()
        .map(|address| json!({"local": address, "prefixlen": 24, "scope": "global"}))
        .collect();
    let mac = format!("02:00:00:00:00:{host:02x}");

    json!([{"ifname": "eth0", "address": mac, "addr_info": addresses}]).to_string()
}

fn journal(state: &State, host: HostId, unit: &str, options: &[&str]) -> String {
    let since: i64 = options
        .iter()
        .find_map(|option| option.strip_prefix("--since=@"))
        .map_or(0, |second| second.parse().unwrap());
    let limit = options
        .iter()
        .skip_while(|option| **option != "--lines")
        .nth(1)
        .map_or(usize::MAX, |lines| lines.parse().unwrap());

    let unit = state.hosts[host].machine.units.get(unit);
    let lines: Vec<&str> = unit
        .iter()
        .flat_map(|unit| &unit.log)
        .filter(|(time, _)| time.as_second() >= since)
        .map(|(_, line)| line.as_str())
        .collect();
    lines[lines.len().saturating_sub(limit)..].join("\n")
}
