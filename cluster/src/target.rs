//! Target selection: the one rule that decides which cluster or host a command acts on.
//!
//! Flags take precedence over environment variables, and environment variables take precedence over
//! files in default locations. This host is the last choice.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use config::SshDestination;
use host::distribution::{OTHER_KUBECONFIGS, is_other_distribution};
use system::platform::require_linux;
use system::{Error, Host, Result};

const DEFAULT_CONFIG: &str = "cluster.yaml";

/// The name under which kubectl runs smartup as a plugin.
const KUBECTL_PLUGIN: &str = "kubectl-smartup";

/// The cluster or host that a command acts on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The target is the hosts of the cluster config at this path, which smartup reaches over SSH.
    Config(PathBuf),
    /// The target is the API server of a context in these kubeconfig files, which are merged in
    /// order.
    Kubeconfig(Vec<PathBuf>),
    /// The target is the API server on this control plane node, which smartup reaches over SSH.
    Server(SshDestination),
    /// The target is the host on which smartup runs.
    Local,
}

/// The targets that a command can use if no flag selects a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The command can act only on the host on which smartup runs.
    Local,
    /// The command can act only on the hosts of a cluster config.
    Config,
    /// The command can act only on a cluster that a kubeconfig selects.
    Kubeconfig,
    /// The command can act on the hosts of a cluster config, or on the host on which smartup runs.
    ConfigOrLocal,
    /// Like `ConfigOrLocal`, for a command that deletes a cluster without a prompt. Only `-f` can
    /// select a cluster config.
    Unconfirmed,
    /// Like `Api`, for a command that does more with access to the hosts. A node takes precedence
    /// over its `~/.kube/config` and over its admin kubeconfig.
    HostsOrApi,
    /// Like `HostsOrApi`, for a command that installs or uninstalls the operator. Only a flag can
    /// decide between `$KUBECONFIG` and `./cluster.yaml`.
    Operator,
    /// The command can use a cluster config, a kubeconfig or this host, because the command needs
    /// only the Kubernetes API.
    Api,
}

impl Scope {
    /// Returns the target scope `Local` if `flag` is true, and `ConfigOrLocal` otherwise. `flag`
    /// indicates a command-line flag that works only on this host.
    pub fn local_if(flag: bool) -> Self {
        if flag {
            Self::Local
        } else {
            Self::ConfigOrLocal
        }
    }

    /// Returns the target scope `Config` if `flag` is true, and `ConfigOrLocal` otherwise. `flag`
    /// indicates a command-line flag that works only with a cluster config.
    pub fn config_if(flag: bool) -> Self {
        if flag {
            Self::Config
        } else {
            Self::ConfigOrLocal
        }
    }

    fn not_found(self, is_kubectl_plugin: bool) -> Error {
        match self {
            Self::Config => Error::invalid("no cluster config found")
                .hint("pass `-f FILE`, set $SMARTUP_CONFIG, or create ./cluster.yaml"),
            Self::Kubeconfig => Error::invalid("no kubeconfig found for --context")
                .hint("pass `--kubeconfig PATH`, set $KUBECONFIG, or create ~/.kube/config"),
            Self::Local | Self::ConfigOrLocal | Self::Unconfirmed => {
                Error::invalid("this command needs k3s, but there is no cluster config, and this host is not a k3s node").hint(
                    "pass `-f FILE` or set $SMARTUP_CONFIG to select a cluster, or pass `--local` \
                     to select this host",
                )
            }
            Self::Api | Self::HostsOrApi | Self::Operator if is_kubectl_plugin => Error::invalid(
                "no kubeconfig found",
            )
            .hint("pass `--kubeconfig PATH`, `--server HOST` or `-f FILE`, or set $KUBECONFIG"),
            Self::Api | Self::HostsOrApi | Self::Operator => {
                Error::invalid("no kubeconfig or cluster config found").hint(
                    "pass `--kubeconfig PATH`, `--server HOST` or `-f FILE`, set $KUBECONFIG or \
                 $SMARTUP_CONFIG, or pass `--local` to select this host",
                )
            }
        }
    }
}

/// The environment variables, default files and host state from which smartup chooses the target of
/// a command if no flag selects a target.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The path of the cluster config in `$SMARTUP_CONFIG`, or `None` if the variable is unset or
    /// empty.
    pub config_variable: Option<PathBuf>,
    /// The paths in `$KUBECONFIG`, or `None` if the variable is unset or empty.
    pub kubeconfig_variable: Option<Vec<PathBuf>>,
    /// The path `./cluster.yaml`, or `None` if the file does not exist.
    pub default_config: Option<PathBuf>,
    /// The path `~/.kube/config`, or `None` if the file does not exist.
    pub default_kubeconfig: Option<PathBuf>,
    /// True if smartup has changed this host, or if k3s is installed. A node of another distribution
    /// counts only for root, because other users commonly have their own `~/.kube/config` there.
    pub is_node: bool,
    /// True if smartup runs as `kubectl smartup`.
    pub is_kubectl_plugin: bool,
}

