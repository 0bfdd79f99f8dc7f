//! The connections to the Kubernetes API, etcd and HTTP servers.

pub(crate) mod api_proxy;
pub(crate) mod bounded_body;
pub(crate) mod connector;
pub(crate) mod etcd_endpoint;
pub(crate) mod etcd_member;
pub(crate) mod grpc;
pub(crate) mod host_network;
pub mod http_client;
pub(crate) mod kube_client;
pub mod proto;
pub(crate) mod resolver;
pub(crate) mod tls;
pub(crate) mod write_log;
