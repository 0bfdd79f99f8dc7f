//! Names of host options in hints: flags for `init` and `join`, cluster.yaml keys for `apply`,
//! `plan` and `doctor -f`.

/// The form in which the user specified the host options of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OptionSyntax {
    /// The options are flags of `init` or `join`.
    #[default]
    Flag,
    /// The options are keys in cluster.yaml.
    ClusterFile,
}

impl OptionSyntax {
    /// Returns the name of the command that applies a changed [`HostOption`] to a host.
    pub fn setup_command(self) -> &'static str {
        match self {
            Self::Flag => "the original `smartup init` or `smartup join` command",
            Self::ClusterFile => "`smartup apply`",
        }
    }

    /// Returns the flag that selects the target of a command that a hint suggests.
    pub fn target_flag(self) -> &'static str {
        match self {
            Self::Flag => "--local",
            Self::ClusterFile => "-f FILE",
        }
    }
}

/// A host option that a hint refers to. An option is displayed either as a flag, for example
/// `--node-ip`, or as a key followed by "in cluster.yaml".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostOption {
    /// The `--endpoint` option: the load balancer or DNS name that replaces the VIP.
    Endpoint,
    Firewall,
    /// The `--ignore` option: the preflight checks whose failures do not stop the run.
    Ignore,
    Interface,
    K3sArg,
    K3sMirror,
    K3sPath,
    K3sVersion,
    NodeIp,
    Port,
    RouterId,
    Runtime,
    /// The `--timeout` option: the maximum time to wait for the host to become ready.
    Timeout,
    TokenFile,
    /// The `--unicast-peer` option, which enables unicast VRRP.
    Unicast,
}

impl HostOption {
    pub fn name(self, syntax: OptionSyntax) -> String {
        self.render(syntax, None)
    }

    /// Formats the option as a flag and as a key, for a hint that does not depend on the command.
    pub fn in_both_syntaxes(self, value: Option<&str>) -> String {
        let flag = self.render(OptionSyntax::Flag, value);
        format!("{flag} ({})", self.render(OptionSyntax::ClusterFile, value))
    }

    /// Formats the option with a value for a hint, as a flag such as `--ignore disk` or as a
    /// cluster.yaml key. Separate the values of a list with commas.
    pub fn with_value(self, syntax: OptionSyntax, value: &str) -> String {
        self.render(syntax, Some(value))
    }

    fn render(self, syntax: OptionSyntax, value: Option<&str>) -> String {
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
            Self::RouterId => ("--router-id", "vrrp.routerId"),
            Self::Runtime => ("--runtime", "runtime"),
            Self::Timeout => ("--timeout", "timeout"),
            Self::TokenFile => ("--token-file", "tokenFile"),
            Self::Unicast => ("--unicast-peer", "vrrp: {unicast: true}"),
        };

        let Some(value) = value else {
            return match syntax {
                OptionSyntax::Flag => flag.to_owned(),
                OptionSyntax::ClusterFile => format!("`{key}` in cluster.yaml"),
            };
        };
        match (syntax, self, key.split_once('.')) {
            (OptionSyntax::Flag, Self::K3sArg, _) => format!("{flag}={value}"),
            (OptionSyntax::Flag, ..) => format!("{flag} {value}"),
            (_, Self::Ignore | Self::K3sArg, _) => format!("`{key}: [{value}]` in cluster.yaml"),
            (.., Some((parent, child))) => {
                format!("`{parent}: {{{child}: {value}}}` in cluster.yaml")
            }
            (.., None) => format!("`{key}: {value}` in cluster.yaml"),
        }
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
            assert_eq!(option.render(OptionSyntax::Flag, value), flag);
            assert_eq!(
                option.render(OptionSyntax::ClusterFile, value),
                format!("`{key}` in cluster.yaml")
            );
        }
    }
}
