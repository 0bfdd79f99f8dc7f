//! The record for auditors: the installed and the missing updates of each node.

mod formats;
mod report;
mod sources;
#[cfg(test)]
mod tests;

pub use formats::{format_csv, format_report};
pub use report::{NodeReport, read_report};
pub use sources::{AuditSources, NodeRecords};
