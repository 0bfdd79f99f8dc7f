//! `smartup kubeconfig`: prints the admin kubeconfig, or merges the credentials into the user's
//! kubeconfig.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::kubeconfig::{
    EntryName, MergeChange, StoreResult, cluster_admin_access, local_admin_access, preview_store,
    store_kubeconfig,
};
use system::{Error, Result};

use super::target::TargetArgs;
use crate::output::{self, OutputFormat, print_dry_run};

/// Print the admin kubeconfig, or merge it into your kubeconfig
///
/// The kubeconfig points to the cluster's endpoint or virtual IP (VIP). If the VIP has a DNS name,
/// the kubeconfig uses that name. The kubeconfig grants full access to the cluster, so keep the
/// output secret. Without a cluster config, run this command as root on a server.
///
/// With --merge, smartup adds or updates one cluster, one user and one context in your kubeconfig.
/// Other entries remain unchanged.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Add the cluster to your kubeconfig, and switch to the new context
  smartup kubeconfig -f cluster.yaml --merge --use

  # Write the kubeconfig to a file that only you can read
  (umask 077; smartup kubeconfig > admin.yaml)

  # On a server, add the cluster to the kubeconfig of a regular user
  sudo smartup kubeconfig --local --merge --kubeconfig ~/.kube/config")]
pub struct KubeconfigCommand {
    /// Merge the credentials into your kubeconfig instead of printing them. smartup keeps a backup
    /// of the previous file
    #[arg(long)]
    merge: bool,
    /// Kubeconfig file to merge into [default: the first path in $KUBECONFIG, or ~/.kube/config]
    #[arg(long = "kubeconfig", value_name = "PATH", requires = "merge")]
    path: Option<PathBuf>,
    /// With --merge, also switch to the merged context
    #[arg(long = "use", requires = "merge")]
    use_context: bool,
    /// Name of the cluster, user and context entries [default: `name` in the cluster config, or
    /// smartup-HOST, where HOST is the VIP or the host of the endpoint]
    #[arg(long, value_name = "NAME")]
    name: Option<EntryName>,
    /// With --merge, print the planned changes without changing your kubeconfig
    #[arg(long, requires = "merge")]
    dry_run: bool,
    #[command(flatten)]
    target: TargetArgs,
}

impl KubeconfigCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let admin = match self.target.load_remote(false)? {
            Some(remote) => cluster_admin_access(&remote, self.name).await?,
            None => local_admin_access(&system::Machine::local(), self.name)?,
        };

        if !self.merge {
            output::print_text(&admin.expose()?)?;
            return Ok(ExitCode::SUCCESS);
        }

        let path = target_path(
            self.path,
            std::env::var_os("KUBECONFIG"),
            std::env::var_os("HOME"),
        )?;
        if is_k3s_kubeconfig(&path) {
            return Err(Error::refused(format!(
                "cannot merge into {}: k3s overwrites this file at every start",
                path.display()
            ))
            .hint("select a different file, for example with `--kubeconfig ~/.kube/config`"));
        }

        if self.dry_run {
            let verb = match preview_store(&path, &admin, self.use_context)? {
                MergeChange::None => None,
                MergeChange::Added => Some("add"),
                MergeChange::Updated => Some("update"),
            };

            let name = &admin.name;
            let file = path.display();
            let current = if self.use_context {
                ", as the current context"
            } else {
                ""
            };
            let change = verb.map(|verb| format!("{verb} context {name} in {file}{current}"));
            return print_dry_run(change.into_iter().collect(), OutputFormat::Table);
        }

        let stored = store_kubeconfig(&path, &admin, self.use_context)?;
        output::print_line(describe_merge(&stored, &path, &admin.name))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the kubeconfig file to merge into: `path`, the first entry of `$KUBECONFIG`, or
