//! Tests the lab itself: injected faults take effect, and a lab leaves nothing behind.

use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

fn bare(hosts: u8) -> LabSpec {
    LabSpec::hosts(hosts).without_k3s().without_smartup()
}

/// Returns whether `from` gets a reply to one ping within a second.
fn reaches(from: &Host, to: &Host) -> Result<bool> {
    Ok(from
        .exec(["ping", "-c1", "-W1", &to.ipv4().to_string()])?
        .ok())
}

/// Waits until `from` can ping `to`. After a failed ARP request, a host retries only occasionally.
fn wait_for_ping(from: &Host, to: &Host) -> Result<()> {
    until("a ping succeeds", WAIT_TIMEOUT, || {
        Ok(reaches(from, to)?.then_some(()))
    })
}

/// Returns whether any host on the layer 2 network replies within a second to an ARP request from
/// `from` for the address.
fn gets_arp_reply(from: &Host, address: Ipv4Addr) -> Result<bool> {
    Ok(from
        .exec(["arping", "-c1", "-w1", "-I", "eth0", &address.to_string()])?
        .ok())
}

/// Lists the cgroups, network namespaces, mounts, processes and directories that remain of a lab on
/// the machine.
fn leftovers(id: &str, directory: &Path) -> Vec<String> {
    let names = |directory: &str| -> Vec<PathBuf> {
        std::fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect()
    };
    let lines = |file: &Path| std::fs::read_to_string(file).unwrap_or_default();
    let mut left = Vec::new();
    let group = format!("smartup-lab.{id}");
    for hierarchy in names("/sys/fs/cgroup") {
        left.extend(
            Some(hierarchy.join(&group))
                .filter(|group| group.exists())
                .map(|group| group.display().to_string()),
        );
    }
    left.extend(
        names("/run/netns")
            .iter()
            .map(|name| name.display().to_string())
            .filter(|name| name.contains(&format!("/lab.{id}."))),
    );
    let directory_name = directory.display().to_string();
    left.extend(
        lines(Path::new("/proc/self/mountinfo"))
            .lines()
            .filter(|line| line.contains(&directory_name))
            .map(str::to_owned),
    );
    let shared = names("/run/systemd/nspawn/propagate");
    left.extend(
        shared
            .iter()
            .map(|name| name.display().to_string())
            .filter(|name| name.contains(&format!("/lab.{id}."))),
    );
    for process in names("/proc") {
        let command = lines(&process.join("cmdline"));
        if command.contains(&directory_name) || lines(&process.join("cgroup")).contains(&group) {
            left.push(format!(
                "{}: {}",
                process.display(),
                command.replace('\0', " ")
            ));
        }
    }
    left.extend(directory.exists().then_some(directory_name));
    left
}

fn wait_for_cleanup(id: &str, directory: &Path) -> Result<()> {
    until(
        "nothing left of the lab",
        WAIT_TIMEOUT,
        || match leftovers(id, directory) {
            left if left.is_empty() => Ok(Some(())),
            left => bail!("leftovers:\n{}", left.join("\n")),
        },
    )
}

#[test]
fn built_in_modules_count_as_loaded_and_others_fail() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    h1.run(["modprobe", "overlay"])?;
    h1.run(["modprobe", "br_netfilter"])?;
    assert!(!h1.exec(["modprobe", "no_such_module"])?.ok());
    Ok(())
}

#[test]
fn spawned_commands_stream_and_can_be_killed() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    let mut running = h1.spawn(["sh", "-c", "echo one; echo two; sleep 4242 & sleep 4242"])?;
    assert_eq!(running.line()?.as_deref(), Some("one"));
    assert_eq!(running.line()?.as_deref(), Some("two"));
    until("sleep is running", WAIT_TIMEOUT, || {
        Ok((h1.exec(["pgrep", "-fc", "^sleep 4242"])?.stdout == "2\n").then_some(()))
    })?;
    running.kill()?;
    assert_eq!(running.line()?, None);
    assert_eq!(h1.exec(["pgrep", "-fc", "^sleep 4242"])?.stdout, "0\n");
    Ok(())
}

