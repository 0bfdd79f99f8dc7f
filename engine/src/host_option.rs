//! Names of host options in hints: flags for `init` and `join`, cluster.yaml keys for `apply`,
//! `plan` and `doctor -f`.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

static CLUSTER_FILE_SYNTAX: AtomicBool = AtomicBool::new(false);

/// Switches all later hints of this process from flags to cluster.yaml keys. The switch is global
/// because a process runs a single job.
pub fn use_cluster_file_syntax() {
    CLUSTER_FILE_SYNTAX.store(true, Ordering::Relaxed);
}

/// Returns the name of the command that applies a changed [`HostOption`] to a host, for use in a
/// hint.
pub fn setup_command() -> &'static str {
    match Syntax::current() {
        Syntax::Flag => "`smartup init` or `smartup join`",
        Syntax::ClusterFile => "`smartup apply`",
    }
}

/// Returns the flag that selects the target of a command that a hint suggests: `--local`, or
/// `-f FILE` if hints use the cluster.yaml syntax.
pub fn target_flag() -> &'static str {
    match Syntax::current() {
        Syntax::Flag => "--local",
        Syntax::ClusterFile => "-f FILE",
    }
}

#[derive(Debug, Clone, Copy)]
enum Syntax {
    Flag,
    ClusterFile,
}

impl Syntax {
    fn current() -> Self {
        if CLUSTER_FILE_SYNTAX.load(Ordering::Relaxed) {
            Self::ClusterFile
        } else {
            Self::Flag
        }
    }
}

/// A host option that a hint refers to. An option is displayed either as a flag, for example
/// `--node-ip`, or as a key followed by "in cluster.yaml".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostOption {
    /// The `--endpoint` option: the load balancer or DNS name that replaces the VIP.
    Endpoint,
    /// The `--firewall` option: the firewall mode of the host.
    Firewall,
    /// The `--ignore` option: the preflight checks whose failures do not stop the run.
    Ignore,
    /// The `--interface` option: the network interface of the VIP and the pod network.
    Interface,
    /// The `--k3s-arg` option: an additional flag for k3s.
    K3sArg,
    /// The `--k3s-mirror` option: the mirror from which k3s releases are downloaded.
    K3sMirror,
    /// The `--k3s-binary` option: the path of a k3s binary to install.
    K3sPath,
    /// The `--k3s-version` option: the k3s release to download.
    K3sVersion,
    /// The `--node-ip` option: the IP address of the node.
    NodeIp,
    /// The `--port` option: the port of the Kubernetes API.
    Port,
    /// The `--runtime` option: the container runtime of the host.
    Runtime,
    /// The `--timeout` option: the maximum time to wait for the host to become ready.
    Timeout,
    /// The `--token-file` option: the path of the file that contains the server token.
    TokenFile,
    /// The `--unicast-peer` option, which enables unicast VRRP.
    Unicast,
}

impl HostOption {
    /// Formats the option with a value for a hint, as a flag such as `--ignore disk` or as a
    /// cluster.yaml key. Separate the values of a list with commas.
    pub fn with_value(self, value: &str) -> String {
        self.render(Syntax::current(), Some(value))
    }

    fn render(self, syntax: Syntax, value: Option<&str>) -> String {
        let (flag, key) = match self {
            Self::Endpoint => ("--endpoint", "endpoint"),
            Self::Firewall => ("--firewall", "firewall"),
            Self::Ignore => ("--ignore", "ignore"),
            Self::Interface => ("--interface", "interface"),
            Self::K3sArg => ("--k3s-arg", "k3sArgs"),
            Self::K3sMirror => ("--k3s-mirror", "k3s.mirror"),
            Self::K3sPath => ("--k3s-binary", "k3s.path"),
            Self::K3sVersion => ("--k3s-version", "k3s.version"),
            Self::NodeIp => ("--node-ip", "nodeIp"),
            Self::Port => ("--port", "port"),
            Self::Runtime => ("--runtime", "runtime"),
            Self::Timeout => ("--timeout", "timeout"),
            Self::TokenFile => ("--token-file", "tokenFile"),
            Self::Unicast => ("--unicast-peer", "vrrp: {unicast: true}"),
        };
        let Some(value) = value else {
            return match syntax {
                Syntax::Flag => flag.to_owned(),
                Syntax::ClusterFile => format!("`{key}` in cluster.yaml"),
            };
        };
        match (syntax, self, key.split_once('.')) {
            (Syntax::Flag, Self::K3sArg, _) => format!("{flag}={value}"),
            (Syntax::Flag, ..) => format!("{flag} {value}"),
            (_, Self::Ignore | Self::K3sArg, _) => format!("`{key}: [{value}]` in cluster.yaml"),
            (.., Some((parent, child))) => {
                format!("`{parent}: {{{child}: {value}}}` in cluster.yaml")
            }
            (.., None) => format!("`{key}: {value}` in cluster.yaml"),
        }
    }
}

impl fmt::Display for HostOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(Syntax::current(), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_rendered_as_a_flag_or_as_a_key() {
        use HostOption::{Firewall, Ignore, Interface, K3sArg, K3sPath, NodeIp, Runtime};
        for (option, value, flag, key) in [
            (Interface, None, "--interface", "interface"),
            (NodeIp, None, "--node-ip", "nodeIp"),
            (Firewall, Some("none"), "--firewall none", "firewall: none"),
            (K3sPath, None, "--k3s-binary", "k3s.path"),
            (
                K3sPath,
                Some("./k3s"),
                "--k3s-binary ./k3s",
                "k3s: {path: ./k3s}",
            ),
            (
                Runtime,
                Some("docker"),
                "--runtime docker",
                "runtime: docker",
            ),
            (
                Ignore,
                Some("vip,disk"),
                "--ignore vip,disk",
                "ignore: [vip,disk]",
            ),
            (
                K3sArg,
                Some("--debug"),
                "--k3s-arg=--debug",
                "k3sArgs: [--debug]",
            ),
        ] {
            assert_eq!(option.render(Syntax::Flag, value), flag);
            assert_eq!(
                option.render(Syntax::ClusterFile, value),
                format!("`{key}` in cluster.yaml")
            );
        }
    }
}
