//! Plans the steps of a setup, and divides them into phases.

use config::{Role, SetupMode};
use firewall::{FirewallRules, NodeFilter};
use system::{Host, PackageStep, Result, StepPlan};

use super::HostSetup;
use crate::availability::handover;
use crate::availability::settings::SettingsStep;
use crate::operator_image::{ImageStep, operator_image_if_possible};
use crate::payload::payload_plan;
use crate::setup::address_move::{MoveStep, health_retirement_plan, keepalived_retirement_plan};
use crate::setup::kernel_settings::KernelSettings;
use crate::snapshot::{SnapshotTokensStep, schedule_plan};
use crate::version::VersionRecord;
use crate::{daemon, health};

/// The setup steps, divided into consecutive phases. A caller can do other work between two phases.
pub struct SetupParts {
    /// The setup steps that install the packages, kernel settings, files, firewall rules and
    /// images. No step in this phase needs the token or starts k3s.
    pub prepare: StepPlan,
    /// The setup steps that start k3s, and the node daemon for the health endpoint. The steps also
    /// start keepalived, unless this host creates the cluster.
    pub start: StepPlan,
    /// The setup steps that wait until a joining server is a voting member of etcd.
    pub vote: StepPlan,
    /// The setup steps that wait for the API on this server. On the first server, the steps then
    /// start keepalived.
    pub api: StepPlan,
    /// The setup steps that wait for the API through the VIP or the endpoint.
    pub cluster_api: StepPlan,
    /// The last setup steps, which wait until the node is Ready, and then set up items such as the
    /// snapshots and the node filter.
    pub node: StepPlan,
}

impl SetupParts {
    /// Returns all phases of the setup in the order of execution.
    pub fn all(&self) -> [&StepPlan; 6] {
        [
            &self.prepare,
            &self.start,
            &self.vote,
            &self.api,
            &self.cluster_api,
            &self.node,
        ]
    }

    /// Returns the total number of steps in all phases.
    pub fn total(&self) -> usize {
        self.all().iter().map(|p| p.0.len()).sum()
    }
}

impl HostSetup {
    /// Returns the setup steps for this host, divided into phases.
    ///
    /// # Errors
    /// Fails if k3s is not installed and no source for k3s was specified, or if systemd does not
    /// respond.
    pub async fn plan_parts(&self, host: &Host) -> Result<SetupParts> {
        let k3s = k3s::plan(&self.planned, host, &self.k3s, &self.source).await?;

        let mut prepare = self.vip_packages_plan();
        if self.k3s.mode != SetupMode::Adopt {
            prepare.push(NodeFilter::package_step());
        }

        let installation = self.planned.of_role(self.membership.role);
        let adopted = self.planned.is_adopted();
        let kernel = KernelSettings::of(host, &self.membership)?;
        let rules = self.firewall_rules()?;

        if !adopted {
            prepare.append(kernel.plan()?);
        }
        prepare.push(VersionRecord::write_step()?);
        prepare.append(self.membership_plan()?);

        prepare.append(k3s.files);
        prepare.append(firewall::plan(host, &rules).await?);
        let (vip_files, vip_start) = self.vip_plans(host).await?;
        prepare.append(vip_files);

        if self.membership.serves_health() {
            prepare.append(daemon::files_plan(&self.planned, &installation.unit)?);
            prepare.append(health::drop_in_plan(&installation.unit)?);
        }

        let mut image = self.image_plan(adopted)?;
        prepare.append(k3s.data);
        prepare.append(self.payload_plan(host).await?);

        // On a joining node, k3s imports the image while the node waits to join. The first server
        // imports the image later, while the other nodes join.
        if !self.membership.first && !self.k3s.registered {
            prepare.append(std::mem::take(&mut image));
        }

        let mut start = StepPlan::default();
        let mut api = k3s.own_api;

        if self.network_changed {
            // The preparation has already run, so repeat the steps that depend on the network.
            if !adopted {
                start.append(kernel.plan()?);
            }
            start.push(self.membership.write_step()?);
            let repeated = k3s::plan(&self.planned, host, &self.k3s, &self.source).await?;
            start.append(repeated.files);
            start.append(firewall::plan(host, &rules).await?);
            start.append(self.payload_plan(host).await?);
        }

        // The load balancer can use this server as soon as its API is ready.
        if self.membership.serves_health() {
            start.push(daemon::unit_step());
        }
        if self.keepalived.is_some() && host.systemd.is_running(keepalived::paths::UNIT).await? {
            // keepalived must load its new checks before k3s restarts. Otherwise, this server keeps
            // the VIP while its API is unavailable.
            start.append(vip_start);
            start.append(k3s.start);
        } else if self.membership.first && !self.k3s.registered {
            // The other hosts wait for the VIP. After a failed first check, keepalived waits 5 s.
            start.append(k3s.start);
            api.append(vip_start);
        } else {
            start.append(k3s.start);
            start.append(vip_start);
        }

        // The data guard marks the creation of the cluster as complete, so this step must be earlier.
        if let Some(request) = self.availability {
            api.push(SettingsStep {
                k3s: self.planned.clone(),
                request,
            });
        }
        api.append(k3s.data_guard);
        api.append(health::verification_plan(&self.planned, &self.membership));

        let mut node = k3s.node;
        node.append(self.snapshot_tokens_plan()?);
        // These steps run last, so that they do not delay the setup of the next host.
        node.append(self.daemon_plan(host, &installation.unit)?);
        node.append(self.backup_schedule_plan()?);
        node.append(image);
        node.append(keepalived_retirement_plan(
            &self.planned,
            host,
            &self.membership,
        ));
        node.append(firewall::vrrp_cleanup_plan(&rules));

        Ok(SetupParts {
            prepare,
            start,
            vote: k3s.vote,
            api,
            cluster_api: k3s.cluster_api,
            node,
        })
    }

