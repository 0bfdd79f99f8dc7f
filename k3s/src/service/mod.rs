//! Starts and restarts the k3s service, waits for readiness, and diagnoses a failed start.

pub(crate) mod crash_loop;
pub(crate) mod diagnose;
pub(crate) mod etcd_join;
pub(crate) mod lost_writes;
pub(crate) mod node_health;
pub(crate) mod ready;
pub(crate) mod restart;
pub(crate) mod start;
pub(crate) mod startup_watch;