#[test]
fn a_power_cut_removes_all_addresses() -> Result<()> {
    let lab = Lab::up(&bare(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let vip = Ipv4Addr::new(10, 79, 0, 200);
    h1.run(["ip", "addr", "add", "10.79.0.200/24", "dev", "eth0"])?;
    h1.write("/root/kept", 0o600, "")?;
    assert!(gets_arp_reply(h2, h1.ipv4())? && gets_arp_reply(h2, vip)?);

    h1.power_cut()?;
    assert!(!h1.is_up());
    assert!(!gets_arp_reply(h2, h1.ipv4())? && !gets_arp_reply(h2, vip)?);
    assert!(h1.exec(["true"]).is_err());

    h1.power_on()?;
    until("h1 replies to ARP", WAIT_TIMEOUT, || {
        Ok(gets_arp_reply(h2, h1.ipv4())?.then_some(()))
    })?;
    assert!(
        !gets_arp_reply(h2, vip)?,
        "an address from the previous boot must be gone"
    );
    assert_eq!(h1.read("/root/kept")?, "", "the disk must be preserved");

    h1.power_cut()?;
    h1.wipe()?;
    h1.power_on()?;
    assert!(h1.read("/root/kept").is_err(), "the disk must be wiped");
    Ok(())
}

#[test]
fn a_reboot_is_a_new_boot_with_the_same_disk() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    h1.sh("touch /run/gone /root/kept; ip addr add 10.79.0.200/24 dev eth0")?;
    let (boot, machine) = (h1.boot_id()?, h1.read("/etc/machine-id")?);
    h1.reboot()?;
    assert_ne!(h1.boot_id()?, boot);
    assert_eq!(h1.read("/etc/machine-id")?, machine);
    h1.sh("test -e /root/kept && test ! -e /run/gone")?;
    assert!(!h1.addresses()?.contains(&"10.79.0.200/24".to_owned()));

    h1.run(["systemctl", "poweroff"])?;
    until("h1 is powered off", WAIT_TIMEOUT, || {
        Ok((!h1.is_up()).then_some(()))
    })?;
    h1.power_on()
}

#[test]
fn a_command_fails_if_its_host_stops() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    std::thread::scope(|scope| {
        let sleeping = || {
            until("sleep is running", WAIT_TIMEOUT, || {
                Ok((h1.exec(["pgrep", "-fc", "^sleep 4244"])?.stdout == "1\n").then_some(()))
            })
        };
        // A shutdown stops all processes with SIGSTOP before killing them. A power cut kills the
        // processes immediately.
        for shut_down in [Host::reboot, |host: &Host| host.power_cut()] {
            let command = scope.spawn(|| h1.exec(["sleep", "4244"]));
            sleeping()?;
            shut_down(h1)?;
            let outcome = command.join().expect("no panic")?;
            assert!(!outcome.ok(), "{outcome:?}");
        }
        Ok(())
    })
}

#[test]
fn a_frozen_host_does_not_respond() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    let banner = || {
        lab.probe().exec([
            "timeout",
            "1",
            "bash",
            "-c",
            &format!("read -r line < /dev/tcp/{}/22", h1.ipv4()),
        ])
    };
    assert!(banner()?.ok());
    h1.freeze()?;
    assert_eq!(
        banner()?.code,
        124,
        "sshd is stopped, but the kernel still accepts connections"
    );
    assert_eq!(
        h1.run(["hostname"])?,
        "h1\n",
        "the lab must still run commands"
    );
    h1.thaw()?;
    assert!(banner()?.ok());
    Ok(())
}

