//! The controller of smart updates, and the deployment Job that waits until the operator is ready.

mod controller;
mod deployment_job;

pub use controller::run_controller;
pub use deployment_job::run_job;
