//! The flags that select the cluster or host that a command acts on.

use std::path::{Path, PathBuf};

use clap::Args;
use cluster::console::ProgressOptions;
use cluster::hosts::remote::RemoteHosts;
use cluster::hosts::set::HostSet;
use cluster::target::{Environment, Scope, Target, config_path};
use host::distribution::require_k3s;
use system::{Error, Machine, Result};

use super::connect::ConnectArgs;
use crate::local::{this_host, this_k3s_host, undiscovered_host};

/// The heading under which `--help` lists the flags that select the target cluster or host, such as
/// `-f` and `--local`.
pub const TARGET_OPTIONS: &str = "Target options";

/// The `-f` flag. Commands that always need a cluster config use this struct directly.
#[derive(Debug, Args)]
pub struct ConfigFileArgs {
    #[arg(
        short,
        long,
        value_name = "FILE",
        help = "Path to the cluster config [default: $SMARTUP_CONFIG, then ./cluster.yaml]",
        help_heading = TARGET_OPTIONS
    )]
    file: Option<PathBuf>,
}

impl ConfigFileArgs {
    /// Returns the path of the cluster config. The file might not exist.
    pub fn path(&self) -> PathBuf {
        config_path(self.file.clone())
    }

    fn flag(&self) -> Option<Target> {
        self.file.clone().map(Target::Config)
    }
}

/// The flags of a command that acts on the hosts of a cluster config or on this host.
#[derive(Debug, Args)]
pub struct TargetArgs {
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Act on this host instead of the hosts in a cluster config. This is the default on a node
    /// that has no cluster config (or kubeconfig, for commands that accept one)
    #[arg(long, conflicts_with = "file", help_heading = TARGET_OPTIONS)]
    local: bool,
    #[command(flatten)]
    connect: Option<ConnectArgs>,
    #[arg(skip)]
    default_connect: ConnectArgs,
}

impl TargetArgs {
    /// Returns the SSH flags of the command, or their defaults if no SSH flag is set.
    pub fn connect(&self) -> ConnectArgs {
        self.connect
            .as_ref()
            .unwrap_or(&self.default_connect)
            .clone()
    }

    /// Determines what the command acts on: a cluster config, a kubeconfig or this host. `scope`
    /// restricts the choice, and `kubeconfig` is the value of `--kubeconfig`.
    ///
    /// # Errors
    /// Fails if there is no target, if the target is ambiguous, or if SSH options are set for a
    /// target that does not use SSH.
    pub fn resolve(&self, scope: Scope, kubeconfig: Option<&Path>) -> Result<Target> {
        self.resolve_in(Environment::current(), scope, kubeconfig)
    }

    fn resolve_in(
        &self,
        environment: Environment,
        scope: Scope,
        kubeconfig: Option<&Path>,
    ) -> Result<Target> {
        let flag = self
            .config
            .flag()
            .or(self.local.then_some(Target::Local))
            .or(kubeconfig.map(|path| Target::Kubeconfig(vec![path.to_owned()])));
        let target = cluster::target::resolve(flag, scope, environment)?;
        // A control plane node imports the operator's image on the other nodes.
        let uses_ssh = matches!(target, Target::Config(_))
            || (target == Target::Local && scope == Scope::Operator);
        if self.connect.is_some() && !uses_ssh {
            return Err(Error::invalid("SSH options require a cluster config")
                .hint("pass `-f FILE`, or remove the SSH options"));
        }
        Ok(target)
    }

    /// Returns the hosts of the cluster config, or only this host. A read-only command is a dry run.
    ///
    /// # Errors
    /// Fails if there is no target, or if the cluster config is unreadable or invalid. Refuses a node
    /// of another distribution than k3s, except for the scope `Operator`.
    pub async fn hosts(
        &self,
        machine: &Machine,
        scope: Scope,
        dry_run: bool,
        progress: ProgressOptions,
    ) -> Result<Box<dyn HostSet>> {
        Ok(match self.load_remote_in(scope, !dry_run)? {
            Some(remote) => Box::new(remote),
            None if scope == Scope::Operator => {
                Box::new(this_host(machine, dry_run, progress).await?)
            }
            None => Box::new(this_k3s_host(machine, dry_run, progress).await?),
        })
    }

    /// Loads the hosts of the cluster config. Returns `None` if the target is this host. If `keep`
    /// is true, the uploaded smartup binary remains on the hosts.
    ///
    /// # Errors
    /// Fails if there is no target, or if the cluster config is unreadable or invalid. Refuses a node
    /// of another distribution than k3s.
    pub fn load_remote(&self, keep: bool) -> Result<Option<RemoteHosts>> {
        let remote = self.load_remote_in(Scope::ConfigOrLocal, keep)?;
        if remote.is_none() {
            require_k3s(&undiscovered_host(&Machine::local()))?;
        }
        Ok(remote)
    }