#[test]
fn only_a_pulled_cable_drops_the_carrier() -> Result<()> {
    let lab = Lab::up(&bare(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let carrier =
        || Ok::<_, anyhow::Error>(h1.read("/sys/class/net/eth0/carrier")?.trim().to_owned());

    h1.cable_pull()?;
    until("no carrier", WAIT_TIMEOUT, || {
        Ok((carrier()? == "0").then_some(()))
    })?;
    assert!(!reaches(h2, h1)?);
    h1.reboot()?;
    assert_eq!(carrier()?, "0", "a reboot must not reconnect the cable");
    h1.cable_plug()?;
    wait_for_ping(h2, h1)?;

    h1.partition()?;
    assert_eq!(carrier()?, "1");
    assert!(!reaches(h2, h1)? && !reaches(h1, h2)?);
    assert!(
        !h1.exec(["ping", "-c1", "-W1", "10.79.0.1"])?.ok(),
        "the gateway must be unreachable too"
    );
    h1.heal()?;
    wait_for_ping(h2, h1)?;
    h1.heal().context("healing a connected host must succeed")
}

#[test]
fn a_cut_separates_only_two_hosts() -> Result<()> {
    let lab = Lab::up(&bare(3))?;
    let (h1, h2, h3) = (lab.host("h1")?, lab.host("h2")?, lab.host("h3")?);
    h1.cut(h2)?;
    assert!(!reaches(h1, h2)? && !reaches(h2, h1)?);
    assert!(reaches(h1, h3)? && reaches(h3, h2)?);
    h2.reconnect(h1)?;
    wait_for_ping(h1, h2)?;

    h1.lose(100)?;
    assert!(!reaches(h2, h1)?);
    h1.lose(0)?;
    wait_for_ping(h2, h1)?;
    h1.lose(30)?;
    let pings = h2.exec(["ping", "-i0.005", "-c200", "-W1", "h1"])?.stdout;
    let received: u32 = pings
        .split(" received")
        .next()
        .and_then(|front| front.rsplit(' ').next())
        .unwrap()
        .parse()?;
    // About 0.7 * 0.7 of the 200 pings succeed, or fewer if ARP packets are lost as well.
    assert!((20..140).contains(&received), "{pings}");
    h1.lose(0)?;
    wait_for_ping(h2, h1)
}

#[test]
fn labs_do_not_see_each_other() -> Result<()> {
    let (one, other) = (Lab::up(&bare(2))?, Lab::up(&bare(1))?);
    one.host("h2")?.power_cut()?;
    other.host("h1")?.run(["touch", "/root/other"])?;
    assert!(one.host("h1")?.read("/root/other").is_err());
    assert!(!gets_arp_reply(other.host("h1")?, one.host("h2")?.ipv4())?);
    let id = one.id().to_owned();
    one.down()?;
    wait_for_cleanup(&id, &integration::paths::state().join(&id))?;
    assert!(other.host("h1")?.is_up());
    Ok(())
}

#[test]
fn a_panic_removes_the_lab() -> Result<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let test = std::thread::spawn(move || {
        let lab = Lab::up(&bare(1)).unwrap();
        sender.send(lab.id().to_owned()).unwrap();
        panic!("on purpose");
    });
    assert!(test.join().is_err());
    let id = receiver.recv()?;
    wait_for_cleanup(&id, &integration::paths::state().join(&id))
}

/// A separate process that owns a lab and uses a separate state directory.
struct Owner {
    process: Child,
    id: String,
    state: tempfile::TempDir,
}

impl Owner {
    fn start() -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let state = tempfile::Builder::new()
            .prefix("lab-test-")
            .tempdir_in("/var/tmp")?;
        let id = format!(
            "owned-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        // A background process of a shell ignores SIGINT, so restore the default handlers.
        let mut process = Command::new("env")
            .args(["--default-signal=INT,TERM", env!("CARGO_BIN_EXE_lab")])
            .args([
                "--name",
                &id,
                "with",
                "1",
                "--bare",
                "--",
                "sh",
                "-c",
                "echo up; exec sleep 4243",
            ])
            .env("SMARTUP_LAB_STATE", state.path())
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "up\n", "the lab did not come up");
        Ok(Self { process, id, state })
    }

    fn directory(&self) -> PathBuf {
        self.state.path().join(&self.id)
    }

    /// Sends a signal to the process group of the owner, as a terminal does, and waits for the
    /// owner to exit.
    fn signal(&mut self, name: &str) -> Result<()> {
        let sent = Command::new("kill")
            .args([
                &format!("-{name}"),
                "--",
                &format!("-{}", self.process.id()),
            ])
            .status()?;
        ensure!(sent.success());
        self.process.wait()?;
        Ok(())
    }
}

