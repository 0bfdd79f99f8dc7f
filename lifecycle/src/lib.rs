//! Life cycle of one host of a cluster: joining, leaving, upgrading, resetting, restoring
//! and examining it, for the commands on the host itself and for `smartup node` alike. How several
//! hosts take part is decided elsewhere (`cli`, `fleet`).

pub mod age;
mod apply_status;
mod boot_overrides;
pub mod certificate_renewal;
pub mod disruption;
pub mod doctor;
pub mod drill;
mod error_log;
pub mod health;
mod immutable;
pub mod job;
mod k3s_update;
mod kernel_settings;
mod lock;
mod membership;
mod node_filter;
pub mod node_removal;
pub mod operator_image;
pub mod operator_install;
pub mod payload;
mod planned_installation;
mod planned_membership;
mod program_copy;
pub mod reset;
pub mod restart;
pub mod secrets_encryption;
pub mod setup;
pub mod snapshot;
mod source_address;
pub mod status;
pub mod support;
mod table;
pub mod ticket;
pub mod token_rotation;
mod upgrade;
mod upgrade_drain;
mod upgrade_snapshot;

pub use k3s_update::change_k3s;
pub use lock::lock_host;
pub use membership::{Membership, check_node_name};
pub use node_filter::follow_nodes;
pub use table::format_table;
