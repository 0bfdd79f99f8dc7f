//! The API address of a single node.

use engine::{ErrorKind, Result};
use lifecycle::setup::default_api_address;
use simulation::{S1, VIP, World};

use crate::identity::set_up;

/// Runs `smartup init` without an address.
async fn init(world: &World) -> Result<()> {
    let api = default_api_address(&world.k3s(S1).await?, None, None).await?;
    set_up(world, S1, |request| request.options.api = api).await
}

fn single_node() -> World {
    let world = World::empty();
    world.run(init).unwrap();
    world
}

#[test]
fn a_single_node_needs_no_address() {
    let world = single_node();
    assert!(world.state().node("s1").is_some());
    assert_eq!(world.state().vip_holder(), None);

    let changes = world.changes_of(init);
    assert!(!changes.iter().any(|change| change.contains("restart k3s")));

    world.disk(S1).remove("/var/lib/smartup/membership.json");
    assert_eq!(world.run(init).unwrap_err().kind, ErrorKind::Refused);
}

#[test]
fn init_without_an_address_keeps_the_vip() {
    let world = World::cluster();
    let api = world.run(async |w| default_api_address(&w.k3s(S1).await?, None, None).await);
    assert_eq!(api.unwrap().host().ip(), Some(VIP));
}
