//! firewalld on a host: what each role needs to be let in, over firewalld's own D-Bus interface.
//!
//! [`FirewallRules`] says what a role needs; [`plan`] makes it so, at once and after a reload, and
//! touches nothing that is right already; [`undo`] takes back exactly what was added; [`preflight`]
//! finds firewalls that are not ours to change; [`state`] says what is let in now.

mod change;
mod firewalld;
#[cfg(fuzzing)]
pub mod fuzzing;
mod mask;
mod node_filter;
mod offline;
mod other_firewalls;
mod preflight;
mod rule;
mod settings;
mod ssh;
mod state;
mod steps;
mod undo;
mod vrrp;
mod zone_file;

pub use change::BY;
pub use node_filter::NodeFilter;
pub use preflight::preflight;
pub use rule::{FirewallRule, FirewallRules, PortProtocol, PortRange};
pub use state::{RuleState, firewall_state};
pub use steps::{is_left_alone, plan};
pub use undo::undo_change;
pub use vrrp::vrrp_plan;
