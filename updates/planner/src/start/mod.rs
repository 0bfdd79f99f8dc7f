//! Decides which nodes may start their due work, and why the other nodes wait.

mod download;
pub(crate) mod estimate;
mod gate;
mod group_observation;
pub(crate) mod scheduler;
pub(crate) mod steering;
