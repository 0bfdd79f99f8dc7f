//! Clients for the Kubernetes API, and operations on Nodes, Leases and other objects.

pub(crate) mod api_certificate;
pub(crate) mod api_error;
pub(crate) mod client;
pub(crate) mod delete_node;
pub(crate) mod deprecated_apis;
pub(crate) mod drain;
pub(crate) mod joining_servers;
pub(crate) mod kured;
pub(crate) mod lease;
mod listing;
pub(crate) mod node_addresses;
pub(crate) mod node_attributes;
pub(crate) mod node_info;
pub(crate) mod node_patch;
pub(crate) mod node_settings;
pub(crate) mod pods;
pub(crate) mod probe;
pub(crate) mod volumes;
