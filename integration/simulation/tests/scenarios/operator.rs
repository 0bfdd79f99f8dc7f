//! The preparation of the commands that install and use the operator.

use cluster::apply::operator_setup::install_question;
use cluster::hosts::cluster_nodes::resolve_node_names;
use cluster::updates::enable;
use config::SecretText;
use host::operator_install::EnableRequest;
use integration_simulation::{A1, NAMES, World};

use crate::diagnosis::assert_contains;

/// Returns the confirmation prompt of `enable-updates`.
fn question(world: &World, request: &EnableRequest) -> String {
    let prepare = async |w: &World| {
        let hosts = w.hosts()?;
        let (_, preview) = Box::pin(enable::prepare(&hosts, request)).await?;
        Ok(install_question(&preview))
    };
    world.run(prepare).unwrap()
}

#[test]
fn enabling_without_flags_proposes_a_window_and_warns_about_the_target() {
    let world = World::cluster();

    let question = question(&world, &EnableRequest::default());

    assert_contains(&question, "'0 1 * * *' for 4h00m (UTC)");
    assert_contains(&question, "--window");
    assert_contains(&question, "objects of the operator");
    assert!(!question.contains("ClusterRole"), "{question}");
    assert_contains(&world.output(), "--notify FILE");
}

#[test]
fn the_preview_names_the_secret_but_not_the_url() {
    let world = World::cluster();
    let request = EnableRequest {
        notify_url: Some(SecretText("https://chat/s3cret".into())),
        ..EnableRequest::default()
    };

    let shown = question(&world, &request) + &world.output();

    assert_contains(&shown, "create Secret smartup-notify");
    assert!(
        !shown.contains("s3cret") && !shown.contains("--notify"),
        "{shown}"
    );
}

#[test]
fn a_host_of_the_config_stands_for_its_node() {
    let world = World::cluster();
    let resolve = |names: [&'static str; 2]| {
        world.run(async |w| {
            let (nodes, names) = (NAMES.map(str::to_owned), names.map(str::to_owned));
            Box::pin(resolve_node_names(&w.hosts()?, &nodes, &names)).await
        })
    };
    assert_eq!(resolve(["10.79.0.14", "s1"]).unwrap(), ["a1", "s1"]);

    world.power_off(A1);
    assert_eq!(resolve(["a1", "other"]).unwrap(), ["a1", "other"]);
    let error = resolve(["10.79.0.14", "s1"]).unwrap_err();
    assert_contains(&error.chain_with_hint(), "s1, s2");
}