/// `~/.kube/config`. kubectl reads all files in `$KUBECONFIG`, and the first file takes precedence.
fn target_path(
    path: Option<PathBuf>,
    kubeconfig: Option<OsString>,
    home: Option<OsString>,
) -> Result<PathBuf> {
    let not_empty = |p: &PathBuf| !p.as_os_str().is_empty();
    path.or_else(|| std::env::split_paths(&kubeconfig?).find(not_empty))
        .or_else(|| {
            home.map(PathBuf::from)
                .filter(not_empty)
                .map(|h| h.join(".kube/config"))
        })
        .filter(not_empty)
        .ok_or_else(|| {
            Error::invalid("cannot locate your kubeconfig: $HOME is not set")
                .hint("pass `--kubeconfig PATH`")
        })
}

fn is_k3s_kubeconfig(path: &Path) -> bool {
    std::fs::canonicalize(path).is_ok_and(|path| {
        std::fs::canonicalize(k3s::paths::KUBECONFIG).is_ok_and(|own| own == path)
    })
}

fn describe_merge(stored: &StoreResult, path: &Path, name: &EntryName) -> String {
    let path = path.display();
    let mut lines = vec![match stored.change {
        MergeChange::None => {
            format!("Context {name} in {path} is up to date.")
        }
        MergeChange::Added => format!("Added context {name} to {path}."),
        MergeChange::Updated => format!("Updated context {name} in {path}."),
    }];
    lines.extend(
        stored
            .backup
            .as_ref()
            .map(|b| format!("Saved a backup of the previous file as {}.", b.display())),
    );
    lines.push(match &stored.current {
        Some(current) if current == name.as_str() => format!("The current context is {name}."),
        Some(current) => format!(
            "The current context is still {current}. To switch, run \
             `kubectl config use-context {name}`."
        ),
        None => format!("No current context is set. Run `kubectl config use-context {name}`."),
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(change: MergeChange, current: Option<&str>, backup: bool) -> StoreResult {
        StoreResult {
            change,
            current: current.map(str::to_owned),
            backup: backup.then(|| "/home/u/.kube/config.smartup-backup".into()),
        }
    }

    #[test]
    fn describes_the_merge_and_the_current_context() {
        let (path, name) = (
            Path::new("/home/u/.kube/config"),
            "smartup-10.0.0.10".parse().unwrap(),
        );
        let messages = [
            stored(MergeChange::Added, Some("smartup-10.0.0.10"), false),
            stored(MergeChange::Added, Some("prod"), true),
            stored(MergeChange::Updated, None, true),
            stored(MergeChange::None, Some("prod"), false),
        ]
        .map(|s| describe_merge(&s, path, &name));
        insta::assert_snapshot!(messages.join("\n\n"), @"
        Added context smartup-10.0.0.10 to /home/u/.kube/config.
        The current context is smartup-10.0.0.10.

        Added context smartup-10.0.0.10 to /home/u/.kube/config.
        Saved a backup of the previous file as /home/u/.kube/config.smartup-backup.
        The current context is still prod. To switch, run `kubectl config use-context smartup-10.0.0.10`.

        Updated context smartup-10.0.0.10 in /home/u/.kube/config.
        Saved a backup of the previous file as /home/u/.kube/config.smartup-backup.
        No current context is set. Run `kubectl config use-context smartup-10.0.0.10`.

        Context smartup-10.0.0.10 in /home/u/.kube/config is up to date.
        The current context is still prod. To switch, run `kubectl config use-context smartup-10.0.0.10`.
        ");
    }

    #[test]
    fn target_path_prefers_the_flag_then_the_variable_then_home() {
        let resolve = |path: Option<&str>, list: Option<&str>, home: Option<&str>| {
            target_path(
                path.map(Into::into),
                list.map(Into::into),
                home.map(Into::into),
            )
            .map_err(|e| e.to_string())
        };
        assert_eq!(
            resolve(Some("k"), Some("/a:/b"), Some("/root")).unwrap(),
            Path::new("k")
        );
        assert_eq!(
            resolve(None, Some(":/a:/b"), Some("/root")).unwrap(),
            Path::new("/a")
        );
        assert_eq!(
            resolve(None, Some(""), Some("/root")).unwrap(),
            Path::new("/root/.kube/config")
        );
        assert_eq!(
            resolve(None, None, Some("/root")).unwrap(),
            Path::new("/root/.kube/config")
        );
        assert!(resolve(None, None, Some("")).is_err() && resolve(None, None, None).is_err());
    }
}
