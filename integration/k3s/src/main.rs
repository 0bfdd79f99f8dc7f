//! A stand-in for `k3s` on lab hosts where the real k3s is not available. The stand-in imitates the
//! command line, files, endpoints and failures of k3s, and runs real Kubernetes and etcd binaries.

mod addons;
mod agent;
mod client;
mod control_plane;
mod datastore;
mod encryption;
mod layout;
mod lease;
mod log;
mod manifests;
mod node;
mod notify;
mod options;
mod process;
mod proxy;
mod release;
mod security;
mod server;
mod server_state;
mod supervisor;
mod tokens;

use anyhow::{Context as _, Result, bail};
use options::cli::{Command, Parsed};
use std::os::unix::process::CommandExt as _;
use tokio::signal::unix::{SignalKind, signal};

const USAGE: &str = "NAME:
   k3s - Kubernetes, but small and simple

USAGE:
   k3s [global options] command [command options] [arguments...]

COMMANDS:
   server           Run management server
   agent            Run node agent
   kubectl          Run kubectl
   ctr              Run ctr
   token            Manage tokens
   etcd-snapshot    Trigger an immediate etcd snapshot

GLOBAL OPTIONS:
   --help, -h     show help
   --version, -v  print the version
";

/// The name of the environment variable that passes the command-line arguments to the re-executed
/// k3s stand-in, so that `ps` does not show the arguments.
const ARGUMENTS: &str = "LAB_K3S_ARGUMENTS";

fn main() {
    if let Err(e) = dispatch() {
        log::fatal(&format!("{e:#}"));
    }
}

fn dispatch() -> Result<()> {
    let mut words = std::env::args();
    let binary = words.next().unwrap_or_default();
    let mut args: Vec<String> = words.collect();
    match std::path::Path::new(&binary)
        .file_name()
        .and_then(|n| n.to_str())
    {
        Some("kubectl") => return kubectl(&args),
        Some("ctr") => return ctr(&args),
        _ => {}
    }
    // `--debug` has the same meaning before and after the subcommand.
    if args.len() > 1 && args[0] == "--debug" {
        args.swap(0, 1);
    }
    let (command, rest) = match args.split_first() {
        Some((c, rest)) => (c.as_str(), rest.to_vec()),
        None => ("help", Vec::new()),
    };
    match command {
        "server" => run(Command::Server, rest),
        "agent" => run(Command::Agent, rest),
        "etcd-snapshot" => run(Command::Snapshot, rest),
        "token" => run(Command::Token, rest),
        "kubectl" => kubectl(&rest),
        "ctr" => ctr(&rest),
        "--version" | "-v" => {
            println!(
                "k3s version {} (1d4adb03)\ngo version go1.26.8",
                release::name()
            );
            Ok(())
        }
        "help" | "--help" | "-h" => {
            print!("{USAGE}");
            Ok(())
        }
        flag if flag.starts_with('-') => {
            print!("Incorrect Usage: flag provided but not defined: {flag}\n\n{USAGE}");
            bail!(
                "flag provided but not defined: -{}",
                flag.trim_start_matches('-')
            )
        }
        other => bail!("No help topic for '{other}'"),
    }
}

