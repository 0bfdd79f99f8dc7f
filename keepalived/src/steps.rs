//! The steps that set up keepalived on a server.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use system::{
    Context as _, Error, FileStep, Host, LoadDropInsStep, Machine, OnChange, Result, SeLinux, Step,
    StepPlan, StepState, UnitStep,
};

use crate::KeepalivedSettings;
use crate::config::{drop_in, k3s_drop_in};
use crate::paths;
use crate::preflight::check_replaceable;
use crate::version::{self, KeepalivedRelease};

/// The line that keepalived 2.3.3 writes to iproute2's list of address protocols at its first
/// start. 18 is the kernel's `RTPROT_KEEPALIVED`. smartup writes the line first, so that `reset`
/// can remove the line, and because keepalived would create `/etc/iproute2` with mode 0600, which
/// only root can read (`integration/findings/keepalived-creates-unreadable-etc-iproute2.sh`).
const ADDRESS_PROTOCOL: &str = "18\tkeepalived\t# added by keepalived\n";

/// Returns two plans that set up keepalived on this host. The first plan writes the files, and the
/// second plan starts keepalived. keepalived must be installed before the plans run.
///
/// Start k3s after the first plan, because a drop-in of the k3s unit notifies keepalived when the
/// API is up. Start k3s before the second plan, because k3s is slow to start. If keepalived is
/// already running, restart k3s after the second plan instead.
///
/// # Errors
/// Fails if a template cannot be rendered.
pub fn plan(settings: &KeepalivedSettings) -> Result<(StepPlan, StepPlan)> {
    let mut plan = StepPlan::default();
    let mut start = StepPlan::default();

    plan.push(settings.check_script_step()?);
    plan.push(FileStep::new(settings.k3s_drop_in_path(), k3s_drop_in()?));
    plan.push(FileStep::new(paths::DROP_IN, drop_in()?));
    plan.push(FileStep::new(paths::ADDRESS_PROTOCOL, ADDRESS_PROTOCOL));
    plan.push(ConfigStep {
        settings: settings.clone(),
    });
    plan.push(
        LoadDropInsStep::new(paths::UNIT, paths::DROP_IN)
            .with(&settings.k3s_unit, settings.k3s_drop_in_path()),
    );
    plan.push(StateFileStep {
        k3s_unit: settings.k3s_unit.clone(),
    });

    start.push(UnitStep {
        unit: paths::UNIT.into(),
        on_change: OnChange::Reload,
        wait: true,
    });
    Ok((plan, start))
}

/// The step that writes `keepalived.conf`. The step refuses to overwrite a configuration that is in
/// use, and first validates the new configuration with `keepalived --config-test`.
struct ConfigStep {
    settings: KeepalivedSettings,
}

impl ConfigStep {
    /// Returns the installed keepalived release. A dry run on a host without keepalived assumes the
    /// newest release.
    async fn release(machine: &Machine) -> Result<KeepalivedRelease> {
        let installed = version::installed_release(machine).await?;
        Ok(installed.unwrap_or(KeepalivedRelease::NEWEST))
    }

    fn config_file(&self, release: KeepalivedRelease) -> Result<FileStep> {
        // keepalived skips an executable configuration file.
        let mode = if self.settings.has_password() {
            0o600
        } else {
            0o644
        };
        Ok(
            FileStep::new(paths::CONFIG, self.settings.render_config(release)?)
                .with_mode(mode)
                .with_mask(mask_password)
                .read_by(paths::UNIT),
        )
    }

    /// Validates a copy of the configuration with `keepalived --config-test`. That command accepts
    /// an empty or executable file, a source address that is not local, and a script that is not
    /// executable. The types and the other steps rule out those mistakes.
    async fn test_config(&self, machine: &Machine, release: KeepalivedRelease) -> Result<()> {
        let Some(binary) = version::find_binary(machine)? else {
            return Ok(());
        };

        // keepalived rejects a script below a world-writable directory such as /tmp.
        let temporary = machine
            .fs
            .path_for_read("/run")
            .and_then(|run| tempfile::TempDir::with_prefix_in("smartup-keepalived-", run))
            .context("cannot create a directory in /run")?;
        let directory = Path::new("/run").join(temporary.path().file_name().unwrap_or_default());
        let config = self
            .settings
            .write_validation_copy(machine, release, &directory)?;

        let config = config.to_string_lossy();
        let out = machine
            .run(
                &binary.to_string_lossy(),
                &["--config-test", "--use-file", &config],
                Duration::from_secs(20),
            )
            .await?;

        if out.success() {
            return Ok(());
        }
        let code = out.code.map_or_else(
            || "killed by a signal".to_owned(),
            |c| format!("exit code {c}"),
        );
        Err(Error::failed(format!(
            "keepalived rejected the generated configuration ({code}): {}",
            out.last_lines(5)
        ))
        .hint(
            "report this bug with the output of `keepalived --version` (the existing \
             configuration was not changed)",
        ))
    }
}

