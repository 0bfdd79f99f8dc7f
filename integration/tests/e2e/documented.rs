//! The examples of the documentation, word for word.

use anyhow::{Context as _, Result, ensure};
use integration::page::{blocks, follow};
use integration::{Host, Lab, LabSpec, Variant, k3s_flags, until};
use serde_json::Value;

use crate::common::repository::packages;
use crate::common::{Control, LONG, VIP};

const CLUSTER_YAML: &str = include_str!("../../../docs/guides/cluster-config.md");
const FROM_VIRTUOZZO: &str = include_str!("../../../docs/guides/from-virtuozzo.md");
const FROM_ARCH: &str = include_str!("../../../docs/guides/from-arch.md");

/// Gives a host its place in the examples' network, and the user who is not root.
fn prepare(host: &Host) -> Result<()> {
    let number = host.ipv4().octets()[3];
    host.sh(&format!("ip address add 10.0.0.{number}/24 dev eth0"))?;
    host.sh("useradd -m admin; install -D -o admin -m 600 /root/.ssh/authorized_keys ~admin/.ssh/authorized_keys; chown -R admin ~admin")?;
    host.write(
        "/etc/sudoers.d/admin",
        0o440,
        "admin ALL=(ALL) NOPASSWD: ALL\n",
    )?;
    // the release that the examples ask for is the one that is there: nothing is downloaded
    host.sh("printf '\\nlab-k3s-release=v1.31.2+k3s1\\n' >> /usr/local/bin/k3s")
        .map(drop)
}

/// The nodes with their labels, one a line.
fn nodes(server: &Host) -> Result<String> {
    server.sh("k3s kubectl get nodes --no-headers --show-labels")
}

#[test]
fn cluster_yaml() -> Result<()> {
    // `prepare` installs this release, so the hosts download nothing.
    let page = CLUSTER_YAML.replace("v1.36.3+k3s1", "v1.31.2+k3s1");
    let mut examples =
        blocks(&page).filter_map(|(language, block)| (language == "yaml").then_some(block));
    let (smallest, all) = (
        examples.next().context("the smallest")?,
        examples.next().context("the one with settings")?,
    );
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h3, h4] = ["h1", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    for host in lab.hosts() {
        prepare(host)?;
    }
    // the third has its addresses on an eth1
    h3.sh("route=$(ip route show default | head -n 1); ip link add eth1 type bridge
         ip link set eth1 address $(cat /sys/class/net/eth0/address) up; ip link set eth0 master eth1
         for a in $(ip -4 -o address show dev eth0 | awk '{print $4}'); do ip address del $a dev eth0; ip address add $a dev eth1; done
         ip route replace $(echo $route | sed s/eth0/eth1/)")?;

    let control = Control::on(&lab, "h5", all)?;
    let aliases: String = (1..=4)
        .map(|n| format!("Host node{n}\n  HostName 10.0.0.1{n}\n"))
        .chain(["Host bastion\n  HostName 10.0.0.15\n".into()])
        .collect();
    control.host.write("/root/.ssh/config", 0o600, aliases)?;
    control
        .host
        .write("/root/token", 0o600, "s3cret-t0ken-of-the-lab\n")?;
    control.applied(&["--accept-new-host-keys"])?;
    let now = nodes(h1)?;
    ensure!(
        now.lines().count() == 4
            && now
                .lines()
                .all(|l| l.split_whitespace().nth(1) == Some("Ready")),
        "{now}"
    );
    ensure!(
        now.lines()
            .filter(|l| l.contains("disk=ssd"))
            .map(|l| l.split(' ').next())
            .eq([Some("h4")]),
        "{now}"
    );
    ensure!(crate::common::k3s_drop_in(h1)?.contains("traefik"));
    ensure!(!crate::common::k3s_drop_in(h4)?.contains("disable"));

    // the smallest one is for the same hosts: what it does not have would go away
    control.says(smallest)?;
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 3,
        "{}: {}{}",
        plan.code,
        plan.stdout,
        plan.stderr
    );
    Ok(())
}