    /// Loads the hosts of the cluster config like [`Self::load_remote`], but `scope` restricts the
    /// kinds of target that the command accepts.
    ///
    /// # Errors
    /// Fails if there is no target, or if the cluster config is unreadable or invalid.
    pub fn load_remote_in(&self, scope: Scope, keep: bool) -> Result<Option<RemoteHosts>> {
        match self.resolve(scope, None)? {
            Target::Config(file) => self.connect().load_hosts(&file, keep).map(Some),
            Target::Kubeconfig(_) | Target::Server(_) | Target::Local => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use system::ErrorKind;

    use super::*;

    const ALL: &str = "$SMARTUP_CONFIG $KUBECONFIG ./cluster.yaml ~/.kube/config node";

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        target: TargetArgs,
    }

    /// Returns an environment that offers only the targets in `available`.
    fn environment(available: &str) -> Environment {
        let has = |name| available.split(' ').any(|word| word == name);
        Environment {
            config_variable: has("$SMARTUP_CONFIG").then(|| "env.yaml".into()),
            kubeconfig_variable: has("$KUBECONFIG").then(|| vec!["a".into(), "b".into()]),
            default_config: has("./cluster.yaml").then(|| "cluster.yaml".into()),
            default_kubeconfig: has("~/.kube/config").then(|| "home".into()),
            is_node: has("node"),
            is_kubectl_plugin: has("plugin"),
        }
    }

    fn config(path: &str) -> Target {
        Target::Config(path.into())
    }

    fn kubeconfig(paths: &[&str]) -> Target {
        Target::Kubeconfig(paths.iter().map(PathBuf::from).collect())
    }

    fn target_args(flags: &str) -> TargetArgs {
        let words = std::iter::once("smartup").chain(flags.split_whitespace());
        TestCommand::try_parse_from(words).unwrap().target
    }

    #[test]
    fn flags_take_precedence_over_the_environment() {
        for (flags, scope, kubeconfig_flag, expected) in [
            ("-f x.yaml", Scope::ConfigOrLocal, None, config("x.yaml")),
            ("-f x.yaml", Scope::Api, None, config("x.yaml")),
            ("--local", Scope::ConfigOrLocal, None, Target::Local),
            ("--local", Scope::Api, None, Target::Local),
            ("", Scope::Local, None, Target::Local),
            ("", Scope::Api, Some("k"), kubeconfig(&["k"])),
            ("", Scope::Kubeconfig, Some("k"), kubeconfig(&["k"])),
        ] {
            for available in [ALL, ""] {
                let path = kubeconfig_flag.map(Path::new);
                let chosen = target_args(flags).resolve_in(environment(available), scope, path);
                assert_eq!(chosen.unwrap(), expected, "{flags} {scope:?}: {available}");
            }
        }
        assert!(TestCommand::try_parse_from(["smartup", "--local", "-f", "x.yaml"]).is_err());
    }

    #[test]
    fn a_missing_target_is_a_usage_error() {
        for scope in [Scope::ConfigOrLocal, Scope::Api] {
            let error = target_args("")
                .resolve_in(environment(""), scope, None)
                .unwrap_err();
            assert_eq!(error.kind, ErrorKind::Invalid);
            let hint = error.hint.unwrap();
            for name in ["-f", "$SMARTUP_CONFIG", "--local"] {
                assert!(hint.contains(name), "{hint}");
            }
        }
    }

    /// Returns the target, or `None` after a usage error.
    fn resolved(flags: &str, scope: Scope, available: &str) -> Option<Target> {
        target_args(flags)
            .resolve_in(environment(available), scope, None)
            .inspect_err(|error| assert_eq!(error.kind, ErrorKind::Invalid))
            .ok()
    }

    #[test]
    fn the_kubectl_plugin_follows_kubectl() {
        for (flags, available, expected) in [
            ("", ALL, Some(kubeconfig(&["a", "b"]))),
            ("", "~/.kube/config node", Some(kubeconfig(&["home"]))),
            ("", "node", Some(Target::Local)),
            ("", "", None),
            ("-f x.yaml", ALL, Some(config("x.yaml"))),
        ] {
            let available = format!("plugin $SMARTUP_CONFIG ./cluster.yaml {available}");
            let target = resolved(flags, Scope::Api, &available);
            assert_eq!(target, expected, "{flags}: {available}");
        }
    }

    #[test]
    fn an_unconfirmed_deletion_rejects_an_implicit_config() {
        for (flags, available, expected) in [
            ("", "./cluster.yaml node", None),
            ("", "$SMARTUP_CONFIG", None),
            ("", "node", Some(Target::Local)),
            ("--local", ALL, Some(Target::Local)),
            ("-f x.yaml", ALL, Some(config("x.yaml"))),
        ] {
            let target = resolved(flags, Scope::Unconfirmed, available);
            assert_eq!(target, expected, "{flags}: {available}");
        }
    }

    #[test]
    fn commands_for_hosts_or_the_api_follow_the_kubeconfig() {
        let default = || Some(config("cluster.yaml"));
        for (flags, available, expected) in [
            (
                "",
                "$KUBECONFIG ./cluster.yaml",
                Some(kubeconfig(&["a", "b"])),
            ),
            (
                "",
                "plugin $SMARTUP_CONFIG ~/.kube/config",
                Some(kubeconfig(&["home"])),
            ),
            ("", "./cluster.yaml ~/.kube/config", default()),
            ("", ALL, Some(config("env.yaml"))),
            ("", "$KUBECONFIG node", Some(kubeconfig(&["a", "b"]))),
            ("", "~/.kube/config", Some(kubeconfig(&["home"]))),
            ("", "~/.kube/config node", Some(Target::Local)),
            ("-f cluster.yaml", "$KUBECONFIG ./cluster.yaml", default()),
        ] {
            let target = resolved(flags, Scope::HostsOrApi, available);
            assert_eq!(target, expected, "{flags}: {available}");
        }
    }

    #[test]
    fn ssh_options_require_a_cluster_config() {
        let args = target_args("--parallel 2");
        let resolve = |available| args.resolve_in(environment(available), Scope::Api, None);
        assert_eq!(resolve("./cluster.yaml").unwrap(), config("cluster.yaml"));
        for available in ["node", "$KUBECONFIG ./cluster.yaml"] {
            assert_eq!(resolve(available).unwrap_err().kind, ErrorKind::Invalid);
        }
    }
}
