//! The flags that select a cluster for a command that only needs the Kubernetes API.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use cluster::adopt::upstream_cluster::single_server;
use cluster::api_route;
use cluster::api_route::local_kubeconfig;
use cluster::console::ProgressOptions;
use cluster::hosts::cluster_nodes::resolve_node_names;
use cluster::hosts::prompt_target;
use cluster::hosts::remote::RemoteHosts;
use cluster::hosts::set::HostSet;
use cluster::target::{Scope, Target};
use config::{InvalidInput, SshDestination};
use kube::Client;
use kubernetes::route::{ApiRoute, REQUEST_TIMEOUT, describe_context};
use system::{Error, ErrorReason, Result};
use updates_client::audit::AuditSources;
use updates_client::objects::UpdateObjects;

use super::audited_hosts::AuditedHosts;
use super::target::{TARGET_OPTIONS, TargetArgs};
use crate::local::runs_other_distribution;
use crate::output::Terminal;

/// The target flags of a command that only needs the Kubernetes API.
#[derive(Debug, Args)]
pub struct ApiTargetArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[arg(
        long,
        value_name = "PATH",
        conflicts_with_all = ["file", "local"],
        help = "Path to a kubeconfig file. By default, smartup uses the first that exists of \
            $SMARTUP_CONFIG, $KUBECONFIG, ./cluster.yaml, ~/.kube/config and this server's kubeconfig. \
            `kubectl smartup` skips $SMARTUP_CONFIG and ./cluster.yaml",
        help_heading = TARGET_OPTIONS
    )]
    kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use [default: the current context]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with_all = ["file", "local"],
        help_heading = TARGET_OPTIONS
    )]
    context: Option<String>,
    /// Any control plane node, as `[USER@]HOST[:PORT]` for SSH. Replaces a kubeconfig for a cluster
    /// that smartup has not set up
    #[arg(
        long,
        value_name = "SERVER",
        value_parser = parse_server,
        conflicts_with_all = ["file", "local", "kubeconfig", "context"],
        help_heading = TARGET_OPTIONS
    )]
    server: Option<SshDestination>,
    /// If true, patches of the [`UpdateObjects`] are server-side dry runs.
    #[arg(skip)]
    dry_run: bool,
}

/// Parses `--server`. kubectl and k3s have a flag of the same name, which takes a URL.
fn parse_server(text: &str) -> Result<SshDestination, String> {
    if text.contains("://") {
        return Err(
            "must be an SSH destination, e.g. root@node1. For an API URL, use --kubeconfig".into(),
        );
    }
    text.parse().map_err(|e: InvalidInput| e.reason)
}

impl ApiTargetArgs {
    /// Makes all patches of the [`UpdateObjects`] server-side dry runs if `dry_run` is true.
    pub fn with_dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Connects to the API of smartup's operator. `timeout` is the read timeout of each request.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or if smart updates are not enabled.
    pub async fn open_objects(&self, timeout: Duration) -> Result<UpdateObjects> {
        let (route, _) = Box::pin(self.find_route(timeout)).await?;
        Box::pin(UpdateObjects::find(route, self.dry_run)).await
    }

    /// Connects like [`Self::open_objects`], and returns the node name for each of `names`. With a
    /// cluster config, a name can also be a host in the config.
    ///
    /// # Errors
    /// Fails if the cluster or such a host is unreachable, or if smart updates are not enabled.
    pub async fn open_nodes(&self, names: &[String]) -> Result<(UpdateObjects, Vec<String>)> {
        let (route, hosts) = Box::pin(self.find_route(REQUEST_TIMEOUT)).await?;
        let objects = Box::pin(UpdateObjects::find(route, self.dry_run)).await?;
        if names.is_empty() {
            return Ok((objects, Vec::new()));
        }
        let Some(hosts) = hosts else {
            return Ok((objects, names.to_vec()));
        };

        let nodes: Vec<_> = objects.node_labels().await?.into_keys().collect();
        let names = Box::pin(resolve_node_names(&*hosts, &nodes, names)).await?;
        Ok((objects, names))
    }

