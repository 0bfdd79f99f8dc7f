//! The workstation side of smartup: operations that span the hosts of a cluster.
//!
//! This crate never prints. An operation reports its progress and prompts the user through
//! [`console::Console`], which [`hosts::remote::RemoteHosts`] carries.

pub mod adopt;
pub mod api_route;
pub mod apply;
pub mod config;
pub mod console;
pub mod doctor;
pub mod drill;
pub mod hosts;
pub mod kubeconfig;
pub mod removal;
pub mod restore;
pub mod secrets;
pub mod target;
pub mod updates;
pub mod upgrade;
