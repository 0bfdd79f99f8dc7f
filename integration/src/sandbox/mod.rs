//! The namespaces, cgroups, disks and clocks that isolate a lab host.

pub(crate) mod cgroup;
pub(crate) mod clock_shift;
pub(crate) mod disk;
pub(crate) mod limits;
pub(crate) mod modules;
pub(crate) mod net;
pub(crate) mod nspawn;