impl Environment {
    /// Reads the environment variables and checks the default files of this process.
    pub fn current() -> Self {
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        // A broken symlink must cause an error instead of selecting another target.
        let exists = |path: &PathBuf| path.symlink_metadata().is_ok();
        let kubeconfigs = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let kubeconfigs: Vec<_> = std::env::split_paths(&kubeconfigs).filter(is_set).collect();

        let this_host = k3s::K3sHost::at("/");
        let is_node = if is_other_distribution(&this_host) {
            this_host.is_root()
        } else {
            [Host::STATE, "/etc/rancher/node"]
                .iter()
                .any(|path| Path::new(path).exists())
                || k3s::host_binary(&this_host).is_ok()
        };

        Self {
            config_variable: std::env::var_os("SMARTUP_CONFIG")
                .map(PathBuf::from)
                .filter(is_set),
            kubeconfig_variable: Some(kubeconfigs).filter(|paths| !paths.is_empty()),
            default_config: Some(PathBuf::from(DEFAULT_CONFIG)).filter(exists),
            default_kubeconfig: std::env::home_dir()
                .map(|home| home.join(".kube/config"))
                .filter(exists),
            is_node,
            is_kubectl_plugin: std::env::args_os()
                .next()
                .is_some_and(|argv0| is_kubectl_plugin(&argv0)),
        }
    }
}

/// Returns true if `argv0`, the first word of the command line, is the kubectl plugin.
fn is_kubectl_plugin(argv0: &OsStr) -> bool {
    Path::new(argv0).ends_with(KUBECTL_PLUGIN)
}

/// Returns the error for an unconfirmed reset of `config`, a cluster config that no flag selected.
fn implicit_config_error(config: &Path) -> Error {
    let config = config.display();
    Error::invalid(format!(
        "--yes requires -f or --local, because smartup found {config} and would otherwise reset \
         all hosts in that file"
    ))
    .hint(format!(
        "pass `--local` to select only this host, or `-f {config}` to delete the whole cluster"
    ))
}

/// Chooses the cluster or host that a command acts on, or returns `None` if `scope` has no
/// available target. `flag` is the target that the command line selects, and takes precedence.
fn choose(flag: Option<Target>, scope: Scope, environment: Environment) -> Option<Target> {
    let config_variable = environment.config_variable.map(Target::Config);
    let kubeconfig_variable = environment.kubeconfig_variable.map(Target::Kubeconfig);
    let default_config = environment.default_config.map(Target::Config);
    let default_kubeconfig = environment
        .default_kubeconfig
        .map(|path| Target::Kubeconfig(vec![path]));
    let this_node = environment.is_node.then_some(Target::Local);
    let has_own_kubeconfig = OTHER_KUBECONFIGS
        .into_iter()
        .chain([k3s::paths::KUBECONFIG])
        .any(|path| kubeconfig_variable == Some(Target::Kubeconfig(vec![path.into()])));

    flag.or(match scope {
        Scope::Local => Some(Target::Local),
        Scope::Config => config_variable.or(default_config),
        Scope::Kubeconfig => kubeconfig_variable.or(default_kubeconfig),
        Scope::ConfigOrLocal | Scope::Unconfirmed => {
            config_variable.or(default_config).or(this_node)
        }
        // A plugin must act on the same cluster as kubectl.
        Scope::Api | Scope::HostsOrApi | Scope::Operator if environment.is_kubectl_plugin => {
            kubeconfig_variable.or(default_kubeconfig).or(this_node)
        }
        Scope::HostsOrApi | Scope::Operator if environment.is_node && has_own_kubeconfig => {
            config_variable.or(this_node)
        }
        Scope::HostsOrApi | Scope::Operator => config_variable
            .or(kubeconfig_variable)
            .or(default_config)
            .or(this_node)
            .or(default_kubeconfig),
        Scope::Api => config_variable
            .or(kubeconfig_variable)
            .or(default_config)
            .or(default_kubeconfig)
            .or(this_node),
    })
}

