//! Tests `smartup drill` on a running cluster: the measurements, the refusals, and the cleanup
//! after any of the processes is killed.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, Outcome, Running, until};
use serde_json::Value;

use crate::cluster_dns::wait_for_scaled_dns;
use crate::common::reader::PageReader;
use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, cluster, vip_holders, wait_for_healthy_cluster, yaml,
};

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

    /// Runs a drill that must succeed, and returns the results from `-o json`.
    fn run_drill(&self, faults: &str) -> Result<Vec<Value>> {
        let output = self.control.run(
            "drill",
            &["--yes", "-o", "json", "--timeout", "3m", "--faults", faults],
        )?;
        ensure!(
            output.code == 0,
            "exit code {}: {}{}",
            output.code,
            output.stdout,
            output.stderr
        );
        let all: Vec<Value> =
            serde_json::from_str(&output.stdout).with_context(|| output.stdout.clone())?;
        eprintln!("{}", serde_json::to_string(&all)?);
        Ok(all)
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
    let left = host.sh("systemctl list-units --all --no-legend 'smartup*' | sed /node-filter/d; find /run/systemd/transient -name 'smartup*'; \
         pgrep -af '[s]martup-.* node --' || true")?;
    ensure!(left.trim().is_empty(), "{}: {left}", host.name());
    Ok(())
}

/// Waits until the host has the `expected` state again and nothing of the drill remains. Returns
/// the elapsed time.
fn wait_for_revert(host: &Host, expected: &str, timeout: Duration) -> Result<Duration> {
    let start = Instant::now();
    let mut last = String::new();
    let done = until("the fault is reverted", timeout, || {
        let (current, clean) = (state(host)?, check_clean(host));
        last = format!("{current}\n{clean:?}");
        // The k3s process can be sleeping (S) or running (R).
        let normalize = |s: &str| s.replace("\nR\n", "\nS\n");
        Ok((normalize(&current) == normalize(expected) && clean.is_ok()).then_some(()))
    });
    done.with_context(|| format!("{}: expected\n{expected}\nbut found\n{last}", host.name()))?;
    Ok(start.elapsed())
}

