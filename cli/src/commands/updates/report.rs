//! `smartup updates report`: lists the missing and the installed security fixes.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use cluster::updates::audit::{NodeReport, format_csv, format_report, read_report};
use system::{Error, Result};

use crate::commands::api_target::ApiTargetArgs;
use crate::exit::success_code;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub struct ReportCommand {
    /// Names of the nodes to show [default: all nodes]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Exit with code 3 if a node lacks a security fix
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    format: output::FormatArgs<ReportFormat>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ReportFormat {
    Table,
    Json,
    Yaml,
    Csv,
}

impl ReportCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<ExitCode> {
        let sources = Box::pin(target.open_audit()).await?;
        let nodes = Box::pin(read_report(&sources, &self.nodes)).await?;

        let print = |format| output::print_data(&nodes, format, |nodes| format_report(nodes));
        match self.format.output {
            ReportFormat::Table => print(OutputFormat::Table)?,
            ReportFormat::Json => print(OutputFormat::Json)?,
            ReportFormat::Yaml => print(OutputFormat::Yaml)?,
            ReportFormat::Csv => anstream::println!("{}", format_csv(&nodes)),
        }

        if sources.lacks_nodes || !nodes.iter().all(NodeReport::is_complete) {
            let message = "the report is incomplete: the fixes of at least one node are unknown";
            return Err(Error::failed(message)
                .hint("resolve the reported errors, and run the command again"));
        }
        let lacks_fixes = nodes.iter().any(NodeReport::lacks_fixes);
        Ok(success_code(self.exit_code, lacks_fixes))
    }
}
