//! Decides which nodes may start their due work, and why the other nodes wait. [`gates`] lists every wait.

mod canary_order;
pub(crate) mod download;
pub(crate) mod estimate;
pub(crate) mod gates;
pub(crate) mod goal;
mod group_observation;
pub(crate) mod scheduler;
pub(crate) mod steering;
pub(crate) mod survey;
