//! The part of `smartup reboot` and `smartup run --rolling` that sends a request to the operator.

use std::process::ExitCode;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::Result;
use updates_api::NodeRequest;
use updates_client::node_requests::{format_results, preview_request, run_request, select_nodes};

use crate::commands::api_target::ApiTargetArgs;
use crate::exit;
use crate::output::{OutputFormat, Terminal, print_data, print_dry_run};
use crate::signals::stop_on_signal;

/// Requests a reboot or a command on `nodes`, waits for the operator to finish, and prints the
/// results. If `nodes` is empty, the request applies to all nodes.
///
/// `request` builds the request from the API server's current time.
///
/// # Errors
/// Fails if smart updates are not enabled, if a node is unknown, or if an API request fails.
pub async fn run_node_request(
    target: &ApiTargetArgs,
    nodes: &[String],
    output: OutputFormat,
    request: impl FnOnce(Time) -> NodeRequest,
) -> Result<ExitCode> {
    let (objects, nodes) = target.open_nodes(nodes).await?;
    let nodes = select_nodes(&objects, &nodes).await?;
    let request = request(Time(objects.api_time().await?));
    if objects.dry_run {
        return print_dry_run(preview_request(&objects, &nodes, &request).await?, output);
    }
    let stop = stop_on_signal()?;
    let results = run_request(&objects, nodes, request, &stop, &Terminal).await?;
    print_data(&results, output, |all| format_results(all))?;
    let all_succeeded = results.iter().all(|result| result.failure.is_none());
    Ok(exit::report_code(all_succeeded))
}