/// Chooses the cluster or host in `scope` that a command acts on. `flag` is the target that the
/// command line selects, and takes precedence.
///
/// # Errors
/// Fails if there is no target, or if the target is ambiguous. The macOS client also fails if the
/// target is this host.
pub fn resolve(flag: Option<Target>, scope: Scope, environment: Environment) -> Result<Target> {
    let is_implicit = flag.is_none();
    let is_plugin = environment.is_kubectl_plugin;
    let is_ambiguous = !is_plugin
        && environment.config_variable.is_none()
        && environment.kubeconfig_variable.is_some()
        && environment.default_config.is_some();
    if is_implicit && scope == Scope::Operator && is_ambiguous {
        return Err(Error::invalid(
            "ambiguous target: $KUBECONFIG and ./cluster.yaml can select different clusters",
        )
        .hint("pass `-f cluster.yaml`, `--kubeconfig PATH` or `--context NAME`"));
    }

    let target = choose(flag, scope, environment).ok_or_else(|| scope.not_found(is_plugin))?;
    if target == Target::Local {
        require_linux("acting on the local host")?;
    }
    if is_implicit
        && scope == Scope::Unconfirmed
        && let Target::Config(config) = &target
    {
        return Err(implicit_config_error(config));
    }
    Ok(target)
}

/// Returns the path of the cluster config. `flag` is the value of `-f`. The file might not exist.
pub fn config_path(flag: Option<PathBuf>) -> PathBuf {
    match choose(
        flag.map(Target::Config),
        Scope::Config,
        Environment::current(),
    ) {
        Some(Target::Config(path)) => path,
        _ => DEFAULT_CONFIG.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "$SMARTUP_CONFIG $KUBECONFIG ./cluster.yaml ~/.kube/config node";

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

    #[test]
    fn each_scope_has_a_fixed_precedence() {
        let config_variable = || ("$SMARTUP_CONFIG", config("env.yaml"));
        let kubeconfig_variable = || ("$KUBECONFIG", kubeconfig(&["a", "b"]));
        let default_config = || ("./cluster.yaml", config("cluster.yaml"));
        let default_kubeconfig = || ("~/.kube/config", kubeconfig(&["home"]));
        let node = || ("node", Target::Local);
        for (scope, order) in [
            (Scope::Config, vec![config_variable(), default_config()]),
            (
                Scope::Kubeconfig,
                vec![kubeconfig_variable(), default_kubeconfig()],
            ),
            (
                Scope::ConfigOrLocal,
                vec![config_variable(), default_config(), node()],
            ),
            (
                Scope::Api,
                vec![
                    config_variable(),
                    kubeconfig_variable(),
                    default_config(),
                    default_kubeconfig(),
                    node(),
                ],
            ),
        ] {
            let mut available = ALL.to_owned();
            for (source, expected) in order {
                let chosen = choose(None, scope, environment(&available));
                assert_eq!(chosen, Some(expected), "{scope:?}: {available}");
                available = available.replace(source, "");
            }
            let chosen = choose(None, scope, environment(&available));
            assert_eq!(chosen, None, "{scope:?}: {available}");
        }
    }

    #[test]
    fn detects_the_kubectl_plugin_by_its_file_name() {
        assert!(is_kubectl_plugin(OsStr::new("/usr/bin/kubectl-smartup")));
        assert!(!is_kubectl_plugin(OsStr::new("/kubectl-smartup/smartup")));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_recommended_flags_resolve_an_ambiguous_reset() {
        let reset = |flag| resolve(flag, Scope::Unconfirmed, environment(ALL));
        let hint = reset(None).unwrap_err().hint.unwrap();

        assert!(hint.contains("`--local`") && hint.contains("`-f env.yaml`"));
        assert_eq!(reset(Some(Target::Local)).unwrap(), Target::Local);
        assert_eq!(reset(Some(config("env.yaml"))).unwrap(), config("env.yaml"));
    }

    #[test]
    fn the_admin_kubeconfig_does_not_hide_the_host() {
        for path in [k3s::paths::KUBECONFIG, OTHER_KUBECONFIGS[0]] {
            let server = Environment {
                kubeconfig_variable: Some(vec![path.into()]),
                ..environment("node")
            };
            assert_eq!(choose(None, Scope::HostsOrApi, server), Some(Target::Local));
        }
    }

    #[test]
    fn only_a_flag_decides_between_two_clusters_for_the_operator() {
        let both = "$KUBECONFIG ./cluster.yaml";
        assert!(resolve(None, Scope::Operator, environment(both)).is_err());
        assert!(resolve(Some(config("x")), Scope::Operator, environment(both)).is_ok());

        for available in [ALL, "$KUBECONFIG", "./cluster.yaml ~/.kube/config"] {
            assert!(resolve(None, Scope::Operator, environment(available)).is_ok());
        }
    }
}
