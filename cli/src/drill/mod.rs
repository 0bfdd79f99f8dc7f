//! A failover test on a live cluster. The drill injects one fault at a time on a server, and
//! measures the API downtime from another host. The target is the server that holds the VIP, or
//! the first API server if the cluster has an endpoint.
//!
//! [`conductor`] talks to the hosts, each of which runs `lifecycle::drill`. [`cluster_health`] says
//! whether the cluster bears a fault, and [`outage`] makes figures of what was seen; both are pure.

mod cluster_health;
pub mod conductor;
mod outage;
pub mod report;