#[test]
fn killing_the_owner_removes_the_lab() -> Result<()> {
    for signal in ["KILL", "TERM", "INT"] {
        let mut owner = Owner::start()?;
        assert!(
            leftovers(&owner.id, &owner.directory()).len() > 5,
            "the lab must exist before the signal"
        );
        owner.signal(signal)?;
        wait_for_cleanup(&owner.id, &owner.directory()).context(signal)?;
    }
    Ok(())
}

#[test]
fn gc_removes_an_orphaned_lab() -> Result<()> {
    let mut owner = Owner::start()?;
    let directory = owner.directory();
    let reapers = leftovers(&owner.id, &directory);
    let reaper = reapers
        .iter()
        .find(|line| line.contains(" reap "))
        .context("no reaper")?;
    let pid = reaper
        .trim_start_matches("/proc/")
        .split(':')
        .next()
        .unwrap();
    ensure!(
        Command::new("kill")
            .args(["-KILL", pid])
            .status()?
            .success()
    );
    until("the reaper is gone", WAIT_TIMEOUT, || {
        Ok((!leftovers(&owner.id, &directory).join("").contains(" reap ")).then_some(()))
    })?;
    owner.signal("KILL")?;
    let host = format!("lab.{}.h1", owner.id);
    assert!(
        leftovers(&owner.id, &directory).join("").contains(&host),
        "the lab must have left something to remove"
    );

    let state = owner.state.path();
    let gc = Command::new(env!("CARGO_BIN_EXE_lab"))
        .arg("gc")
        .env("SMARTUP_LAB_STATE", state)
        .output()?;
    assert_eq!(String::from_utf8(gc.stdout)?.trim(), owner.id);
    wait_for_cleanup(&owner.id, &directory)
}

#[test]
fn a_manual_lab_persists_until_down() -> Result<()> {
    let state = tempfile::Builder::new()
        .prefix("lab-test-")
        .tempdir_in("/var/tmp")?;
    let name = format!("hand-{}", std::process::id());
    let lab = |arguments: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_lab"))
            .args(["--name", &name])
            .args(arguments)
            .env("SMARTUP_LAB_STATE", state.path())
            .output()?;
        Ok::<_, anyhow::Error>((
            output.status.code(),
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        ))
    };
    let (code, shown, error) = lab(&["up", "1", "--bare"])?;
    assert_eq!(code, Some(0), "{error}");
    assert!(shown.starts_with("h1  running"), "{shown}");
    let (code, _, error) = lab(&["up", "1", "--bare"])?;
    assert!(
        code == Some(1) && error.contains("already is a lab"),
        "{error}"
    );
    assert_eq!(lab(&["gc"])?.1, "", "gc must keep a manual lab");
    let (code, shown, _) = lab(&["exec", "h1", "--", "sh", "-c", "hostname; exit 3"])?;
    assert_eq!((code, shown.as_str()), (Some(3), "h1\n"));
    let itself = env!("CARGO_BIN_EXE_lab");
    let (_, _, error) = lab(&["shell", "--", itself, "--name", &name, "down"])?;
    assert!(error.contains("cannot be ended from within"), "{error}");
    assert_eq!(lab(&["ssh", "h1", "hostname"])?.1, "h1\n");
    assert_eq!(lab(&["cut-power", "h1"])?.0, Some(0));
    assert!(lab(&["status"])?.1.starts_with("h1  down"));
    assert!(lab(&["exec", "h1", "true"])?.2.contains("h1 is down"));
    assert_eq!(lab(&["down"])?.0, Some(0));
    wait_for_cleanup(&name, &state.path().join(&name))?;
    assert!(lab(&["status"])?.2.contains("there is no lab"));
    Ok(())
}

#[test]
fn a_lab_behind_a_symlink_is_removed() -> Result<()> {
    let parent = tempfile::tempdir_in("/var/tmp")?;
    let (state, link) = (parent.path().join("other disk"), parent.path().join("link"));
    std::fs::create_dir(&state)?;
    std::os::unix::fs::symlink(&state, &link)?;
    let name = format!("linked-{}", std::process::id());

    let output = Command::new(env!("CARGO_BIN_EXE_lab"))
        .args(["--name", &name, "with", "1", "--bare", "--", "true"])
        .env("SMARTUP_LAB_STATE", &link)
        .output()?;

    assert!(output.status.success(), "{output:?}");
    wait_for_cleanup(&name, &state.join(&name))
}

