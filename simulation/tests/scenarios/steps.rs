//! The runner of steps.

use std::time::Duration;

use engine::{
    Error, ErrorKind, ErrorReason, EventReporter, FileContent, FileStep, Host, Machine, Result,
    StepPlan, log_run, run_plans,
};
use simulation::{S1, World};
use tokio_util::sync::CancellationToken;

async fn run_step(machine: &Machine, step: FileStep) -> Result<()> {
    let token = CancellationToken::new();
    let host = Host::open(machine, EventReporter::default(), token, Duration::ZERO).await?;
    run_plans(&host, &[&StepPlan(vec![Box::new(step)])]).await
}

#[test]
fn a_failed_step_keeps_the_kind_and_the_reason_of_its_error() {
    let result = World::empty().run(async |world| {
        let mut step = FileStep::new("/etc/file", "");
        step.content = FileContent::Edited(Box::new(|_| {
            Err(Error::refused("no").with_reason(ErrorReason::OtherCluster))
        }));
        run_step(&world.machine(S1), step).await
    });

    let error = result.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    assert!(error.is(ErrorReason::OtherCluster));
}

#[test]
fn only_a_run_with_changes_is_audited() {
    let world = World::empty();

    for _ in 0..2 {
        let result = world.run(async |world| {
            let machine = world.machine(S1);
            run_step(&machine, FileStep::new("/etc/file", "")).await?;
            log_run(&machine, "write", None, None).await;
            Ok(())
        });

        result.unwrap();
        assert_eq!(world.state().hosts[S1].machine.audit_log.len(), 1);
    }
}
