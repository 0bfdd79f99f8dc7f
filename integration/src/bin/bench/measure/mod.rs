//! Clients and probes that take measurements.

pub(crate) mod cpu_time;
pub(crate) mod load;
pub(crate) mod memory;
pub(crate) mod reader;
pub(crate) mod timeline;
pub(crate) mod usage;
