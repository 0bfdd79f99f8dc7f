//! The host firewall (firewalld or ufw) and the node filter.
//!
//! [`FirewallRules`] lists the traffic that a host must accept. [`preflight`] checks the firewalls
//! of the host, [`plan`] adds the missing rules, [`firewall_state`] reports the rules in force, and
//! [`undo_change`] removes the added rules. The host firewall opens a port to every source, and the
//! [`NodeFilter`] restricts the cluster-internal ports to nodes and pods.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backend;
mod binaries;
mod change;
mod closing_ports;
mod firewalld;
#[cfg(fuzzing)]
pub mod fuzzing;
mod hints;
mod mask;
mod node_filter;
mod other_firewalls;
mod preflight;
mod requirements;
mod restrictions;
mod rule;
mod ruleset_watch;
mod settings;
mod ssh;
mod stale;
mod state;
mod steps;
mod ufw;
mod ufw_steps;
mod undo;

pub use backend::Backend;
pub use binaries::NFT;
pub use change::JOURNAL_COMPONENT;
pub use config::{PortProtocol, PortRange};
pub use firewalld::verified::VERIFIED_RECORD;
pub use node_filter::{NodeFilter, NodeFilterLoader};
pub use preflight::preflight;
pub use requirements::FirewallRules;
pub use rule::{FirewallRule, RuleState};
pub use ruleset_watch::RulesetWatch;
pub use state::{FirewallState, firewall_state};
pub use steps::plan;
pub use ufw_steps::vrrp_cleanup::vrrp_cleanup_plan;
pub use undo::undo_change;
