//! Pins what users store and call: samples of the stored formats, and lists of the public names. See
//! README.md. Use this crate only as a dev-dependency.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::missing_panics_doc,
    reason = "only tests run this, and a panic is how they fail"
)]

mod names;
mod samples;
#[cfg(test)]
mod tests;

pub use names::{check_names, metric_names};
pub use samples::{Sample, journal_data, lost_fields, samples};