#[test]
fn a_small_file_system_is_refused() -> Result<()> {
    const SCRIPT: &str = r#"
        mount -t tmpfs -o size=1G small "$SMARTUP_LAB_STATE"
        "$0" with 1 --bare -- true || echo "exit code $?"
        ls "$SMARTUP_LAB_STATE""#;
    let state = tempfile::tempdir()?;

    let output = Command::new("unshare")
        .args(["--mount", "sh", "-ec", SCRIPT, env!("CARGO_BIN_EXE_lab")])
        .env("SMARTUP_LAB_STATE", state.path())
        .output()?;

    let error = String::from_utf8(output.stderr)?;
    assert!(error.contains("has 1024 MiB free"), "{error}");
    assert_eq!(String::from_utf8(output.stdout)?, "exit code 1\n");
    Ok(())
}

#[test]
fn hosts_use_the_configured_binaries() -> Result<()> {
    let state = tempfile::Builder::new()
        .prefix("lab-test-")
        .tempdir_in("/var/tmp")?;
    let given = tempfile::Builder::new()
        .prefix("lab-test-")
        .tempdir_in("/var/tmp")?;
    let write_binary = |name: &str, message: &str| {
        let file = given.path().join(name);
        let script = format!("#!/bin/sh\necho {message}\n");
        system::FileSystem::local().write_atomically(file, script.as_bytes(), 0o755)
    };
    let run_in_lab = |line: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_lab"))
            .args([
                "--name",
                &format!("given-{}", std::process::id()),
                "with",
                "1",
                "--",
            ])
            .args([
                env!("CARGO_BIN_EXE_lab"),
                "exec",
                "h1",
                "--",
                "sh",
                "-c",
                line,
            ])
            .envs([
                ("SMARTUP_LAB_STATE", state.path()),
                ("SMARTUP_LAB_K3S", given.path()),
            ])
            .env("SMARTUP_LAB_BIN", given.path().join("sibling"))
            .output()?;
        Ok::<_, anyhow::Error>((
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        ))
    };
    write_binary("sibling", "we are smartup")?;
    assert!(run_in_lab("true")?.1.contains("there is no k3s in"));
    // A k3s binary that includes Kubernetes does not need the Kubernetes binaries of the lab.
    write_binary("k3s", "we are k3s")?;
    assert_eq!(
        run_in_lab("k3s; ls /usr/libexec/lab-kubernetes")?.0,
        "we are k3s\n"
    );
    write_binary("k3s", "we are k3s # with /usr/libexec/lab-kubernetes")?;
    let list_binaries =
        "for p in /usr/libexec/lab-kubernetes/kube*; do $p --help > /dev/null && basename $p; done";
    let (stdout, errors) = run_in_lab(&format!(
        "k3s; sibling; smartup; {list_binaries}; /usr/libexec/lab-kubernetes/runc --version | head -n1"
    ))?;
    let expected = "we are k3s\nwe are smartup\nwe are smartup\n\
        kube-apiserver\nkube-controller-manager\nkube-proxy\nkube-scheduler\nkubectl\nkubelet\nrunc version 1.4.3\n";
    assert_eq!(stdout, expected, "{errors}");
    Ok(())
}

