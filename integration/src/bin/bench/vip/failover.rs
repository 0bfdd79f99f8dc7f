//! Repeats each fault with each VIP implementation.

use anyhow::Result;

use crate::binary::Binary;
use crate::run_all::run_all;
use crate::vip::fault::Fault;
use crate::vip::results::{FailoverResults, SideResults};
use crate::vip::scene::Scene;
use crate::vip::side::{Setup, Side};

/// The number of repetitions without a recovery after which the failover benchmark stops repeating
/// a fault. Each of those repetitions takes several minutes.
const MAX_UNRECOVERED: u32 = 2;

/// Injects each of the `faults` `repeat` times for each VIP implementation in `sides`, and records
/// the effects in `results`. Also measures a period with CPU load and without a fault. Skips an
/// implementation if its binary is not available.
///
/// # Errors
/// Fails if a cluster cannot be created. The other implementations are still measured.
pub fn measure(
    smartup: &Binary,
    kube_vip: Option<&Binary>,
    sides: &[Side],
    faults: &[Fault],
    repeat: u32,
    results: &mut FailoverResults,
) -> Result<()> {
    run_all(sides.iter().copied(), |side| {
        let Some(setup) = Setup::of(side, smartup, kube_vip) else {
            eprintln!("warning: skipping {}: no binary is available", side.name());
            return Ok(());
        };
        let results = results.entry(side).or_default();
        let busy = Scene::start(&setup)?.run_busy()?;
        eprintln!("{}: {busy:.2?}", side.name());
        results.busy.push(busy);
        faults
            .iter()
            .try_for_each(|fault| repeat_fault(&setup, *fault, repeat, results))
    })
}

/// Injects `fault` up to `repeat` times, and records the effects. Uses a new cluster, so that the
/// objects from the writes during earlier faults do not slow down the API servers. Replaces a
/// cluster that does not recover.
fn repeat_fault(
    setup: &Setup<'_>,
    fault: Fault,
    repeat: u32,
    results: &mut SideResults,
) -> Result<()> {
    let mut healthy_scene = None;
    for number in 1..=repeat {
        let scene = match healthy_scene.take() {
            Some(scene) => scene,
            None => Scene::start(setup)?,
        };
        let label = format!("{} {number}/{repeat}: {}", setup.side.name(), fault.name());
        let series = results.faults.entry(fault).or_default();
        match scene.fail(fault) {
            Ok(failover) => {
                eprintln!(
                    "{label}: {}; {}: {}",
                    failover.fault,
                    fault.recovery_name(),
                    failover.end
                );
                series.recovered.push(failover);
                healthy_scene = Some(scene);
            }
            Err(error) => {
                eprintln!("{label}: no recovery: {error:#}");
                series.unrecovered += 1;
                if series.unrecovered >= MAX_UNRECOVERED {
                    break;
                }
            }
        }
    }
    Ok(())
}
