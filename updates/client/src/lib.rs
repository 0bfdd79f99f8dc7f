//! Manages smart updates through the Kubernetes API, and formats the update status.

pub mod api_installer;
pub mod audit;
pub mod bans;
pub mod client;
pub mod disable;
pub mod edits;
pub mod enable;
pub mod fix;
mod group_view;
pub mod history;
pub mod immediate;
pub mod node_requests;
pub mod plan;
pub mod readiness;
pub mod rollback;
pub mod share;
pub mod status;
pub mod status_page;
pub mod stored;
pub mod takeovers;
pub mod view;
mod windows;
