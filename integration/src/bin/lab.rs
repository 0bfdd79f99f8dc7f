//! The `lab` command, for running lab hosts manually.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};
use clap::{Args, Parser, Subcommand};
use integration::{Lab, LabSpec, Variant, gc, reboot_supervisor};

/// Run test hosts with systemd, SSH, firewalld and keepalived in a private network on this machine
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    after_help = "Example:\n  lab up 3\n  lab exec h1 -- systemctl status\n  lab cut-power h1\n  lab down"
)]
struct Cli {
    /// Name of the lab
    #[arg(long, global = true, env = "SMARTUP_LAB_NAME", default_value = "lab")]
    name: String,
    #[command(subcommand)]
    command: Cmd,
}

#[derive(Debug, Subcommand)]
enum Cmd {
    /// Start a lab that runs until `lab down`
    Up(Up),
    /// Start a lab for the duration of a command, which gets the lab name in `SMARTUP_LAB_NAME`
    With {
        #[command(flatten)]
        up: Up,
        /// Command to run, with its arguments
        #[arg(required = true, last = true)]
        argv: Vec<String>,
    },
    /// Run a command on a host
    Exec {
        /// Name of the host, e.g. h1
        host: String,
        /// Command to run, with its arguments
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        argv: Vec<String>,
    },
    /// Log in to a host, or run a command on the host, over SSH
    Ssh {
        /// Name of the host, e.g. h1
        host: String,
        /// Shell command to run
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        line: Vec<String>,
    },
    /// Open a shell or run a command in the lab network, outside the hosts
    Shell {
        /// Command to run, with its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        argv: Vec<String>,
    },
    /// Simulate a power failure of a host
    CutPower(HostArg),
    /// Start a host that is powered off
    PowerOn(HostArg),
    /// Reboot a host, and wait until the host is ready
    Reboot(HostArg),
    /// Suspend all processes of a host
    Freeze(HostArg),
    /// Resume a frozen host
    Thaw(HostArg),
    /// Disconnect or reconnect the network cable of a host
    Cable {
        /// Name of the host, e.g. h1
        host: String,
        /// Action to perform on the cable
        #[arg(value_parser = ["pull", "plug"])]
        what: String,
    },
    /// Silently drop all packets to and from a host
    Partition(HostArg),
    /// Revert `lab partition`
    Heal(HostArg),
    /// Silently drop all packets between two hosts
    Cut(HostPair),
    /// Revert `lab cut`
    Reconnect(HostPair),
    /// Drop a percentage of the packets to and from a host
    Lose {
        /// Name of the host, e.g. h1
        host: String,
        /// Packet loss, from 0 to 100
        percent: u8,
    },
    /// Erase the disk of a host that is powered off
    Wipe(HostArg),
    /// List the hosts with their state and addresses
    Status,
    /// Stop the lab and delete its files
    Down,
    /// Remove the labs whose owner process has exited
    Gc,
    /// Build the lab components that are not cached yet
    Cache {
        /// Names of the components, e.g. `debian13` or `kubernetes`
        #[arg(required = true)]
        trees: Vec<String>,
    },
    /// Print the path of the k3s binary for the hosts. Downloads the release if `SMARTUP_LAB_K3S`
    /// is a version such as v1.37.2+k3s1
    K3s,
    #[command(hide = true)]
    KeepHost { directory: PathBuf, host: String },
    #[command(hide = true)]
    Reap { directory: PathBuf },
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a flag")]
struct Up {
    /// Number of hosts with keepalived and firewalld
    hosts: u8,
    /// Number of additional hosts without keepalived and firewalld. Both packages are available
    /// through apt
    #[arg(long, default_value_t = 0)]
    plain: u8,
    /// Number of additional hosts with Debian 12
    #[arg(long, default_value_t = 0)]
    debian12: u8,
    /// Number of additional hosts with packages from Debian testing
    #[arg(long, default_value_t = 0)]
    testing: u8,
    /// Number of additional hosts with netplan, needrestart, ufw, sudo-rs and uutils
    #[arg(long, default_value_t = 0)]
    ubuntu_like: u8,
    /// Number of additional hosts with NetworkManager and dbus-broker, and without iptables
    #[arg(long, default_value_t = 0)]
    rhel_like: u8,
    /// Avoid long builds: omit kine, and use the prebuilt Kubernetes if micromamba is installed.
    #[arg(long, conflicts_with = "debian12")]
    fastest: bool,
    /// Like --fastest, but also use an older etcd and CoreDNS that need no build
    #[arg(long, conflicts_with_all = ["debian12", "fastest"])]
    packaged: bool,
    /// Do not install k3s or its dependencies on the hosts
    #[arg(long)]
    no_k3s: bool,
    /// Do not install k3s or smartup on the hosts
    #[arg(long)]
    bare: bool,
}

impl Up {
    fn spec(&self) -> LabSpec {
        let mut spec = LabSpec::hosts(self.hosts)
            .and(self.plain, Variant::Plain)
            .and(self.debian12, Variant::Debian12)
            .and(self.testing, Variant::Testing)
            .and(self.ubuntu_like, Variant::UbuntuLike)
            .and(self.rhel_like, Variant::RhelLike);
        if self.fastest {
            spec = spec.with_fastest_kubernetes();
        }
        if self.packaged {
            spec = spec.with_packaged_programs();
        }
        if self.no_k3s || self.bare {
            spec = spec.without_k3s();
        }
        if self.bare {
            spec = spec.without_smartup();
        }
        spec
    }
}

#[derive(Debug, Args)]
struct HostArg {
    /// Name of the host, e.g. h1
    host: String,
}

#[derive(Debug, Args)]
struct HostPair {
    /// Name of the first host
    a: String,
    /// Name of the second host
    b: String,
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<ExitCode> {
    let lab = || Lab::open(&cli.name);
    match cli.command {
        Cmd::Up(up) => status(&Lab::up(&up.spec().named(&cli.name).kept())?)?,
        Cmd::With { up, argv } => {
            let lab = Lab::up(&up.spec().named(&cli.name))?;
            let (binary, arguments) = argv.split_first().context("no command")?;
            let result = run_attached(
                Command::new(binary)
                    .args(arguments)
                    .env("SMARTUP_LAB_NAME", lab.id()),
            );
            lab.down()?;
            return result;
        }
        Cmd::Exec { host, argv } => return run_attached(&mut lab()?.host(&host)?.command(argv)?),
        Cmd::Ssh { host, line } => return run_attached(&mut lab()?.host(&host)?.ssh_command(line)),
        Cmd::Shell { argv } if argv.is_empty() => {
            return run_attached(&mut lab()?.probe().command(["bash"]));
        }
        Cmd::Shell { argv } => return run_attached(&mut lab()?.probe().command(argv)),
        Cmd::CutPower(args) => lab()?.host(&args.host)?.power_cut()?,
        Cmd::PowerOn(args) => lab()?.host(&args.host)?.power_on()?,
        Cmd::Reboot(args) => lab()?.host(&args.host)?.reboot()?,
        Cmd::Freeze(args) => lab()?.host(&args.host)?.freeze()?,
        Cmd::Thaw(args) => lab()?.host(&args.host)?.thaw()?,
        Cmd::Cable { host, what } if what == "pull" => lab()?.host(&host)?.cable_pull()?,
        Cmd::Cable { host, .. } => lab()?.host(&host)?.cable_plug()?,
        Cmd::Partition(args) => lab()?.host(&args.host)?.partition()?,
        Cmd::Heal(args) => lab()?.host(&args.host)?.heal()?,
        Cmd::Cut(pair) => {
            let lab = lab()?;
            lab.host(&pair.a)?.cut(lab.host(&pair.b)?)?;
        }
        Cmd::Reconnect(pair) => {
            let lab = lab()?;
            lab.host(&pair.a)?.reconnect(lab.host(&pair.b)?)?;
        }
        Cmd::Lose { host, percent } => lab()?.host(&host)?.lose(percent)?,
        Cmd::Wipe(args) => lab()?.host(&args.host)?.wipe()?,
        Cmd::Status => status(&lab()?)?,
        Cmd::Down => lab()?.down()?,
        Cmd::Gc => gc::collect()?.iter().for_each(|id| println!("{id}")),
        Cmd::Cache { trees } => integration::fill_cache(&trees)?,
        Cmd::K3s => println!("{}", integration::k3s()?.display()),
        Cmd::KeepHost { directory, host } => reboot_supervisor::supervise(&directory, &host)?,
        Cmd::Reap { directory } => gc::reap(&directory)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command with inherited standard streams, and returns the command's exit code.
fn run_attached(command: &mut Command) -> Result<ExitCode> {
    let code = integration::exit_code(command.status()?);
    Ok(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn status(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        println!(
            "{}  {:10}  {}",
            host.name(),
            host.state()?,
            host.addresses()?.join(" ")
        );
    }
    Ok(())
}
