//! A failover test on a live cluster. The drill injects one fault at a time on a server, and
//! measures the API downtime from another host. The target is the server that holds the VIP, or
//! the first API server if the cluster has an endpoint.
//!
//! [`conductor`] communicates with the hosts, which run `host::drill`. `cluster_health`
//! checks whether the cluster can tolerate a fault. [`outage`] computes the downtime from the
//! observations, and [`service_outage`] computes what applications notice.

mod cluster_health;
pub mod conductor;
pub mod faults;
pub mod outage;
pub mod report;
pub mod service_outage;
