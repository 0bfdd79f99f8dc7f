//! Creates the admin kubeconfig, and merges it into the kubeconfig of the user.

mod admin;
mod document;
mod fetch;
mod merge;
mod store;
mod syntax;

pub use admin::{AdminAccess, EntryName};
pub use fetch::{cluster_admin_access, fetch_admin_access, local_admin_access};
pub use merge::{MergeChange, MergeResult, merge_kubeconfig};
pub use store::{StoreResult, preview_store, store_kubeconfig};
