//! `smartup enable-updates`: installs the operator in the cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::adopt::upstream_cluster::{LoadHosts, other_hosts, upstream_hosts};
use cluster::api_route::local_kubeconfig;
use cluster::apply::operator_setup::{
    describe_windows, install_images_from_node, install_operator, install_question,
};
use cluster::config::input::{read_file, read_notify_url};
use cluster::config::updates_config::manager_manifest;
use cluster::hosts::prompt_target;
use cluster::hosts::remote::RemoteHosts;
use cluster::hosts::set::HostSet;
use cluster::target::Scope;
use cluster::updates::enable::prepare;
use config::SecretText;
use host::Membership;
use jiff::tz::TimeZone;
use kubernetes::route::{ApiRoute, REQUEST_TIMEOUT};
use serde_json::Value;
use system::version::Build;
use system::{BasicConsole as _, Error, Machine, Result};
use updates_api::{MaintenanceWindow, ObjectName, PlanNamespace, upgrade_plan};
use updates_installer::api_installer::{ApiInstaller, prefer_registry, read_operator};
use updates_installer::image::ImageReference;
use updates_installer::life_cycle::{
    EnablePreview, EnableRequest, EnableResult, EnableUpdates, PlansRequest,
};
use updates_installer::outcome::summary;

use super::api_target::ApiTargetArgs;
use super::args::{ConfirmArgs, DryRunArgs, parse_duration};
use crate::local::runs_other_distribution;
use crate::output::{self, OutputArgs, ProgressDisplay, Terminal};
use crate::release::released_image;

/// Install the operator, which keeps the nodes patched
///
/// The smartup operator drains, patches and reboots the nodes of a kubeadm, kubespray, RKE2 or k3s
/// cluster. The operator disables the hosts' own automatic updates, such as unattended-upgrades, and
/// keeps their allowed origins and excluded packages. The command waits up to a minute for the first
/// check for updates, and prints the verdict.
///
/// With a kubeconfig, the nodes pull the operator's image from the registry of the release. With
/// --server or a cluster config, smartup first imports the image on every host over SSH. On a control
/// plane node of kubeadm, kubespray or RKE2, a build from source also imports the image.
///
/// By default, the command proposes a maintenance window from 01:00 to 05:00 every night, in this
/// machine's time zone. To choose another time, pass --window, --any-time or --update-manager, or
/// add an `updates` key to the cluster config. The update settings are stored in a custom resource,
/// the UpdateManager. If the cluster already has an UpdateManager, the command upgrades the operator
/// and keeps the settings that you do not specify.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Allow updates every night, and send notifications to the webhook URL in a file
  smartup enable-updates --notify webhook-url.txt

  # Allow updates on Saturdays from 02:00 to 06:00, Berlin time
  smartup enable-updates --window '0 2 * * 6' 4h --time-zone Europe/Berlin

  # Allow updates at any time
  smartup enable-updates -f cluster.yaml --any-time

  # Patch one node of an existing cluster
  smartup enable-updates --kubeconfig ~/.kube/config --pilot node3

  # Patch one node without a registry, by importing the image over SSH
  smartup enable-updates --server root@node1 --pilot node3

  # End the pilot, and patch all nodes
  smartup enable-updates --kubeconfig ~/.kube/config --all-nodes")]
