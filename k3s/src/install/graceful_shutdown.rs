//! Enables the kubelet's graceful node shutdown, so that pods get their `preStop` hooks and their
//! grace period before the host shuts down.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use system::{Context as _, FileStep, FileSystem, Host, RestoreFileStep, Result, Step, StepState};

use crate::{K3sHost, paths};

/// The kubelet's drop-in directory, relative to the data directory.
const DIRECTORY: &str = "agent/etc/kubelet.conf.d";
/// The drop-in with the defaults of k3s, which sets both periods to zero.
const K3S_DROP_IN: &str = "00-k3s-defaults.conf";
/// smartup's drop-in, which directly follows [`K3S_DROP_IN`].
const DROP_IN: &str = "00-smartup-shutdown.conf";
/// The prefixes of the kubelet's fields and feature gates for the graceful node shutdown.
const SETTINGS: [&str; 2] = ["shutdownGracePeriod", "GracefulNodeShutdown"];

/// The step that writes the kubelet drop-in, or removes the drop-in if the user configures the
/// shutdown. A later drop-in cannot simply override this one, because the kubelet refuses to start
/// with some combinations, such as `shutdownGracePeriod` with `shutdownGracePeriodByPodPriority`.
pub(crate) struct GracefulShutdownStep {
    pub k3s: K3sHost,
    pub unit: String,
    /// The values of the k3s setting `kubelet-arg`.
    pub kubelet_args: Vec<String>,
}

impl GracefulShutdownStep {
    fn directory(&self) -> PathBuf {
        paths::data(&self.k3s).join(DIRECTORY)
    }

    /// Returns the step for the drop-in. The user's files are read on each call, because an earlier
    /// step of the same setup can write them.
    fn file_step(&self, fs: &FileSystem) -> Result<Box<dyn Step>> {
        let path = self.directory().join(DROP_IN);
        if is_configured_by_user(fs, &self.directory(), &self.kubelet_args)? {
            let read_by = self.unit.clone();
            return Ok(Box::new(RestoreFileStep { path, read_by }));
        }

        let text = templates::k3s::KubeletShutdown {}.render()?;
        let step = FileStep::new(path, text).with_mode(0o600);
        Ok(Box::new(step.read_by(&self.unit)))
    }
}

#[async_trait(?Send)]
impl Step for GracefulShutdownStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.unit)
    }

    fn name(&self) -> String {
        "graceful node shutdown".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.file_step(&host.fs)?.check(host).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        // The directories get the modes that k3s uses. A reset removes them with the data of k3s.
        let fs = &host.fs;
        let directory = self.directory();
        fs.create_dir_all(paths::data(&self.k3s))
            .and_then(|()| fs.create_private_dir_all(&directory))
            .context(format!("cannot create {}", directory.display()))?;

        self.file_step(fs)?.apply(host).await
    }
}

/// Returns true if a kubelet argument, a file that such an argument names, or one of the user's
/// drop-ins in `directory` mentions the graceful node shutdown.
fn is_configured_by_user(fs: &FileSystem, directory: &Path, args: &[String]) -> Result<bool> {
    let mentions = |text: &str| SETTINGS.iter().any(|setting| text.contains(setting));
    if args.iter().any(|arg| mentions(arg)) {
        return Ok(true);
    }

    // k3s accepts the value in the same argument or in the next argument.
    let words = || args.iter().flat_map(|arg| arg.splitn(2, '='));
    let named = words()
        .zip(words().skip(1))
        .filter(|(key, _)| matches!(key.trim_start_matches('-'), "config" | "config-dir"));

    let mut pending = fs.entries(directory)?;
    pending.retain(|path| !path.ends_with(K3S_DROP_IN) && !path.ends_with(DROP_IN));
    pending.extend(named.map(|(_, path)| PathBuf::from(path)));
    while let Some(path) = pending.pop() {
        if fs.is_dir(&path)? {
            pending.extend(fs.entries(&path)?);
        } else if let Some(file) = fs.read_optional(&path)?
            && mentions(&String::from_utf8_lossy(&file.content))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_shutdown_settings_of_the_user() {
        let period = "shutdownGracePeriod: 0s";
        let by_priority = "shutdownGracePeriodByPodPriority: []";
        for (file, text, args, expected) in [
            ("/d/50-own.conf", "maxPods: 90", "v=2", false),
            ("/d/50-own.conf", by_priority, "v=2", true),
            ("/d/20-cli-config-dir/own.conf", period, "v=2", true),
            ("/own/a.conf", period, "config=/missing", false),
            ("/own/a.conf", period, "config=/own/a.conf", true),
            ("/own/a.conf", period, "--config-dir /own", true),
            ("/a", "", "feature-gates=GracefulNodeShutdown=false", true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (fs, directory) = (FileSystem::at(root.path()), Path::new("/d"));
            for (path, text) in [
                (directory.join(K3S_DROP_IN), period),
                (directory.join(DROP_IN), period),
                (file.into(), text),
            ] {
                fs.create_dir_all(path.parent().unwrap()).unwrap();
                fs.write(path, text).unwrap();
            }

            let args: Vec<_> = args.split(' ').map(str::to_owned).collect();
            let found = is_configured_by_user(&fs, directory, &args).unwrap();
            assert_eq!(found, expected, "{file} {args:?}");
        }
    }
}