    /// Returns a Kubernetes API client, which also works without smart updates. `timeout` is the
    /// read timeout of each request. The client does not retry requests.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub async fn open_client(&self, timeout: Duration) -> Result<Client> {
        let (route, _) = Box::pin(self.find_route(timeout)).await?;
        route.into_client()
    }

    /// Returns the API resources of smart updates, and the URL at which other hosts reach the API.
    /// On a server, the URL contains the VIP or the endpoint.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, if smart updates are not enabled, or with `--server`.
    pub async fn open_shared(&self, timeout: Duration) -> Result<(UpdateObjects, String)> {
        if self.server.is_some() {
            return Err(
                Error::invalid("cannot determine the cluster's API address with --server").hint(
                    "pass `--kubeconfig PATH` with an address that the other cluster can reach",
                ),
            );
        }

        let (route, _) = Box::pin(self.find_route(timeout)).await?;
        let url = api_route::external_url(&route, self.resolve()? == Target::Local)?;
        Ok((
            Box::pin(UpdateObjects::find(route, self.dry_run)).await?,
            url,
        ))
    }

    /// Returns the sources of the update history. Only a kubeconfig requires the operator.
    ///
    /// # Errors
    /// Fails if the target is invalid, or if a kubeconfig does not lead to smartup's operator.
    pub async fn open_audit(&self) -> Result<AuditSources> {
        let hosts: Box<dyn HostSet> = match self.resolve()? {
            Target::Local => Box::new(
                crate::local::this_host(
                    &system::Machine::local(),
                    true,
                    ProgressOptions::default(),
                )
                .await?,
            ),
            Target::Config(file) => Box::new(self.target.connect().load_hosts(&file, false)?),
            Target::Kubeconfig(_) | Target::Server(_) => {
                return match self.open_objects(REQUEST_TIMEOUT).await {
                    Err(e) if e.is(ErrorReason::UpdatesNotEnabled) => {
                        Err(e.hint("pass `-f FILE` or `--local` to query the hosts directly"))
                    }
                    api => AuditSources::of_api(api?).await,
                };
            }
        };
        Ok(AuditSources::of_hosts(Box::new(AuditedHosts(hosts)), &Terminal).await)
    }

    /// Loads the hosts of the cluster config, for a command that needs SSH.
    ///
    /// # Errors
    /// Fails if the target is not a cluster config, or if the config is unreadable or invalid.
    pub fn load_hosts(&self) -> Result<RemoteHosts> {
        let has_api_flag =
            self.kubeconfig.is_some() || self.context.is_some() || self.server.is_some();
        let remote = if has_api_flag {
            None
        } else {
            self.target.load_remote_in(Scope::Config, false)?
        };
        remote.ok_or_else(|| {
            Error::invalid("running a command over SSH requires a cluster config").hint(
                "pass `-f FILE` instead of `--local`, `--kubeconfig`, `--context` or `--server`",
            )
        })
    }

    /// Describes the targeted cluster for a confirmation prompt: the cluster config, the local
    /// cluster or the kubeconfig context.
    ///
    /// # Errors
    /// Fails if there is no target, or if the kubeconfig is unreadable.
    pub fn describe_target(&self) -> Result<String> {
        Ok(match self.resolve()? {
            Target::Config(file) => prompt_target::config(&file),
            Target::Local => prompt_target::local_cluster(),
            Target::Kubeconfig(paths) => describe_context(&paths, self.context.as_deref())?,
            Target::Server(server) => format!("the cluster of {server}"),
        })
    }

    /// Returns a client if a command with this `scope` targets a kubeconfig or `--server`. Otherwise,
    /// [`Self::host_args`] selects the hosts.
    ///
    /// # Errors
    /// Fails if there is no target, or if the kubeconfig is invalid.
    pub async fn api_client(&self, scope: Scope) -> Result<Option<Client>> {
        // The checks of the hosts are for k3s, so any other node offers only its admin kubeconfig.
        if scope == Scope::HostsOrApi && runs_other_distribution() {
            return match self.resolve()? {
                Target::Config(_) => Ok(None),
                _ => self.open_client(REQUEST_TIMEOUT).await.map(Some),
            };
        }

        match self.resolve_in(scope)? {
            Target::Kubeconfig(_) | Target::Server(_) => {
                self.open_client(REQUEST_TIMEOUT).await.map(Some)
            }
            Target::Config(_) | Target::Local => Ok(None),
        }
    }

    /// Returns the flags that select a cluster config or this host.
    pub fn host_args(&self) -> &TargetArgs {
        &self.target
    }

    pub fn server(&self) -> Option<&SshDestination> {
        self.server.as_ref()
    }

    pub fn is_local(&self) -> bool {
        self.resolve().is_ok_and(|target| target == Target::Local)
    }

    fn resolve(&self) -> Result<Target> {
        self.resolve_in(Scope::Api)
    }

    fn resolve_in(&self, scope: Scope) -> Result<Target> {
        if let Some(server) = &self.server {
            return Ok(Target::Server(server.clone()));
        }

        let scope = match self.context {
            Some(_) => Scope::Kubeconfig,
            None => scope,
        };
        self.target.resolve(scope, self.kubeconfig.as_deref())
    }

    async fn find_route(&self, timeout: Duration) -> Result<(ApiRoute, Option<Box<RemoteHosts>>)> {
        let mut hosts = None;
        let route = match self.resolve()? {
            Target::Config(file) => {
                let remote = Box::new(self.target.connect().load_hosts(&file, false)?);
                let route = api_route::from_hosts(&remote).await?;
                hosts = Some(remote);
                route
            }
            Target::Kubeconfig(paths) => {
                ApiRoute::from_kubeconfigs(&paths, self.context.as_deref()).await?
            }
            Target::Server(server) => {
                let connect = self.target.connect();
                let remote = single_server(&server, &|file, keep| connect.load_hosts(file, keep))?;
                Box::pin(api_route::through_server(&remote)).await?
            }
            Target::Local => ApiRoute::from_kubeconfigs(&[local_kubeconfig()?], None).await?,
        };
        Ok((route.with_timeout(timeout), hosts))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        target: ApiTargetArgs,
    }

    fn parse(flags: &str) -> Result<ApiTargetArgs, clap::Error> {
        let words = std::iter::once("smartup").chain(flags.split(' '));
        TestCommand::try_parse_from(words).map(|command| command.target)
    }

    #[test]
    fn a_server_selects_the_cluster_and_accepts_ssh_options() {
        let target = parse("--server root@node1 --accept-new-host-keys").unwrap();
        let server = "root@node1".parse().unwrap();
        assert_eq!(target.resolve().unwrap(), Target::Server(server));
        assert!(parse("--server node1 --kubeconfig k").is_err());
    }

    #[test]
    fn a_url_as_the_server_recommends_a_kubeconfig() {
        let error = parse("--server https://node1:6443").unwrap_err();
        assert!(error.to_string().contains("use --kubeconfig"), "{error}");
    }
}