fn run(command: Command, mut args: Vec<String>) -> Result<()> {
    let verb = if !command.runs_a_node() && args.first().is_some_and(|a| !a.starts_with('-')) {
        args.remove(0)
    } else {
        String::new()
    };
    let help = |arg: &String| ["--help", "-help", "-h"].contains(&arg.as_str());
    if args.iter().any(help) {
        // All flags are validated before the help is printed.
        let others: Vec<String> = args.into_iter().filter(|arg| !help(arg)).collect();
        return match Parsed::parse(command, &others, |_| None) {
            Ok(_) => {
                print!("{}", command.options());
                Ok(())
            }
            Err(e) => {
                print!("Incorrect Usage: {e}\n\n{}", command.options());
                bail!("{e}")
            }
        };
    }
    if command.runs_a_node() {
        args = hide_arguments(command, &args)?;
    }
    let environment = |name: &str| std::env::var(name).ok();
    // The Node's annotation also contains the keys that a server skips.
    let mut reported = vec![command.name().to_owned()];
    if command.reads_the_configuration() {
        let file = options::config::file(&args, environment("K3S_CONFIG_FILE"));
        let from_files = options::config::flags(&file)?;
        reported.extend(from_files.iter().chain(&args).cloned());
        args = [options::config::without_unknown(command, from_files), args].concat();
    }
    let flags = match Parsed::parse(command, &args, environment) {
        Ok(flags) => flags,
        Err(e) => {
            print!("Incorrect Usage: {e}\n\n{USAGE}");
            bail!("{e}");
        }
    };
    if command.runs_a_node() && !rustix::process::geteuid().is_root() {
        bail!("must run as root unless --disable-agent is specified");
    }
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if command.runs_a_node() {
        process::unpack(&layout::Layout::new(
            flags.one("data-dir").unwrap_or_default(),
        ))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let work = async move {
        match command {
            Command::Server => Box::pin(server::run(&flags, &reported)).await,
            Command::Agent => Box::pin(join(&flags, &reported)).await,
            Command::Snapshot => datastore::snapshot::command(&verb, &flags).await,
            Command::Token => tokens::command(&verb, &flags).await,
        }
    };
    // Spawn the work on a worker thread. Child processes are killed when the thread that started
    // them exits, and worker threads run until the process exits.
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            done = tokio::spawn(work) => done?,
            _ = terminate.recv() => process::stop().await,
            _ = interrupt.recv() => process::stop().await,
        }
    })
}

/// Hides the arguments from `ps`, as k3s does, because arguments may contain secrets. Re-executes
/// this binary with the arguments in an environment variable, and returns the arguments in the new
/// process image. As in k3s, the new `PATH` ends with the bundled iptables.
fn hide_arguments(command: Command, args: &[String]) -> Result<Vec<String>> {
    if let Ok(hidden) = std::env::var(ARGUMENTS) {
        return Ok(serde_json::from_str(&hidden)?);
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let mut reexec = std::process::Command::new("/proc/self/exe");
    reexec
        .arg0(std::env::args().next().unwrap_or_default())
        .arg(command.name())
        .env("PATH", format!("{path}:{}/aux", layout::KUBERNETES))
        .env(ARGUMENTS, serde_json::to_string(args)?);
    bail!("exec k3s: {}", reexec.exec())
}

/// Runs `k3s agent`.
async fn join(flags: &Parsed, args: &[String]) -> Result<()> {
    let token =
        options::settings::token(flags, "token", "token-file")?.context("--token is required")?;
    let url = flags
        .one("server")
        .context("--server is required")?
        .trim_end_matches('/')
        .to_owned();
    let node = options::settings::Node::new(flags).await?;
    info!("Starting k3s agent {} (1d4adb03)", release::name());
    let balancer = node::loadbalancer::LoadBalancer::start(&node.layout, &url).await?;
    let local = format!("https://{}", node::loadbalancer::ADDRESS);
    let ready = || {
        info!("k3s agent is up and running");
        if let Err(e) = notify::ready() {
            error!("cannot notify systemd: {e}");
        }
    };
    agent::run(node, &local, Some((balancer, url)), &token, args, ready).await
}

/// Executes the real kubectl. Uses the kubeconfig of k3s unless `KUBECONFIG` is set.
fn kubectl(args: &[String]) -> Result<()> {
    let mut command = std::process::Command::new(process::kubernetes("kubectl"));
    command.args(args).env(release::VARIABLE, release::name());
    command.envs(process::go_runtime());
    if std::env::var_os("KUBECONFIG").is_none_or(|v| v.is_empty()) {
        command.env("KUBECONFIG", options::cli::DEFAULT_KUBECONFIG);
    }
    bail!("exec kubectl: {}", command.exec())
}

fn ctr(args: &[String]) -> Result<()> {
    let mut command = std::process::Command::new(process::kubernetes("ctr"));
    command.args(args);
    if std::env::var_os("CONTAINERD_ADDRESS").is_none() {
        command.env("CONTAINERD_ADDRESS", node::containerd::SOCKET);
    }
    if std::env::var_os("CONTAINERD_NAMESPACE").is_none() {
        command.env("CONTAINERD_NAMESPACE", "k8s.io");
    }
    bail!("exec ctr: {}", command.exec())
}
