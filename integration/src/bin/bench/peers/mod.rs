//! Other tools and procedures that the benchmarks compare with smartup.

pub(crate) mod ansible;
pub(crate) mod kube_vip;
pub(crate) mod kured;
pub(crate) mod manual;
pub(crate) mod unattended_upgrades;
