//! Installs k3s on a host, and verifies that the host meets the requirements.

pub(crate) mod adopted;
pub(crate) mod binary;
pub(crate) mod certificate_step;
pub(crate) mod cgroups;
pub(crate) mod datastore;
pub(crate) mod graceful_shutdown;
pub(crate) mod preflight;
pub(crate) mod steps;
pub(crate) mod unit;