#[async_trait(?Send)]
impl Step for ConfigStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(paths::UNIT)
    }

    fn name(&self) -> String {
        format!("file {}", paths::CONFIG)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let release = Self::release(host).await?;
        check_replaceable(host, &self.settings, release)?;
        let state = self.config_file(release)?.check(host).await?;
        if state != StepState::InSync {
            self.test_config(host, release).await?;
        }
        Ok(state)
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        self.config_file(Self::release(host).await?)?
            .apply(host)
            .await
    }
}

fn mask_password(line: &str) -> String {
    match line.split_once("auth_pass") {
        Some((indent, _)) => format!("{indent}auth_pass (redacted)"),
        None => line.to_owned(),
    }
}

/// The step that corrects the state file, from which keepalived reads whether k3s is running, if
/// k3s or keepalived was started without its drop-in. Otherwise, the units write the file.
struct StateFileStep {
    k3s_unit: String,
}

impl StateFileStep {
    async fn desired_content(&self, host: &Host) -> Result<Option<&'static str>> {
        let path = Path::new(paths::STATE);
        if host.systemd.is_active(&self.k3s_unit).await? {
            let is_correct = host
                .fs
                .read_optional(path)?
                .is_some_and(|f| f.content.trim_ascii() == b"0");
            return Ok((!is_correct).then_some("0\n"));
        }
        let keepalived_runs = host.systemd.is_running(paths::UNIT).await?;
        Ok((keepalived_runs && !host.fs.exists(path)?).then_some("1\n"))
    }
}

#[async_trait(?Send)]
impl Step for StateFileStep {
    fn name(&self) -> String {
        format!("file {}", paths::STATE)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(match self.desired_content(host).await? {
            None => StepState::InSync,
            Some("0\n") => StepState::drifted(format!("mark k3s as running in {}", paths::STATE)),
            Some(_) => StepState::drifted(format!("mark k3s as not running in {}", paths::STATE)),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let Some(text) = self.desired_content(host).await? else {
            return Ok(());
        };

        let directory = Path::new(paths::STATE_DIRECTORY);
        host.fs
            .create_dir_all(directory)
            .and_then(|()| {
                host.fs
                    .set_permissions(directory, fs::Permissions::from_mode(0o755))
            })
            .context(format!("cannot create directory {}", directory.display()))?;

        host.fs
            .write_atomically(Path::new(paths::STATE), text.as_bytes(), 0o644)?;

        if host.selinux() != SeLinux::Disabled {
            let out = host
                .run(
                    "restorecon",
                    &["-R", paths::STATE_DIRECTORY],
                    Duration::from_secs(30),
                )
                .await?;
            if !out.success() {
                return Err(Error::failed(format!(
                    "cannot restore the SELinux context of {}: {}",
                    paths::STATE_DIRECTORY,
                    out.last_lines(3)
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::settings;

    #[test]
    fn keepalived_step_names_are_unique() {
        let (files, start) = plan(&settings(false, None, &[])).unwrap();
        let names: Vec<_> = files.0.iter().chain(&start.0).map(|s| s.name()).collect();
        assert_eq!(
            names
                .iter()
                .collect::<std::collections::BTreeSet<_>>()
                .len(),
            names.len()
        );
    }

    #[test]
    fn the_plan_follows_a_custom_unit_and_data_directory() {
        let custom = KeepalivedSettings {
            k3s_unit: "k3s.service".into(),
            k3s_tls_dir: "/srv/bob's k3s/server/tls".into(),
            ..settings(false, None, &[])
        };
        let (files, _) = plan(&custom).unwrap();
        let drop_in = "/etc/systemd/system/k3s.service.d/10-smartup-vip.conf";
        assert!(files.0.iter().any(|step| step.name().ends_with(drop_in)));
        let script = custom.check_script().unwrap();
        assert!(
            script.contains(r"tls='/srv/bob'\''s k3s/server/tls'"),
            "{script}"
        );
    }

    #[test]
    fn a_diff_does_not_show_the_password() {
        let text = settings(false, Some("mypasswd"), &[])
            .render_config(KeepalivedRelease::NEWEST)
            .unwrap();
        assert!(text.contains("mypasswd"));
        assert!(
            !text
                .lines()
                .map(mask_password)
                .any(|l| l.contains("mypasswd"))
        );
    }

    #[test]
    fn the_check_script_has_valid_shell_syntax() {
        let script = settings(false, None, &[]).check_script().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("check");
        fs::write(&path, script).unwrap();
        assert!(
            std::process::Command::new("sh")
                .arg("-n")
                .arg(path)
                .status()
                .unwrap()
                .success()
        );
    }
}
