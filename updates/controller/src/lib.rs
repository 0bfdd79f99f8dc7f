//! The controller of smart updates, and the deployment Job that waits until the operator is ready.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod controller;
mod deployment_job;

pub use controller::{Controller, DeliveryFailure, HttpSender, WebhookSender};
pub use deployment_job::run_job;