#[test]
fn snapshots_detect_only_real_changes() -> Result<()> {
    let lab = Lab::up(&bare(1))?;
    let h1 = lab.host("h1")?;
    let (tree, units, firewall) = (
        h1.tree_snapshot()?,
        h1.unit_snapshot()?,
        h1.firewall_snapshot()?,
    );
    assert!(
        tree.get("/usr/bin/bash")
            .is_some_and(|state| state.contains("base")),
        "{:?}",
        tree.get("/usr/bin/bash")
    );
    assert!(
        units
            .get("ssh.service")
            .is_some_and(|state| state.starts_with("enabled, active (running), pid "))
    );
    assert!(
        firewall
            .get("permanent zone public")
            .is_some_and(|zone| zone.contains("ssh"))
    );

    // Reads, logins and rewrites with identical content do not count as changes.
    h1.ssh(
        "cat /etc/hosts; cp -a /etc/services /etc/services.new; mv /etc/services.new /etc/services",
    )?;
    let later = h1.tree_snapshot()?;
    assert!(tree.diff(&later).is_empty(), "{}", tree.diff(&later));
    assert!(
        units.diff(&h1.unit_snapshot()?).is_empty(),
        "{}",
        units.diff(&h1.unit_snapshot()?)
    );
    assert!(firewall.diff(&h1.firewall_snapshot()?).is_empty());

    h1.sh("echo x >> /etc/hosts; chmod 600 /etc/services; rm /etc/rmt; echo > /etc/new; mkdir /var/lib/rancher/x; chown 1:1 /etc/fstab")?;
    let changes = tree.diff(&h1.tree_snapshot()?);
    let names: Vec<&str> = changes
        .changes()
        .iter()
        .map(|change| change.name.as_str())
        .collect();
    assert_eq!(
        names,
        [
            "/etc/fstab",
            "/etc/hosts",
            "/etc/new",
            "/etc/rmt",
            "/etc/services",
            "/var/lib/rancher/x"
        ],
        "{changes}"
    );

    h1.sh("systemctl restart ssh; systemctl disable -q keepalived; firewall-cmd -q --add-port=1/tcp; firewall-cmd -q --permanent --add-port=2/tcp")?;
    let units = units.diff(&h1.unit_snapshot()?).to_string();
    assert!(
        units.contains("~ ssh.service") && units.contains("~ keepalived.service: enabled"),
        "{units}"
    );
    let firewall = firewall.diff(&h1.firewall_snapshot()?).to_string();
    assert!(
        firewall.contains("~ runtime zone public") && firewall.contains("~ permanent zone public"),
        "{firewall}"
    );
    Ok(())
}

#[test]
fn hosts_have_separate_clocks_and_disks() -> Result<()> {
    let lab = Lab::up(&bare(2).k3s_disk(16))?;
    let [h1, h2] = lab.hosts() else {
        bail!("there are two hosts")
    };
    let ticker = "use Time::HiRes qw(clock_gettime sleep); $| = 1; while (1) { print int(clock_gettime(0)), qq(\\n); sleep 0.05 }";
    for host in [h1, h2] {
        host.run([
            "systemd-run",
            "-q",
            "--unit=ticker",
            "-p",
            "StandardOutput=truncate:/run/ticks",
            "perl",
            "-e",
            ticker,
        ])?;
    }
    // Returns the number of seconds by which the clock of the ticker is ahead of the clock of the
    // test.
    let ahead = |host: &Host| -> Result<i64> {
        let now = i64::try_from(
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)?
                .as_secs(),
        )?;
        Ok(host
            .run(["tail", "-n1", "/run/ticks"])?
            .trim()
            .parse::<i64>()?
            - now)
    };
    let wait_for_offset = |expected: i64| {
        until("the clock has the expected offset", WAIT_TIMEOUT, || {
            Ok((ahead(h1)?.abs_diff(expected) <= 2).then_some(()))
        })
    };
    wait_for_offset(0)?;
    for seconds in [3600, -90, 0] {
        h1.shift_clock(seconds)?;
        wait_for_offset(seconds)?;
        ensure!(ahead(h2)?.abs() <= 2, "the clock of h2 must not change");
    }
    ensure!(h1.run(["systemctl", "is-active", "ticker"])?.trim() == "active");

    let full = h1.exec(["dd", "if=/dev/zero", "of=/var/lib/rancher/filler", "bs=1M"])?;
    ensure!(
        full.code == 1 && full.stderr.contains("No space left on device"),
        "{full:?}"
    );
    h2.write("/var/lib/rancher/room", 0o600, "here")?;
    h1.power_cut()?;
    h1.power_on()?;
    ensure!(
        h1.run(["stat", "-c", "%s", "/var/lib/rancher/filler"])?
            .trim()
            == (16 << 20).to_string(),
        "the disk must survive a power cut"
    );
    h1.run(["rm", "/var/lib/rancher/filler"])?;
    h1.write("/var/lib/rancher/room", 0o600, "here")
}
