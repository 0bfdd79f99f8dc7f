//! Creates the admin kubeconfig, and merges it into the kubeconfig of the user.

mod admin;
mod edit;
mod merge;
mod store;
mod yaml;

pub use admin::{AdminAccess, EntryName};
pub use merge::MergeChange;
pub use store::{StoreResult, preview_store, store_kubeconfig};
