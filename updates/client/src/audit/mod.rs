//! The missing and the installed updates of each node.

mod csv;
mod cve;
mod fix_times;
mod report;
mod sources;
mod table;
#[cfg(test)]
mod tests;

pub use csv::{format_csv, format_cve_csv};
pub use cve::{CveAnswer, CveState, format_cve_answers, look_up_cves};
pub use report::{Report, read_report};
pub use sources::{AuditHosts, AuditSources, NodeRecords};
pub use table::format_report;
