//! A model of a package manager like apt, and of its repository.
//!
//! All state of a host is in its files, so the state survives a reboot, and a dropped future leaves
//! partially installed packages. `tests/scenarios/contract/packages.rs` compares the model with the
//! real tools.

mod database;
mod downgrader;
mod listing;
mod manager;
mod repository;

pub use database::unpacked_builds;
pub use manager::ModelManager;
pub use repository::{Build, Repository, Script};
