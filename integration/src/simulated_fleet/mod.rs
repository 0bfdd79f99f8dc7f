//! A real API server and a real controller with simulated nodes, pods and update agents.

mod agent;
mod listings;
mod objects;
mod server;
mod simulator;

use std::time::Duration;

use anyhow::Result;
use kube::api::{ApiResource, GroupVersionKind};

pub use agent::PROGRESS_ANNOTATION;
pub use listings::Reporters;
pub use objects::{NODE_LABEL, PODS_PER_NODE};
pub use server::{Memory, Server};
pub use simulator::{Simulator, add_nodes, add_small_nodes};

/// The maximum number of concurrent API requests. The limit keeps thousands of simulated update
/// agents from overloading the small machine.
const CONCURRENCY: usize = 48;
/// The maximum number of attempts for a request that receives no response.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub fn kind(group: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind))
}

pub fn name(n: usize) -> String {
    format!("node{n:05}.example.local")
}

/// Calls `request`, and retries if no response arrives. Does not retry if the API returns an error.
async fn with_retries<T>(request: impl AsyncFn() -> kube::Result<T>) -> Result<T> {
    let mut attempts = 1;
    loop {
        match request().await {
            Ok(response) => return Ok(response),
            Err(e) if attempts >= MAX_ATTEMPTS || matches!(e, kube::Error::Api(_)) => {
                return Err(e.into());
            }
            Err(e) => eprintln!("retrying after error: {e}"),
        }
        attempts += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn package(n: usize) -> String {
    format!(
        "library{n:03}-common-{}.{}.{}-{}.el9.x86_64",
        n % 7,
        n % 13,
        n % 5,
        n % 31
    )
}
