//! Checks `smartup drill` on a running cluster: a refusal, the cleanup after a kill, and the guide.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, Outcome, Running, until};

use crate::common::reader::PageReader;
use crate::common::{CLUSTER, Control, WAIT_TIMEOUT, vip_holders, wait_for_healthy_cluster, yaml};

/// The approximate time within which a host reverts a fault by itself, even if smartup was killed.
const REVERT_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of three servers and one agent node, with a fifth host as the workstation.
struct Fixture<'a> {
    servers: [&'a Host; 3],
    agent: &'a Host,
    control: Control<'a>,
}

impl<'a> Fixture<'a> {
    fn on(lab: &'a Lab) -> Result<Self> {
        let control = Control::on(lab, "h5", &yaml("", &CLUSTER))?;
        let fixture = Self {
            servers: [lab.host("h1")?, lab.host("h2")?, lab.host("h3")?],
            agent: lab.host("h4")?,
            control,
        };
        fixture.wait_until_healthy()?;
        Ok(fixture)
    }

    /// Waits until the cluster is healthy, every node has renewed its Lease, and every server can
    /// take over the VIP. The Ready condition alone is not enough, because the condition may change
    /// just after the next drill has started.
    fn wait_until_healthy(&self) -> Result<()> {
        let started_at: u64 = self.servers[0].sh("date +%s")?.trim().parse()?;
        until("every node renews its lease", WAIT_TIMEOUT, || {
            self.renewed_since(started_at).map(Some)
        })?;
        let failover_check = "systemctl is-active k3s-server keepalived && grep -qx 0 /run/keepalived-smartup/api-down && k3s kubectl get --raw /readyz \
            && ! grep -qx 1 /run/keepalived-smartup/api-unhealthy";
        until("the cluster is healthy", WAIT_TIMEOUT, || {
            self.servers
                .iter()
                .try_for_each(|h| h.sh(failover_check).map(drop))?;
            wait_for_healthy_cluster(&self.servers, &[self.agent]).map(Some)
        })
    }

    fn renewed_since(&self, started_at: u64) -> Result<()> {
        for host in self.servers.iter().chain([&self.agent]) {
            let at = self.servers[0].lease_renewed(host.name())?;
            ensure!(
                at > started_at,
                "{} last renewed its Lease at {at}, and not since {started_at}",
                host.name()
            );
        }
        Ok(())
    }

    /// Returns the server that holds the VIP.
    fn holder(&self) -> Result<&'a Host> {
        let found = vip_holders(&self.servers)?;
        ensure!(found.len() == 1, "expected one VIP holder: {found:?}");
        self.servers
            .into_iter()
            .find(|h| h.name() == found[0])
            .context("the VIP holder is not a server")
    }

    /// Checks that a drill is refused with `term` in the error, and that the VIP does not move.
    fn expect_refusal(&self, term: &str) -> Result<()> {
        let before = vip_holders(&self.servers)?;
        let Outcome {
            code,
            stdout,
            stderr,
        } = self.control.run("drill", &["--yes"])?;
        ensure!(
            code == 4 && stdout.is_empty() && stderr.contains(term),
            "expected {term:?}, exit code {code}: {stdout}{stderr}"
        );
        ensure!(vip_holders(&self.servers)? == before, "the VIP moved");
        Ok(())
    }

    /// Starts a drill in the background.
    fn start_drill(&self, fault: &str) -> Result<Running> {
        let script = "echo $$ > /run/drill.pid; exec smartup drill --yes -f /root/cluster.yaml --faults \"$1\"";
        self.control.host.spawn(["sh", "-c", script, "sh", fault])
    }
}

/// Returns the state that a fault can change on a server: keepalived, the k3s process, the link,
/// the IPv6 addresses and the default routes.
fn state(host: &Host) -> Result<String> {
    host.sh("systemctl is-active keepalived || true
         cut -d' ' -f3 /proc/$(systemctl show -P MainPID k3s-server)/stat
         ip -o link show eth0 | grep -o 'state [A-Z]*'
         ip -6 addr show dev eth0 scope global | grep inet6 || true
         ip route show default; ip -6 route show default")
}

/// Fails if a unit or a process of a drill remains on the host.
fn check_clean(host: &Host) -> Result<()> {
    let units = host.sh(
        "systemctl list-units --all --no-legend 'smartup*' | sed /smartup-node.service/d
         find /run/systemd/transient -name 'smartup*'",
    )?;
    // The pattern would match the command line of a shell that also names the unit.
    let processes = host.sh("pgrep -af '[s]martup-.* node --' || true")?;

    let left = units + &processes;
    ensure!(left.trim().is_empty(), "{}: {left}", host.name());
    Ok(())
}

/// Waits until the host has the `expected` state again and nothing of the drill remains.
fn wait_for_revert(host: &Host, expected: &str, timeout: Duration) -> Result<()> {
    let mut last = String::new();
    let done = until("the fault is reverted", timeout, || {
        let (current, clean) = (state(host)?, check_clean(host));
        last = format!("{current}\n{clean:?}");
        // The k3s process can be sleeping (S) or running (R).
        let normalize = |s: &str| s.replace("\nR\n", "\nS\n");
        Ok((normalize(&current) == normalize(expected) && clean.is_ok()).then_some(()))
    });
    done.with_context(|| format!("{}: expected\n{expected}\nbut found\n{last}", host.name()))
}

/// Runs drills on the healthy [`crate::common::cluster`], and leaves the cluster healthy.
pub fn check_drills(lab: &Lab) -> Result<()> {
    let fixture = Fixture::on(lab)?;
    let holder = fixture.holder()?;

    let backup = fixture
        .servers
        .into_iter()
        .find(|server| server.name() != holder.name())
        .context("no backup server")?;
    backup.run(["systemctl", "stop", "keepalived"])?;
    fixture.expect_refusal(&format!(
        "{}: keepalived.service is inactive",
        backup.name()
    ))?;
    backup.run(["systemctl", "start", "keepalived"])?;
    fixture.wait_until_healthy()?;

    systemd_reverts_a_fault(&fixture)?;

    // The commands in the guide also show that the next drill can start.
    let guide = include_str!("../../../docs/guides/operations/drill.md");
    PageReader::on(lab, fixture.control.host).run_page(guide)?;
    fixture.wait_until_healthy()
}

/// Kills smartup on the server and on the workstation while the server's link is down.
fn systemd_reverts_a_fault(fixture: &Fixture<'_>) -> Result<()> {
    let holder = fixture.holder()?;
    let old_state = state(holder)?;
    let mut drill = fixture.start_drill("link-down")?;
    until("the link is down", WAIT_TIMEOUT, || {
        Ok(state(holder)?.contains("state DOWN").then_some(()))
    })?;

    holder.sh("pkill -KILL -f '[s]martup-.* node --'")?;
    fixture
        .control
        .host
        .sh("kill -KILL $(cat /run/drill.pid)")?;
    ensure!(drill.wait()? == 137, "the drill must exit on SIGKILL");
    wait_for_revert(holder, &old_state, REVERT_TIMEOUT + Duration::from_secs(15))?;
    fixture.wait_until_healthy()?;

    // The other hosts must also clean up. An abandoned lease expires by itself.
    for host in fixture.servers.iter().chain([&fixture.agent]) {
        until("nothing is left", WAIT_TIMEOUT, || {
            Ok(check_clean(host).ok())
        })?;
    }
    Ok(())
}
