//! Connects to the hosts of a cluster config, and runs jobs on those hosts.

pub mod clock;
pub mod cluster_nodes;
pub mod deployment;
pub mod local;
pub mod named;
pub mod prompt_target;
pub mod remote;
pub mod rollout;
pub mod runner;
pub mod set;
pub mod shell_command;
