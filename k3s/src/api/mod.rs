//! The Kubernetes API as a k3s host uses it: the clients with the host's credentials, and the
//! operations on Nodes that depend on k3s.

pub(crate) mod api_certificate;
pub(crate) mod client;
pub(crate) mod delete_node;
pub(crate) mod deprecated_apis;
pub(crate) mod joining_servers;
pub(crate) mod node_addresses;
pub(crate) mod node_settings;
pub(crate) mod probe;
