//! The steps that change the rules of ufw.

pub(crate) mod rules;
pub(crate) mod vrrp_cleanup;
