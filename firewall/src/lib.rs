//! The host firewall (firewalld or ufw) and the node filter.
//!
//! [`FirewallRules`] lists the traffic that a host must accept. [`preflight`] checks the firewalls
//! of the host, [`plan`] adds the missing rules, [`firewall_state`] reports the rules in force, and
//! [`undo_change`] removes the added rules. The host firewall opens a port to every source, and the
//! [`NodeFilter`] restricts the cluster-internal ports to nodes and pods.

mod backend;
mod binaries;
mod change;
mod closing_ports;
mod firewalld;
#[cfg(fuzzing)]
pub mod fuzzing;
mod mask;
mod node_filter;
mod offline;
mod other_firewalls;
mod preflight;
mod rule;
mod ruleset_watch;
mod settings;
mod ssh;
mod stale;
mod state;
mod steps;
mod ufw;
mod ufw_command;
mod undo;
mod verified;
mod zone_file;

pub use backend::Backend;
pub use change::BY;
pub use cluster::{PortProtocol, PortRange};
pub use node_filter::{NodeFilter, NodeFilterLoader};
pub use preflight::preflight;
pub use rule::{FirewallRule, FirewallRules};
pub use ruleset_watch::RulesetWatch;
pub use state::{FirewallState, RuleState, firewall_state};
pub use steps::plan;
pub use undo::undo_change;
pub use verified::VERIFIED_RECORD;
