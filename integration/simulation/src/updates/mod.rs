//! Runs the real controller, update agents and guards on the simulated hosts, for days or months.
//!
//! A script states the truth, which smartup cannot see: which builds are bad, how the applications
//! behave, and which hosts fail. The result is a timeline, and the violations of the invariants. See
//! docs/development/simulation.md.

mod addons;
mod api;
mod calendar;
mod claim;
mod cluster;
mod effects;
mod footprint;
mod invariants;
mod judge;
mod model;
mod packages;
mod power;
mod processes;
mod run;
mod script;
mod sweep;
mod timeline;
mod truth;
mod upstream;

pub use footprint::Footprint;
pub use judge::{Invariant, Violation};
pub use run::Outcome;
pub use script::{Script, Vocabulary};
