//! The fuzzing entry point for the parsers of keepalived's configuration and version output.

use std::net::Ipv4Addr;

use crate::existing::{examine_config, parse_vrrp_settings};
use crate::version::parse_release;

/// Parses `text` as a manually written keepalived configuration, and as the output of
/// `keepalived --version`.
pub fn read_config(text: &str) {
    examine_config(text, Ipv4Addr::new(10, 0, 0, 10).into());
    if let Some(vrrp) = parse_vrrp_settings(text) {
        assert!(vrrp.agrees_with(&vrrp));
    }
    parse_release(text);
}
