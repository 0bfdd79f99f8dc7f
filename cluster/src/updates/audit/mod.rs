//! The record for auditors: the installed and the missing updates of each node.

mod csv;
mod report;
mod sources;
#[cfg(test)]
mod tests;

pub use csv::{format_csv, format_report};
pub use report::{NodeReport, read_report};
pub use sources::{AuditSources, NodeRecords};
