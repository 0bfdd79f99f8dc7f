//! Runs the real controller, update agents and guards on the simulated hosts, for days or months.
//!
//! A script states the truth, which smartup cannot see: which builds are bad, how the applications
//! behave, and which hosts fail. The result is a timeline, and the broken promises. See
//! docs/development/simulation.md.

mod accounting;
mod addons;
mod api;
mod calendar;

mod cluster;
mod cost;
mod effects;
mod footprint;
mod membership;
mod model;
mod packages;
mod person;
mod power;
mod processes;
mod promises;
mod run;
mod script;
mod sweep;
mod timeline;
mod truth;
mod upstream;
mod violation;
mod years;

pub use cost::{Arrival, Cost};
pub use footprint::Footprint;
pub use promises::Condition;
pub use run::Outcome;
pub use script::{Script, Vocabulary};
pub use violation::{Promise, Violation};
pub use years::Year;
