//! Manages smart updates through the Kubernetes API, and formats the update status.

pub mod audit;
pub mod bans;
pub mod edits;
pub mod fix;
mod group_view;
pub mod history;
pub mod immediate;
pub mod node_requests;
pub mod objects;
pub mod plan;
pub mod readiness;
pub mod rollback;
pub mod share;
pub mod status;
pub mod status_page;
pub mod stored;
pub mod view;
mod windows;
