//! Runs the contract against the models. integration/tests/e2e/contract.rs runs it on a lab host.

mod checks;
pub mod packages;

use integration_simulation::{S2, World};

#[test]
fn a_simulated_server_meets_the_contract() {
    let checked =
        World::cluster().run(async |world| checks::check_server(&world.k3s(S2).await?).await);
    checked.unwrap();
}
