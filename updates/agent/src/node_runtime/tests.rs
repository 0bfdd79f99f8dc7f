//! Tests with the processes and files that each distribution creates on a host.

mod datastores;
mod distributions;
mod fakes;
mod host;
mod kubelets;
mod next_boot;
mod packages;
mod quorum;
mod settings;
