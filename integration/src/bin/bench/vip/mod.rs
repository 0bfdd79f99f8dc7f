//! The failover benchmark.

pub(crate) mod failover;
pub(crate) mod fault;
pub(crate) mod results;
pub(crate) mod scene;
pub(crate) mod side;