    /// Returns the steps that enable the node filter, start the node daemon, and install the
    /// handover. The steps require a running API. For a health endpoint, the daemon already runs.
    fn daemon_plan(&self, host: &Host, k3s_unit: &str) -> Result<StepPlan> {
        // `adopt` leaves the packet filtering of a running cluster to the next `apply`.
        if self.k3s.mode == SetupMode::Adopt {
            return Ok(StepPlan::default());
        }

        let mut plan = NodeFilter::enable_plan();
        if !self.membership.serves_health() {
            plan.append(daemon::files_plan(&self.planned, k3s_unit)?);
            plan.append(health_retirement_plan(host, k3s_unit));
            plan.push(daemon::unit_step());
        }
        plan.push(NodeFilter::rules_step());

        if self.membership.runs_api() {
            plan.append(handover::plan(daemon::BINARY_PATH, k3s_unit)?);
        }
        plan.push(k3s::HostPortsStep {
            k3s: self.planned.clone(),
        });
        Ok(plan)
    }

    fn membership_plan(&self) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        if self.address_move.is_some() {
            plan.push(MoveStep {
                k3s: self.planned.clone(),
                planned: self.membership.clone(),
            });
        } else {
            plan.push(self.membership.write_step()?);
        }
        Ok(plan)
    }

    fn vip_packages_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        if self.keepalived.is_some() {
            plan.push(PackageStep {
                package: "keepalived",
                binary: "keepalived",
                unit: Some(keepalived::paths::UNIT),
            });
            plan.push(PackageStep {
                package: "curl",
                binary: "curl",
                unit: None,
            });
        }

        plan
    }

    /// Returns the steps that write the files for the VIP, and the steps that start keepalived.
    /// Both plans are empty if this host does not run keepalived.
    async fn vip_plans(&self, host: &Host) -> Result<(StepPlan, StepPlan)> {
        let Some(settings) = &self.keepalived else {
            return Ok((StepPlan::default(), StepPlan::default()));
        };
        let (keepalived_files, start) = keepalived::plan(settings)?;
        let mut files = keepalived::networkd_plan(host, &settings.interface).await?;
        files.append(keepalived_files);
        Ok((files, start))
    }

    pub(super) fn firewall_rules(&self) -> Result<FirewallRules> {
        let rules = self.membership.firewall_rules(&self.planned);
        if self.k3s.mode == SetupMode::Adopt {
            rules.for_adopted_host(&self.planned)
        } else if self.planned.is_adopted() {
            Ok(rules.keeping_api_access())
        } else {
            Ok(rules)
        }
    }

    /// Returns the step that imports the operator's image. The plan is empty on an adopted host, or
    /// if the image cannot be built from the running binary.
    fn image_plan(&self, adopted: bool) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        if !adopted && let Some(image) = operator_image_if_possible(&self.planned)? {
            plan.push(ImageStep {
                k3s: self.planned.clone(),
                image,
                runtime: self.membership.settings.runtime.unwrap_or_default(),
            });
        }
        Ok(plan)
    }

    /// Returns the step that stores the server token for etcd snapshots. The plan is empty if this
    /// host does not run etcd.
    fn snapshot_tokens_plan(&self) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        // Every setup except `adopt` migrates SQLite to etcd, which the snapshots require.
        let stays_on_sqlite = self.k3s.mode == SetupMode::Adopt && self.planned.uses_sqlite()?;
        if self.membership.role == Role::Server && !stays_on_sqlite {
            plan.push(SnapshotTokensStep {
                k3s: self.planned.clone(),
                recipients: self.membership.snapshot_recipients.clone(),
            });
        }

        Ok(plan)
    }

    /// Returns the steps that schedule the uploads of the snapshots. The plan is empty if this host
    /// does not run the API, or if the setup does not apply cluster.yaml.
    fn backup_schedule_plan(&self) -> Result<StepPlan> {
        if self.k3s.mode == SetupMode::Apply && self.membership.runs_api() {
            schedule_plan(&self.planned, self.snapshot_schedule.as_ref())
        } else {
            Ok(StepPlan::default())
        }
    }

    async fn payload_plan(&self, host: &Host) -> Result<StepPlan> {
        if self.k3s.mode == SetupMode::Apply {
            payload_plan(&self.planned, host, &self.membership, &self.payload).await
        } else {
            Ok(StepPlan::default())
        }
    }
}