#[test]
fn faults_are_measured() -> Result<()> {
    let lab = cluster()?;
    let fixture = Fixture::on(&lab)?;

    // A drill is refused without confirmation, or if the cluster is unhealthy.
    let output = fixture.control.run("drill", &[])?;
    ensure!(
        output.code == 2 && output.stderr.contains("--yes"),
        "{}: {}",
        output.code,
        output.stderr
    );
    let holder = fixture.holder()?;
    let backup = fixture
        .servers
        .into_iter()
        .find(|h| h.name() != holder.name())
        .context("no backup server")?;
    backup.run(["systemctl", "stop", "keepalived"])?;
    fixture.expect_refusal(&format!(
        "{}: keepalived.service is inactive",
        backup.name()
    ))?;
    backup.run(["systemctl", "start", "keepalived"])?;
    backup.run(["systemctl", "stop", "k3s-server"])?;
    fixture.expect_refusal("3 members, 2 healthy, 2 required")?;
    backup.run(["systemctl", "start", "k3s-server"])?;
    fixture.agent.run(["systemctl", "stop", "k3s-agent"])?;
    fixture.expect_refusal(&format!(
        "{}: k3s-agent.service is inactive",
        fixture.agent.name()
    ))?;
    fixture.agent.run(["systemctl", "start", "k3s-agent"])?;
    fixture.wait_until_healthy()?;
    wait_for_scaled_dns(fixture.servers[0])?;

    // Run the standard faults. The agent node probes the API.
    let before: Vec<(&Host, String)> = fixture
        .servers
        .iter()
        .map(|h| Ok((*h, state(h)?)))
        .collect::<Result<_>>()?;
    let first = fixture.holder()?.name().to_owned();
    let all = [
        fixture.run_drill("stop-keepalived,kill-k3s,freeze-k3s")?,
        fixture.run_drill("link-down,reboot")?,
    ]
    .concat();
    ensure!(
        all.iter()
            .map(|r| r["fault"].as_str().unwrap_or_default())
            .eq([
                "stop-keepalived",
                "kill-k3s",
                "freeze-k3s",
                "link-down",
                "reboot"
            ]),
        "{all:?}"
    );
    for r in &all {
        let number = |value: &Value| {
            value
                .as_i64()
                .with_context(|| format!("not a number: {value} in {r:#}"))
        };
        let holder = r["server"].as_str().context("the server name is missing")?;
        ensure!(r["probed_from"] == "h4", "{r:#}");
        let downtime = &r["api_downtime"];
        let (longest, total, error) = (
            number(&downtime["longest_ms"])?,
            number(&downtime["total_ms"])?,
            number(&downtime["error_ms"])?,
        );
        ensure!(
            downtime["recovered"] == true
                && r["write_downtime"]["recovered"] == true
                && longest <= total
                && error > 0,
            "{r:#}"
        );
        // Every fault causes much less than 15 s of downtime, even on a busy machine.
        ensure!(longest > 0 && longest < 15_000, "{r:#}");
        ensure!(number(&r["recovery_ms"])? > longest, "{r:#}");
        // Both Services are measured, and a silent API server fails some requests.
        number(&r["dns"]["outage"]["duration_ms"])?;
        let failed = number(&r["api_service"]["outage"]["failed"])?;
        if r["fault"] == "freeze-k3s" || r["fault"] == "link-down" {
            ensure!(failed > 0, "{r:#}");
        }
        let transitions = r["transitions"]
            .as_array()
            .context("the transitions are missing")?;
        ensure!(
            transitions
                .iter()
                .any(|m| m["holds_vip"] == true && m["host"] != holder),
            "another server must take over the VIP: {r:#}"
        );
        if r["fault"] != "reboot" {
            ensure!(
                transitions
                    .iter()
                    .any(|m| m["holds_vip"] == false && m["host"] == holder),
                "the server must release the VIP: {r:#}"
            );
            number(&r["split_brain_ms"])?;
        }
    }
    ensure!(all[0]["server"] == first.as_str(), "{first}: {all:?}");
    // Requests to a frozen k3s hang until the health check fails, which takes seconds. The other
    // faults take tenths of a second.
    let longest = |n: usize| {
        all[n]["api_downtime"]["longest_ms"]
            .as_i64()
            .unwrap_or_default()
    };
    ensure!(longest(2) > longest(0) && longest(2) > 1000, "{all:?}");

    for (host, old_state) in before {
        wait_for_revert(host, &old_state, REVERT_TIMEOUT)?;
    }

    // A second drill is refused while the first drill runs.
    let holder = fixture.holder()?;
    let mut first = fixture.start_drill("stop-keepalived")?;
    until("keepalived is stopped", WAIT_TIMEOUT, || {
        Ok(state(holder)?.contains("inactive").then_some(()))
    })?;
    let second = fixture.control.run("drill", &["--yes"])?;
    ensure!(
        second.code == 4 && second.stderr.contains("another smartup"),
        "{}: {}",
        second.code,
        second.stderr
    );
    ensure!(first.wait()? == 0, "the first drill must succeed");
    fixture.wait_until_healthy()
}

#[test]
fn faults_are_reverted_after_a_kill() -> Result<()> {
    let lab = cluster()?;
    let fixture = Fixture::on(&lab)?;
    // First kill only the workstation process. In the other cases, first kill the smartup process
    // on the host as well, so that only systemd can revert the fault.
    let faults = [
        ("freeze-k3s", "\nT\n", false),
        ("freeze-k3s", "\nT\n", true),
        ("stop-keepalived", "inactive", true),
        ("link-down", "state DOWN", true),
    ];
    for (fault, symptom, kill_remote) in faults {
        let holder = fixture.holder()?;
        let old_state = state(holder)?;
        let mut drill = fixture.start_drill(fault)?;
        until(&format!("{fault} happens"), WAIT_TIMEOUT, || {
            Ok(state(holder)?.contains(symptom).then_some(()))
        })?;
        if kill_remote {
            holder.sh("pkill -KILL -f '[s]martup-.* node --'")?;
        }
        fixture
            .control
            .host
            .sh("kill -KILL $(cat /run/drill.pid)")?;
        ensure!(drill.wait()? == 137, "the drill must exit on SIGKILL");
        let elapsed =
            wait_for_revert(holder, &old_state, REVERT_TIMEOUT + Duration::from_secs(15))?;
        eprintln!(
            "{fault}, {}: healed after {:.1} s",
            if kill_remote {
                "all killed"
            } else {
                "control killed"
            },
            elapsed.as_secs_f32()
        );
        fixture.wait_until_healthy()?;
        // The other hosts must also clean up. An abandoned lease expires by itself.
        for host in fixture.servers.iter().chain([&fixture.agent]) {
            until("nothing is left", WAIT_TIMEOUT, || {
                Ok(check_clean(host).ok())
            })?;
        }
    }
    // The commands in the documentation show that the next drill can start.
    PageReader::on(&lab, fixture.control.host)
        .run_page(include_str!("../../../docs/guides/drill.md"))
}
