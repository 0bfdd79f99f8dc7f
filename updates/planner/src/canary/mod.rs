//! Canaries: one node completes a version first, and the first failure stops the version.

pub(super) mod experiment;
pub(super) mod results;
mod search;
mod suspects;
