//! Kills `apply` on the workstation with SIGKILL at random times. The next run must resume, and the
//! result must be a single cluster.

use anyhow::{Context as _, Result, bail};
use integration::{Host, Lab, LabSpec, SeededRng, until};

use crate::common::{Control, HOST_LOCKED, WAIT_TIMEOUT, wait_for_healthy_cluster, yaml};

/// The number of times that each part of the test kills `smartup apply` at a random point. Every
/// run of the test uses a different seed.
const KILLS: usize = 5;
const PARTS: usize = 3;
/// The approximate number of events that a `smartup apply` with many changes prints. The test kills
/// `apply` after a random number of events up to this value.
const EVENTS: u64 = 420;

enum RunResult {
    Killed,
    Done,
    /// `smartup apply` was refused, because a previously killed run still holds the lock of a host.
    Refused,
}

/// Runs `apply`, and kills the process after `events` events unless the run finishes earlier.
fn run(control: &Control<'_>, events: u64) -> Result<RunResult> {
    let mut run = control.start(&[])?;
    let mut lines = Vec::new();
    for _ in 0..events {
        match run.line()? {
            Some(line) => lines.push(line),
            None => break,
        }
    }
    if lines.len() as u64 == events {
        run.kill()?;
        return Ok(RunResult::Killed);
    }
    match run.wait()? {
        0 => Ok(RunResult::Done),
        4 if lines.iter().any(|l| l.contains(HOST_LOCKED)) => Ok(RunResult::Refused),
        code => bail!("exit code {code}:\n{}", lines.join("\n")),
    }
}

fn wait_for_unlock(hosts: &[&Host]) -> Result<()> {
    for host in hosts {
        until("the lock is free", WAIT_TIMEOUT, || {
            Ok(host
                .exec(["flock", "-n", "/run/smartup.lock", "true"])?
                .ok()
                .then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn converges_after_random_kills() -> Result<()> {
    let seed = u64::from(std::process::id());
    kill_repeatedly(&mut SeededRng::new(seed)).with_context(|| format!("the seed was {seed}"))
}

fn kill_repeatedly(rng: &mut SeededRng) -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let (servers, hosts) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let file = |times: u32| {
        let flag = format!("k3sArgs: [--kubelet-arg=max-pods=9{times}]");
        yaml(
            &flag,
            &[
                "h1, role: server",
                "h2, role: server",
                "h3, role: server",
                "h4, role: agent",
            ],
        )
    };
    let control = Control::on(&lab, "h5", &file(0))?;
    let mut flags = 0;
    // The first part creates the cluster, and the second part recreates the cluster after a reset.
    // The third part changes the cluster repeatedly.
    for part in 0..PARTS {
        let mut kills = 0;
        while kills < KILLS {
            match run(&control, 1 + rng.below(EVENTS))? {
                RunResult::Killed => kills += 1,
                RunResult::Done => {
                    wait_for_healthy_cluster(&servers, &[h4])?;
                    flags += 1;
                    control.write_config(&file(flags))?;
                }
                RunResult::Refused => {}
            }
            // Sometimes the next run starts while hosts are still finishing a step.
            if rng.below(3) > 0 {
                wait_for_unlock(&hosts)?;
            }
        }
        wait_for_unlock(&hosts)?;
        control.apply_ok(&[])?;
        wait_for_healthy_cluster(&servers, &[h4])?;
        control.ensure_converged()?;
        if part == 0 {
            control.run("reset", &["--yes"])?.checked()?;
        }
        flags += 1;
        control.write_config(&file(flags))?;
    }
    Ok(())
}
