//! Derives what the user is told: the status of each node, the verdict and the forecast.

pub(crate) mod assessment;
pub mod overview;
pub mod simulation;
