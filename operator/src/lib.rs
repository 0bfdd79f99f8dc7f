//! The operator for smart updates: the code that runs in the pods (controller, update agent,
//! deployment Job), and the tasks that the update agent runs on the host.

mod agent;
pub mod auto_updates;
mod controller;
mod deployment_job;

pub use agent::{
    K3sTask, LocalRollback, StoredHistory, TaskUnit, UpdateRecord, check_packages,
    remove_recovery_files, run_agent, run_guard, run_task,
};
pub use controller::run_controller;
pub use deployment_job::run_job;
