//! The checks and steps for a host on which another tool installed k3s. The unit, the binary and
//! the administrator's files stay unchanged.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use config::{EtcdTiming, K3sConfig, K3sValue, PreflightCheck, Role, SetupMode};
use system::{
    Context as _, Error, FileStep, Host, Machine, PreflightFinding, Result, Step, StepPlan,
    StepState, if_found,
};

use crate::config_plan::drop_in_text;
use crate::install::certificate_step::ApiCertificateStep;
use crate::installation::record_path;
use crate::service::start::StartStep;
use crate::{
    DropIn, Installation, K3sFlags, K3sHost, K3sSettings, api_client, paths, read_drop_in,
    reported_settings,
};

/// Returns the error that refuses a setup because another tool installed k3s on the host and
/// `smartup adopt` has not been run.
pub fn adoption_required(installation: &Installation) -> Error {
    Error::refused(format!(
        "this host has a k3s installation that smartup does not manage: {}",
        installation.unit
    ))
    .hint("to manage the existing cluster with smartup, run `smartup adopt`")
}

/// Runs the preflight check that smartup can manage a k3s installation that another tool created.
pub(crate) async fn check_installation(
    k3s: &K3sHost,
    settings: &K3sSettings,
) -> Result<PreflightFinding> {
    let check = PreflightCheck::ExistingK3s;
    let installation = k3s.of_role(settings.role);
    let unit = &installation.unit;
    if settings.mode != SetupMode::Adopt && !k3s.fs.exists(record_path())? {
        return Ok(PreflightFinding::fail(
            check,
            &adoption_required(&installation),
        ));
    }

    let ok = PreflightFinding::ok(check, format!("smartup keeps {unit} and its configuration"));
    if settings.mode != SetupMode::Adopt {
        return Ok(ok);
    }

    if !k3s.fs.exists(paths::ca(k3s, settings.role))? {
        let error = Error::refused(format!("cannot adopt {unit}: k3s has not joined a cluster"))
            .hint(format!("find the cause with `journalctl -u {unit}`"));
        return Ok(PreflightFinding::fail(check, &error));
    }

    let hint = format!(
        "review the changes, and run `systemctl daemon-reload && systemctl restart {unit}` before \
         you run `smartup adopt`"
    );
    Ok(match changed_keys(k3s, &installation).await {
        Ok(keys) if keys.is_empty() => ok,
        Ok(keys) => {
            let description = format!(
                "the configuration changed after k3s started ({})",
                keys.join(", ")
            );

            if settings.adds_vip_san {
                let error = Error::refused(format!("cannot safely restart {unit}: {description}"));
                PreflightFinding::fail(check, &error.hint(hint))
            } else {
                PreflightFinding::warn(check, description, hint)
            }
        }
        Err(e) if settings.adds_vip_san => {
            let description = format!(
                "cannot compare the configuration with the running k3s: {}",
                e.chain()
            );
            let hint = "check that the Kubernetes API on this server is available";
            // An interrupted adoption can have left k3s in the middle of its restart.
            if k3s.systemd.is_active(unit).await? {
                PreflightFinding::fail(check, &Error::refused(description).hint(hint))
            } else {
                PreflightFinding::warn(check, description, hint)
            }
        }
        Err(e) => {
            tracing::debug!("cannot read the settings of the running k3s: {}", e.chain());
            ok
        }
    })
}

/// Returns the keys of the k3s settings that would change if k3s restarted now, except for
/// `tls-san`, followed by the paths from [`changed_files`].
async fn changed_keys(k3s: &K3sHost, installation: &Installation) -> Result<Vec<String>> {
    let client = api_client(k3s, &paths::kubeconfig(k3s, installation.role), None).await?;
    let node = k3s.node_name()?;
    let Some(running) = reported_settings(&client, node.as_str()).await? else {
        return changed_files(k3s, installation).await;
    };
    let mut keys = installation.settings(k3s)?.differing_keys(&running);
    // k3s has just been found under the configured name, so `node-name` changes nothing.
    keys.retain(|key| key != "tls-san" && key != "node-name");
    keys.extend(changed_files(k3s, installation).await?);
    Ok(keys)
}

/// Returns the paths of the k3s binary and of the unit files that were modified after k3s started.
/// A unit file counts only if systemd has not loaded the change, because the settings reflect the
/// loaded unit.
async fn changed_files(k3s: &K3sHost, installation: &Installation) -> Result<Vec<String>> {
    let Some(uptime) = k3s.systemd.uptime(&installation.unit).await? else {
        return Ok(Vec::new());
    };
    let unit = k3s.systemd.unit_state(&installation.unit).await?;
    let mut files = vec![installation.binary.clone()];
    if unit.stale {
        files.extend(unit.fragment.into_iter().chain(unit.drop_ins));
    }

    let mut changed = Vec::new();
    for path in files {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.contains("smartup") && is_modified_within(k3s, &path, uptime.since_start)? {
            changed.push(path.display().to_string());
        }
    }
    Ok(changed)
}

fn is_modified_within(machine: &Machine, path: &Path, period: Duration) -> Result<bool> {
    let modified = machine.fs.metadata(path).and_then(|file| file.modified());
    let modified = if_found(modified).context(format!("cannot read {}", path.display()))?;

    let now = SystemTime::from(machine.now());
    Ok(modified.is_some_and(|time| now.duration_since(time).is_ok_and(|age| age < period)))
}

