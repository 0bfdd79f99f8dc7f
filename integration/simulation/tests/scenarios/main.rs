//! Runs cluster operations on simulated hosts.

#![cfg(test)]

mod api_address;
mod apply;
mod contract;
mod daemon;
mod data_repairs;
mod diagnosis;
mod dry_runs;
mod encryption;
mod health;
mod host_repairs;
mod identity;
mod inheritance;
mod invariants;
mod operator;
mod other_distribution;
mod package_model;
mod remedies;
mod removal;
mod restart;
mod restore;
mod rollout;
mod secrets;
mod steps;
mod upgrade;
mod versions;
