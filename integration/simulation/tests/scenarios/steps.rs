//! The runner of steps.

use std::collections::BTreeSet;
use std::time::Duration;

use integration_simulation::{S1, World};
use k3s::{ImageArchive, ImagesStep, K3sHost};
use system::{
    Error, ErrorKind, ErrorReason, EventReporter, FileContent, FileStep, Host, Machine, Result,
    Step as _, StepPlan, StepState, log_run, run_plans,
};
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

#[test]
fn only_a_missing_image_archive_previews_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let archive = |sha256: &str| ImageArchive {
        upload_path: "/tmp/upload".into(),
        sha256: sha256.into(),
        suffix: ".tar".into(),
    };
    let obsolete = archive("ab12").path(&k3s);
    k3s.fs.create_dir_all(obsolete.parent().unwrap()).unwrap();
    k3s.fs.write(&obsolete, "").unwrap();

    for (archives, restarts) in [(Vec::new(), false), (vec![archive("cd34")], true)] {
        let step = ImagesStep {
            k3s: k3s.clone(),
            archives,
            unit: "k3s.service".into(),
            prune: true,
        };

        let result = World::empty().run(async |world| {
            let (machine, token) = (world.machine(S1), CancellationToken::new());
            let host =
                Host::open(&machine, EventReporter::default(), token, Duration::ZERO).await?;
            let mut marked = BTreeSet::new();
            let state = step.preview(&host, &mut marked).await?;
            Ok((state, marked))
        });

        let (state, marked) = result.unwrap();
        assert_ne!(state, StepState::InSync);
        assert_eq!(marked.contains("k3s.service"), restarts);
        assert_eq!(step.affected_unit().is_some(), restarts);
    }
}
