//! `smartup kubeconfig`: the administrator's access to the cluster.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::{ApiHost, HostSpec, Role};
use engine::{Error, ErrorReason, Result, read_optional};
use fleet::protocol::KubeconfigAnswer;
use lifecycle::job::cluster::GetKubeconfig;

use super::target::TargetArgs;
use crate::kubeconfig::{
    AdminAccess, EntryName, MergeChange, StoreResult, preview_store, store_kubeconfig,
};
use crate::output::{OutputFormat, print_dry_run};
use crate::remote::RemoteHosts;
use lifecycle::Membership;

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
        let ours = match self.target.load_remote(false)? {
            Some(remote) => admin_of_the_cluster(&remote, self.name).await?,
            None => admin_of_this_host(self.name)?,
        };
        if !self.merge {
            print!("{}", ours.expose());
            return Ok(ExitCode::SUCCESS);
        }
        let path = target_path(
            self.path,
            std::env::var_os("KUBECONFIG"),
            std::env::var_os("HOME"),
        )?;
        if is_k3ss_own(&path) {
            return Err(Error::refused(format!(
                "cannot merge into {}: k3s overwrites this file at every start",
                path.display()
            ))
            .hint("select a different file, for example with `--kubeconfig ~/.kube/config`"));
        }
        if self.dry_run {
            let verb = match preview_store(&path, &ours, self.use_context)? {
                MergeChange::None => None,
                MergeChange::Added => Some("add"),
                MergeChange::Updated => Some("update"),
            };
            let (name, file) = (&ours.name, path.display());
            let current = if self.use_context {
                ", as the current context"
            } else {
                ""
            };
            let change = verb.map(|verb| format!("{verb} context {name} in {file}{current}"));
            return print_dry_run(change.into_iter().collect(), OutputFormat::Table);
        }
        let stored = store_kubeconfig(&path, &ours, self.use_context)?;
        anstream::println!("{}", in_words(&stored, &path, &ours.name));
        Ok(ExitCode::SUCCESS)
    }
}

fn admin_of_this_host(name: Option<EntryName>) -> Result<AdminAccess> {
    let hint = "run this command as root on a server that smartup manages, or pass `-f FILE`";
    if !rustix::process::geteuid().is_root() {
        return Err(Error::refused("reading the admin kubeconfig requires root").hint(hint));
    }
    let membership = Membership::load()?.ok_or_else(|| {
        Error::refused("this host is not part of a cluster that smartup manages").hint(hint)
    })?;
    if membership.role != Role::Server {
        return Err(Error::refused(
            "this host is an agent node, and only servers have the admin kubeconfig",
        )
        .hint(hint));
    }
    let file = read_optional(Path::new(k3s::paths::KUBECONFIG))?.ok_or_else(|| {
        Error::failed(format!("{} does not exist", k3s::paths::KUBECONFIG))
            .hint("run `smartup status --local` to check whether k3s has started")
    })?;
    let url = membership.kubeconfig_url();
    AdminAccess::parse(
        &String::from_utf8_lossy(&file.content),
        url,
        name.unwrap_or_else(|| EntryName::of_host(&membership.api.host())),
    )
}

/// Returns the kubeconfig for the user, with the DNS name of the VIP if the cluster has one.
async fn admin_of_the_cluster(
    remote: &RemoteHosts,
    name: Option<EntryName>,
) -> Result<AdminAccess> {
    let (answer, _) = fetch_kubeconfig(remote).await?;
    let name = name
        .or_else(|| remote.cluster.name.as_ref().map(EntryName::from))
        .unwrap_or_else(|| EntryName::of_host(&answer.api.host()));
    let url = match answer.dns_name {
        Some(dns_name) => ApiHost::Name(dns_name).url(answer.port),
        None => answer.api.url(answer.port),
    };
    AdminAccess::parse(&answer.text.0, url, name)
}

/// Returns the kubeconfig for smartup's own API clients, and the server that provided it. The URL
/// never contains the DNS name of a VIP, because that name may not resolve.
///
/// # Errors
/// Fails if no server provides a valid kubeconfig.
pub async fn admin_of_a_server(remote: &RemoteHosts) -> Result<(AdminAccess, &HostSpec)> {
    let (answer, server) = fetch_kubeconfig(remote).await?;
    let name = EntryName::of_host(&answer.api.host());
    let access = AdminAccess::parse(&answer.text.0, answer.api.url(answer.port), name)?;
    Ok((access, server))
}

/// Queries the servers in the order of cluster.yaml, and returns the first response.
async fn fetch_kubeconfig(remote: &RemoteHosts) -> Result<(KubeconfigAnswer, &HostSpec)> {
    let mut failures = Vec::new();
    for server in remote.cluster.servers() {
        match remote.call(server, &GetKubeconfig).await {
            Ok(answer) => return Ok((answer, server)),
            Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
            Err(e) => failures.push(format!("{}: {}", server.host, e.chain())),
        }
    }
    Err(Error::failed(format!(
        "cannot get the kubeconfig from any server:\n  {}",
        failures.join("\n  ")
    ))
    .hint("run `smartup status -f FILE` to check the servers"))
}

/// The file to merge into. kubectl reads all files of `$KUBECONFIG`, and the first one wins.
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

fn is_k3ss_own(path: &Path) -> bool {
    std::fs::canonicalize(path).is_ok_and(|path| {
        std::fs::canonicalize(k3s::paths::KUBECONFIG).is_ok_and(|own| own == path)
    })
}

fn in_words(stored: &StoreResult, path: &Path, name: &EntryName) -> String {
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
    fn says_what_was_done_and_what_is_current() {
        let (path, name) = (
            Path::new("/home/u/.kube/config"),
            "smartup-10.0.0.10".parse().unwrap(),
        );
        let said = [
            stored(MergeChange::Added, Some("smartup-10.0.0.10"), false),
            stored(MergeChange::Added, Some("prod"), true),
            stored(MergeChange::Updated, None, true),
            stored(MergeChange::None, Some("prod"), false),
        ]
        .map(|s| in_words(&s, path, &name));
        insta::assert_snapshot!(said.join("\n\n"), @"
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
    fn the_file_is_the_named_one_the_first_listed_one_or_the_one_at_home() {
        let of = |path: Option<&str>, list: Option<&str>, home: Option<&str>| {
            target_path(
                path.map(Into::into),
                list.map(Into::into),
                home.map(Into::into),
            )
            .map_err(|e| e.to_string())
        };
        assert_eq!(
            of(Some("k"), Some("/a:/b"), Some("/root")).unwrap(),
            Path::new("k")
        );
        assert_eq!(
            of(None, Some(":/a:/b"), Some("/root")).unwrap(),
            Path::new("/a")
        );
        assert_eq!(
            of(None, Some(""), Some("/root")).unwrap(),
            Path::new("/root/.kube/config")
        );
        assert_eq!(
            of(None, None, Some("/root")).unwrap(),
            Path::new("/root/.kube/config")
        );
        assert!(of(None, None, Some("")).is_err() && of(None, None, None).is_err());
    }
}