/// Returns the steps that edit smartup's k3s config drop-in ([`DropIn::Node`]) on an adopted
/// server.
pub(crate) fn node_drop_in_plan(
    k3s: &K3sHost,
    settings: &K3sSettings,
    timing: Option<EtcdTiming>,
) -> Result<StepPlan> {
    let installation = k3s.of_role(Role::Server);

    let mut edits = Vec::new();
    if !settings.witness {
        edits.push(NodeEdit::San(settings.api.host().to_string()));
    }
    if settings.mode != SetupMode::Adopt {
        edits.push(NodeEdit::Timing(timing));
        if k3s.uses_sqlite()? {
            edits.push(NodeEdit::Migration);
        }
    }

    let mut plan = StepPlan::default();
    for edit in edits {
        plan.push(NodeDropInStep {
            edit,
            path: installation.drop_in(DropIn::Node),
            unit: installation.unit.clone(),
        });
    }
    Ok(plan)
}

/// Returns the steps that restart k3s on an adopted host once if necessary. On a server other than
/// a witness, the steps also wait until the API certificate includes the API address.
pub(crate) fn start_plan(k3s: &K3sHost, settings: &K3sSettings) -> StepPlan {
    let start = || StartStep::new(k3s, settings.role, settings.node_ip, false);
    let certificate = |restart| ApiCertificateStep {
        k3s: k3s.clone(),
        api: settings.api.clone(),
        port: settings.port,
        restart,
    };

    let mut plan = StepPlan::default();
    if settings.role == Role::Agent || settings.witness {
        plan.push(start());
    } else if settings.adds_vip_san {
        plan.push(certificate(Some(start())));
        plan.push(start());
    } else {
        plan.push(start());
        plan.push(certificate(None));
    }
    plan
}

/// A change to one key of smartup's k3s config drop-in ([`DropIn::Node`]) on an adopted server.
enum NodeEdit {
    /// Adds the VIP or the host of the endpoint to `tls-san`.
    San(String),
    /// Sets the etcd timing in `etcd-arg` of the drop-in. `None` removes the timing.
    Timing(Option<EtcdTiming>),
    /// Sets `cluster-init`, with which k3s moves its data from SQLite to etcd.
    Migration,
}

impl NodeEdit {
    fn apply_to(&self, mut config: K3sConfig) -> K3sConfig {
        match self {
            Self::San(host) => config.append("tls-san", std::slice::from_ref(host)),
            Self::Timing(timing) => {
                let mut flags = K3sFlags::default();
                if let Some(timing) = timing {
                    flags.set_etcd_timing(*timing);
                }

                let items: Vec<String> = flags.values("--etcd-arg").map(str::to_owned).collect();
                config.remove("etcd-arg");
                config.append("etcd-arg", &items);
            }
            Self::Migration => config.set("cluster-init", K3sValue::One("true".into())),
        }

        config
    }
}

/// The step that applies one [`NodeEdit`] to the k3s config drop-in of an adopted server. Each edit
/// is a separate step, so that `smartup plan` lists each change.
struct NodeDropInStep {
    edit: NodeEdit,
    path: PathBuf,
    unit: String,
}

impl NodeDropInStep {
    fn file_step(&self, config: &K3sConfig) -> FileStep {
        let mut step = FileStep::new(&self.path, drop_in_text(config)).with_mode(0o600);
        step.read_by = self.affected_unit().map(str::to_owned);
        step
    }
}

#[async_trait(?Send)]
impl Step for NodeDropInStep {
    fn name(&self) -> String {
        match self.edit {
            NodeEdit::San(_) => format!("file {}", self.path.display()),
            NodeEdit::Timing(_) => "etcd timing".into(),
            NodeEdit::Migration => "datastore".into(),
        }
    }

    fn affected_unit(&self) -> Option<&str> {
        // `ApiCertificateStep` decides whether the new name requires a restart.
        (!matches!(self.edit, NodeEdit::San(_))).then_some(self.unit.as_str())
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let present = read_drop_in(host, &self.path)?;
        let edited = self.edit.apply_to(present.clone());
        Ok(match &self.edit {
            NodeEdit::San(_) => self.file_step(&edited).check(host).await?,
            _ if edited == present => StepState::InSync,
            NodeEdit::Timing(Some(timing)) => {
                StepState::drifted(format!("set the etcd timing to {timing}"))
            }
            NodeEdit::Timing(None) => {
                StepState::drifted("replace the etcd timing of smartup with the configured timing")
            }
            NodeEdit::Migration => {
                StepState::drifted("migrate the datastore from SQLite to etcd (cannot be undone)")
            }
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let edited = self.edit.apply_to(read_drop_in(host, &self.path)?);
        self.file_step(&edited).apply(host).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_modification_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let minute = Duration::from_secs(60);
        let modified = SystemTime::now() - 2 * minute;
        file.as_file().set_modified(modified).unwrap();
        assert!(is_modified_within(&Machine::local(), file.path(), 3 * minute).unwrap());
        assert!(!is_modified_within(&Machine::local(), file.path(), minute).unwrap());
    }

    #[test]
    fn the_edits_keep_each_others_keys_and_are_idempotent() {
        let edits = [
            NodeEdit::San("10.0.0.10".into()),
            NodeEdit::Timing(Some(EtcdTiming::K3S)),
            NodeEdit::Migration,
        ];
        let all = edits
            .iter()
            .fold(K3sConfig::default(), |config, edit| edit.apply_to(config));
        assert_eq!(
            all.to_flags(),
            [
                "--cluster-init=true",
                "--etcd-arg=heartbeat-interval=500",
                "--etcd-arg=election-timeout=5000",
                "--tls-san=10.0.0.10"
            ]
        );
        for edit in &edits {
            assert_eq!(edit.apply_to(all.clone()), all);
        }
        assert_eq!(NodeEdit::Timing(None).apply_to(all).get("etcd-arg"), None);
    }
}
