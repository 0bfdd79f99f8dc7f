//! `smartup updates report`: lists the missing security fixes, or looks up vulnerabilities.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use config::SshDestination;
use serde::Serialize;
use system::{Error, ErrorReason, Result};
use updates_api::CveId;
use updates_client::audit::{
    AuditSources, CveState, format_csv, format_cve_answers, format_cve_csv, format_report,
    look_up_cves, read_report,
};

use super::parse_argument;
use crate::commands::api_target::ApiTargetArgs;
use crate::commands::audited_hosts::AuditedHosts;
use crate::commands::target::TARGET_OPTIONS;
use crate::exit::success_code;
use crate::output::{self, OutputFormat, Terminal};

#[derive(Debug, Args)]
pub struct ReportCommand {
    /// Names of the nodes to show [default: all nodes]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Show whether the nodes are affected by this vulnerability (repeatable)
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    #[arg(value_parser = |id: &str| parse_argument::<CveId>(&id.to_uppercase()))]
    cve: Vec<CveId>,
    /// Exit with code 3 if a node lacks a security fix, or runs a release whose support has ended
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    format: output::FormatArgs<ReportFormat>,
    /// Check this host over SSH, without a cluster config (repeatable)
    #[arg(
        long,
        value_name = "[USER@]HOST[:PORT]",
        value_delimiter = ',',
        value_parser = parse_argument::<SshDestination>,
        conflicts_with_all = ["nodes", "file", "local", "kubeconfig", "context", "server"],
        help_heading = TARGET_OPTIONS
    )]
    host: Vec<SshDestination>,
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
        let sources = Box::pin(self.open_sources(target)).await?;
        let is_vulnerable = if self.cve.is_empty() {
            Box::pin(self.list_fixes(&sources)).await?
        } else {
            Box::pin(self.look_up(&sources)).await?
        };
        Ok(success_code(self.exit_code, is_vulnerable))
    }

    async fn open_sources(&self, target: &ApiTargetArgs) -> Result<AuditSources> {
        if !self.host.is_empty() {
            let hosts = target.host_args().connect().named_hosts(&self.host)?;
            let hosts = Box::new(AuditedHosts(Box::new(hosts)));
            return Ok(AuditSources::of_hosts(hosts, &Terminal).await);
        }

        match Box::pin(target.open_audit()).await {
            Err(e) if e.is(ErrorReason::UpdatesNotEnabled) => {
                Err(e
                    .hint("pass `--host HOST`, `-f FILE` or `--local` to query the hosts directly"))
            }
            sources => sources,
        }
    }

    /// Prints the report. Returns true if a node lacks a fix or receives no more fixes.
    async fn list_fixes(&self, sources: &AuditSources) -> Result<bool> {
        let report = read_report(sources, &self.nodes).await?;
        self.print(&report, format_report, format_csv)?;

        if sources.lacks_nodes || !report.is_complete() {
            let message = "the report is incomplete: the fixes of at least one node are unknown";
            return Err(Error::failed(message)
                .hint("resolve the reported errors, and run the command again"));
        }
        Ok(report.lacks_fixes())
    }

    /// Prints the state of each vulnerability. Returns true if a node does not run a fix.
    async fn look_up(&self, sources: &AuditSources) -> Result<bool> {
        let answers = look_up_cves(sources, &self.nodes, &self.cve, &Terminal).await?;
        self.print(&answers, |a| format_cve_answers(a), |a| format_cve_csv(a))?;

        if sources.lacks_nodes || answers.iter().any(|a| a.state == CveState::Unknown) {
            let message = "cannot determine whether every node has the fix";
            return Err(Error::failed(message)
                .hint("look up the ID in the security tracker of your distribution"));
        }
        Ok(answers.iter().any(|a| a.state != CveState::Fixed))
    }

    fn print<T: Serialize>(
        &self,
        data: &T,
        table: impl FnOnce(&T) -> String,
        csv: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        match self.format.output {
            ReportFormat::Table => output::print_data(data, OutputFormat::Table, table),
            ReportFormat::Json => output::print_data(data, OutputFormat::Json, table),
            ReportFormat::Yaml => output::print_data(data, OutputFormat::Yaml, table),
            ReportFormat::Csv => output::print_data(data, OutputFormat::Table, csv),
        }
    }
}