/// Keeps a folder of modules for the kernel that runs, as Arch has it until that kernel is replaced.
const MODULES: &str = "\
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'mkdir -p /usr/lib/modules/$$(uname -r)/kernel'
[Install]
WantedBy=sysinit.target
";

/// A new kernel takes the place of the one that runs; what `pacman.conf` holds back has a new
/// version, too.
const UPGRADES: &str = "\
linux|2||rm -r /usr/lib/modules/$(uname -r)/kernel; mkdir -p /usr/lib/modules/next/kernel
held|2||
";

/// Makes a host of Arch out of one that has pacman.
fn prepare_arch(host: &Host) -> Result<()> {
    host.write("/etc/os-release", 0o644, "NAME=Arch\nID=arch\n")?;
    host.write("/etc/systemd/system/modules.service", 0o644, MODULES)?;
    host.sh("systemctl -q enable --now modules.service")?;
    packages(host, "pacman", "lab-shell|1||\nlinux|1||\nheld|1||\n")
}

/// Virtuozzo's manual; then, before its last chapter takes all of it away again, what a homelab of
/// Arch has.
#[test]
fn from_other_ways() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4).and(1, Variant::Debian12))?;
    let (laptop, arch) = (lab.host("h4")?, lab.host("h5")?);
    prepare_arch(arch)?;
    Control::on(&lab, "h4", "")?.has_kubectl()?;
    let hosts = format!("k3sArgs: [{}]\nhosts:\n", k3s_flags().join(", "));
    let names = [
        ("10.0.0.10", VIP),
        ("hosts:\n", &hosts),
        ("node1", "h1"),
        ("node2", "h2"),
        ("node3", "h3"),
        ("node4", "h5"),
    ];
    let follow = |page| follow(&lab, laptop, page, &names);
    let (manual, disabling) = FROM_VIRTUOZZO
        .split_once("## Disabling")
        .context("how smart updates are disabled")?;
    follow(manual)?;

    for host in lab.hosts().iter().filter(|host| host.name() != "h4") {
        let timer = "[Timer]\nOnCalendar=daily\n[Install]\nWantedBy=timers.target\n";
        let service = "[Service]\nExecStart=/usr/bin/pacman -Su --noconfirm\n";
        host.write("/etc/systemd/system/pacman-upgrade.timer", 0o644, timer)?;
        host.write("/etc/systemd/system/pacman-upgrade.service", 0o644, service)?;
        host.sh("systemctl -q enable --now pacman-upgrade.timer")?;
    }
    packages(arch, "pacman", UPGRADES)?;
    arch.sh("sed -i 's/^\\[options\\]/&\\nIgnorePkg = held/' /etc/pacman.conf")?;
    let before = arch.boot_id()?;
    let (upgrading, afterwards) = FROM_ARCH
        .split_once("## Check the result")
        .context("what is there afterwards")?;
    follow(upgrading)?;
    let mut last = Value::Null;
    until("the host of Arch is updated", LONG * 2, || {
        let get = "kubectl -n vz-maintenance-operator get nodeupdate h5 -o json";
        last = serde_json::from_str(&laptop.sh(get)?)?;
        let is_over = last["spec"]["transaction"].is_null();
        Ok((is_over && !last["status"]["history"][0].is_null()).then_some(()))
    })
    .with_context(|| format!("{last:#}"))?;
    follow(afterwards)?;
    ensure!(arch.boot_id()? != before, "it was not rebooted");
    ensure!(arch.sh("pacman -Q linux held")? == "linux 2-1\nheld 1-1\n");
    ensure!(
        !arch
            .exec(["systemctl", "is-enabled", "pacman-upgrade.timer"])?
            .ok()
    );

    follow(disabling)?;
    ensure!(!arch.exec(["systemctl", "is-active", "k3s-agent"])?.ok());
    lab.down()
}