pub struct EnableUpdatesCommand {
    /// Operator manifest to apply [default: /usr/share/smart-updates/maintenance-operator.yaml on
    /// the server if the file exists and is not from the smartup package, otherwise the built-in
    /// manifest]
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    /// Container image of this smartup version to pull from a registry [default: the released image
    /// if a release binary uses a kubeconfig, otherwise the image that smartup imports over SSH]
    #[arg(long, value_name = "IMAGE", conflicts_with = "manifest")]
    image: Option<ImageReference>,
    /// UpdateManager manifest to apply. Overrides the existing update settings
    /// [default: /usr/share/smart-updates/update-manager.yaml on the server, if the cluster has no
    /// UpdateManager yet and the file is not from the smartup package]
    #[arg(long, value_name = "FILE")]
    update_manager: Option<PathBuf>,
    /// Maintenance window in which updates and reboots can start, e.g. '0 2 * * 6' 4h (repeatable).
    /// Replaces all existing windows
    #[arg(
        long,
        num_args = 2,
        value_names = ["CRON", "DURATION"],
        conflicts_with_all = ["any_time", "update_manager"]
    )]
    window: Vec<String>,
    /// Time zone of --window, e.g. Europe/Berlin [default: UTC]
    #[arg(
        long,
        value_name = "ZONE",
        requires = "window",
        conflicts_with_all = ["any_time", "update_manager"]
    )]
    time_zone: Option<String>,
    /// Allow updates and reboots to start at any time. Removes all existing maintenance windows
    #[arg(long, conflicts_with = "update_manager")]
    any_time: bool,
    /// Patch only these nodes (comma-separated Node names). The other nodes keep their own automatic
    /// updates [default: keep the current pilot, or else patch all nodes]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    pilot: Vec<ObjectName>,
    /// End the pilot, and patch all nodes
    #[arg(long, conflicts_with = "pilot")]
    all_nodes: bool,
    /// File that contains the URL of the webhook for notifications, or - for stdin [default: keep
    /// the current URL]
    #[arg(long, value_name = "FILE")]
    notify: Option<PathBuf>,
    /// Also run the system-upgrade-controller Plans in NAMESPACE. NAMESPACE defaults to
    /// system-upgrade. Plans run as root on the nodes [default: keep the current setting]
    #[arg(
        long = "upgrade-plans",
        value_name = "NAMESPACE",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = upgrade_plan::NAMESPACE
    )]
    plans: Option<PlanNamespace>,
    /// Stop running system-upgrade-controller Plans
    #[arg(long = "no-upgrade-plans", conflicts_with = "plans")]
    no_plans: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    dry_run: DryRunArgs,
    /// Maximum time to wait for the operator to become ready, e.g. 90s or 1h
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    target: ApiTargetArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl EnableUpdatesCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.dry_run.enabled;

        // With --server, this command also reaches the other hosts, to import the image.
        if self.target.server().is_none()
            && let Some(client) = self.target.api_client(Scope::Operator).await?
        {
            let installer = ApiInstaller::new(client, machine, &Terminal, dry_run);
            let done = self.enable_through_api(&installer, verbose).await;
            return self.print(done, installer.planned(), verbose);
        }

        let hosts: Box<dyn HostSet> = match self.target.server() {
            Some(server) => {
                let connect = self.target.host_args().connect();
                Box::new(
                    upstream_hosts(server, &|file, _| connect.load_hosts(file, !dry_run)).await?,
                )
            }
            None => {
                self.target
                    .host_args()
                    .hosts(
                        machine,
                        Scope::Operator,
                        dry_run,
                        self.output.progress(verbose),
                    )
                    .await?
            }
        };

        let mut request = EnableRequest {
            notify_url: self.notify_url(&*hosts)?,
            cluster_name: hosts
                .config()
                .and_then(|c| Some(c.cluster.name.as_ref()?.to_string())),
            ..self.request(hosts.config().and_then(|r| r.cluster.updates.as_ref()))?
        };
        if !dry_run && !self.confirm.yes {
            output::require_terminal()?;
        }

        // A host that smartup has set up got the image from `init` or `join`, like its other nodes.
        let mut others = None;
        if request.needs_imported_image()
            && hosts.is_local()
            && Membership::load(machine)?.is_none()
        {
            let route = ApiRoute::from_kubeconfigs(&[local_kubeconfig()?], None).await?;
            let client = route.with_timeout(REQUEST_TIMEOUT).into_client()?;
            let installed = read_operator(&client).await?;
            prefer_registry(&mut request, &installed, released_image(), &Terminal)?;

            let has_image = installed.build.as_deref().map(Build::parse) == Some(Build::own());
            if request.needs_imported_image() && !has_image && runs_other_distribution() {
                let connect = self.target.host_args().connect();
                let load: LoadHosts<'_> = &|file, _| connect.load_hosts(file, !dry_run);
                others = Some(Box::new(Box::pin(other_hosts(&*hosts, load)).await?));
            }
        }

        let done = Box::pin(self.enable(&*hosts, others.as_deref(), request, verbose)).await;
        self.print(done, hosts.planned(), verbose)
    }

    fn print(
        &self,
        done: Result<EnableResult>,
        planned: Vec<String>,
        verbose: u8,
    ) -> Result<ExitCode> {
        let output = &self.output;
        if self.dry_run.enabled {
            return output.print_dry_run(done.map(|_| planned));
        }
        output.print(done, |done| summary(done, verbose > 0))?;
        Ok(ExitCode::SUCCESS)
    }

    /// Builds the request to install the operator from the flags and from `config`, the `updates`
    /// key of the cluster config.
    fn request(&self, config: Option<&Value>) -> Result<EnableRequest> {
        let windows = self.windows()?;
        let pilot_nodes = (self.all_nodes || !self.pilot.is_empty()).then(|| self.pilot.clone());
        if config.is_some()
            && (windows.is_some() || pilot_nodes.is_some() || self.update_manager.is_some())
        {
            return Err(Error::invalid(
                "--window, --any-time, --pilot, --all-nodes and --update-manager cannot be used if \
                 the cluster config has an `updates` key",
            )
            .hint("remove the flag, and edit the `updates` key instead"));
        }

        let update_manager = self.update_manager.as_deref().map(read_file).transpose()?;
        Ok(EnableRequest {
            plans: match &self.plans {
                Some(namespace) => PlansRequest::In(namespace.clone()),
                None if self.no_plans => PlansRequest::None,
                None => PlansRequest::Unchanged,
            },
            manifest: self.manifest.as_deref().map(read_file).transpose()?,
            image: self.image.as_ref().map(ToString::to_string),
            update_manager: update_manager.or_else(|| config.map(manager_manifest)),
            windows,
            pilot_nodes,
            local_zone: TimeZone::system()
                .iana_name()
                .and_then(|name| name.parse().ok()),
            notify_url: None,
            cluster_name: None,
        })
    }

    /// Reads the URL for notifications from the file that `--notify` or the cluster config names.
    fn notify_url(&self, hosts: &dyn HostSet) -> Result<Option<SecretText>> {
        let config = hosts.config();
        match (
            &self.notify,
            config.filter(|c| c.cluster.notify_url_file.is_some()),
        ) {
            (Some(_), Some(_)) => Err(Error::invalid(
                "--notify cannot be used if the cluster config sets `updates.notify.urlFile`",
            )
            .hint("remove the flag, and edit the file that the config names instead")),
            (Some(file), None) => read_notify_url(file).map(Some),
            (None, Some(config)) => config.read_notify_url(),
            (None, None) => Ok(None),
        }
    }

    /// Returns the maintenance windows from `--window`, an empty list for `--any-time`, or `None`
    /// if neither flag is set.
    fn windows(&self) -> Result<Option<Vec<MaintenanceWindow>>> {
        let mut windows = Vec::new();
        for [schedule, duration] in self.window.as_chunks::<2>().0 {
            windows.push(MaintenanceWindow {
                schedule: schedule.parse()?,
                duration: duration.parse()?,
                time_zone: self.time_zone.as_deref().map(str::parse).transpose()?,
            });
        }
        Ok((self.any_time || !windows.is_empty()).then_some(windows))
    }

    /// `others` are the remaining nodes if this host must give all nodes the operator's image.
    async fn enable(
        &self,
        hosts: &dyn HostSet,
        others: Option<&RemoteHosts>,
        request: EnableRequest,
        verbose: u8,
    ) -> Result<EnableResult> {
        let (surveyed, preview) = prepare(hosts, &request).await?;

        let target = match self.target.server() {
            Some(server) => format!("the cluster of {server}"),
            None => prompt_target::cluster(hosts),
        };
        let job = self.confirmed_job(&target, &preview, request)?;

        let progress = ProgressDisplay::start(self.output.events, verbose > 0, false);
        let done = Box::pin(async {
            let reporter = progress.reporter();
            if let Some(others) = others {
                install_images_from_node(hosts, others, &reporter).await?;
            }
            install_operator(hosts, &surveyed, &job, &reporter).await
        })
        .await;
        progress.finish().await;
        done
    }

    async fn enable_through_api(
        &self,
        installer: &ApiInstaller<'_>,
        verbose: u8,
    ) -> Result<EnableResult> {
        let mut request = EnableRequest {
            notify_url: self.notify.as_deref().map(read_notify_url).transpose()?,
            ..self.request(None)?
        };
        let preview = installer.prepare(&mut request, released_image()).await?;
        let job = self.confirmed_job(&self.target.describe_target()?, &preview, request)?;

        let progress = ProgressDisplay::start(self.output.events, verbose > 0, false);
        let done = installer.enable(&job, progress.reporter()).await;
        progress.finish().await;
        done
    }

    fn confirmed_job(
        &self,
        target: &str,
        preview: &EnablePreview,
        request: EnableRequest,
    ) -> Result<EnableUpdates> {
        if self.dry_run.enabled || self.confirm.yes {
            Terminal.notice(&describe_windows(preview));
        } else {
            output::require_confirmation(target, &install_question(preview))?;
        }

        Ok(EnableUpdates {
            request,
            timeout: self.timeout,
            resumed: false,
            awaits_cni: false,
            awaits_verdict: true,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;
    use system::ErrorKind;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        command: EnableUpdatesCommand,
    }

    fn parse(args: &[&str]) -> Result<EnableUpdatesCommand, clap::Error> {
        let args = std::iter::once(&"enable-updates").chain(args);
        TestCli::try_parse_from(args).map(|cli| cli.command)
    }

    #[test]
    fn the_flags_select_the_maintenance_windows() {
        let windows = |args: &[&str]| json!(parse(args).unwrap().request(None).unwrap().windows);
        assert_eq!(windows(&[]), Value::Null);
        assert_eq!(windows(&["--any-time"]), json!([]));
        let window = ["--window", "0 2 * * 6", "4h"];
        let two = windows(&[&window[..], &window, &["--time-zone", "Europe/Berlin"]].concat());
        assert_eq!(two[0]["schedule"], "0 2 * * 6");
        assert_eq!(two[1]["timeZone"], "Europe/Berlin");
        assert!(parse(&[&window[..], &["--any-time"]].concat()).is_err());
        assert!(parse(&["--time-zone", "UTC"]).is_err());
    }

    #[test]
    fn rejects_an_invalid_window_with_the_reason() {
        for (schedule, zone, reason) in [
            ("never", "UTC", "never"),
            (
                "0 25 * * *",
                "UTC",
                "hour '25' must be in the range 0 to 23",
            ),
            ("0 1 * * *", "Europe/Berlni", "did you mean Europe/Berlin?"),
        ] {
            let command = parse(&["--window", schedule, "1h", "--time-zone", zone]).unwrap();
            let error = command.request(None).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Invalid);
            assert!(error.chain().contains(reason), "{}", error.chain());
        }
    }

    #[test]
    fn only_a_flag_changes_the_pilot() {
        let pilot = |args: &[&str]| json!(parse(args).unwrap().request(None).unwrap().pilot_nodes);
        assert_eq!(pilot(&[]), Value::Null);
        assert_eq!(pilot(&["--pilot", "a,b"]), json!(["a", "b"]));
        assert_eq!(pilot(&["--all-nodes"]), json!([]));
        assert!(parse(&["--pilot", ""]).is_err());
        assert!(parse(&["--pilot", "a", "--all-nodes"]).is_err());
    }

    #[test]
    fn the_updates_key_excludes_the_flags() {
        let spec = json!({ "maintenanceWindows": [] });
        let request = |args: &[&str]| parse(args).unwrap().request(Some(&spec));
        let manifest = request(&[]).unwrap().update_manager;
        assert_eq!(manifest, Some(manager_manifest(&spec)));
        let conflict = request(&["--any-time"]).unwrap_err();
        assert_eq!(conflict.kind, ErrorKind::Invalid);
    }
}
