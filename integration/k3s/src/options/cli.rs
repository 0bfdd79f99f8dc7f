//! Parses the flags of k3s like the Go library that k3s uses. A flag has one or two dashes, and the
//! value follows `=` or is the next argument. Environment variables are the fallback. Parsing stops
//! at the first argument that is not a flag.

use std::collections::BTreeMap;
use std::str::FromStr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean flag: `--x`, `--x=true` or `--x=false`.
    Bool,
    /// A flag with a single value. The last occurrence of the flag takes precedence.
    One,
    /// A repeatable flag, which collects one value per occurrence. Commas do not separate values.
    Many,
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The long name of the command-line flag, without leading dashes.
    pub name: &'static str,
    alias: &'static str,
    kind: Kind,
    env: &'static str,
    value: &'static str,
}

const fn flag(name: &'static str, kind: Kind) -> Flag {
    Flag {
        name,
        alias: "",
        kind,
        env: "",
        value: "",
    }
}
const fn env(name: &'static str, kind: Kind, env: &'static str) -> Flag {
    Flag {
        name,
        alias: "",
        kind,
        env,
        value: "",
    }
}
const fn default(name: &'static str, value: &'static str) -> Flag {
    Flag {
        name,
        alias: "",
        kind: Kind::One,
        env: "",
        value,
    }
}

/// The default path of the admin kubeconfig that a k3s server writes (`--write-kubeconfig`).
pub const DEFAULT_KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";

const DATA_DIR: Flag = Flag {
    name: "data-dir",
    alias: "d",
    kind: Kind::One,
    env: "K3S_DATA_DIR",
    value: "/var/lib/rancher/k3s",
};

/// The flags that `k3s server` and `k3s agent` share.
const NODE: &[Flag] = &[
    Flag {
        name: "config",
        alias: "c",
        kind: Kind::One,
        env: "K3S_CONFIG_FILE",
        value: "/etc/rancher/k3s/config.yaml",
    },
    flag("debug", Kind::Bool),
    Flag {
        name: "server",
        alias: "s",
        kind: Kind::One,
        env: "K3S_URL",
        value: "",
    },
    DATA_DIR,
    Flag {
        name: "token",
        alias: "t",
        kind: Kind::One,
        env: "K3S_TOKEN",
        value: "",
    },
    env("token-file", Kind::One, "K3S_TOKEN_FILE"),
    env("node-name", Kind::One, "K3S_NODE_NAME"),
    flag("with-node-id", Kind::Bool),
    Flag {
        name: "node-ip",
        alias: "i",
        kind: Kind::Many,
        env: "",
        value: "",
    },
    flag("flannel-iface", Kind::One),
    flag("node-label", Kind::Many),
    flag("node-taint", Kind::Many),
    flag("kubelet-arg", Kind::Many),
    flag("kube-proxy-arg", Kind::Many),
    flag("docker", Kind::Bool),
    default("snapshotter", "overlayfs"),
    env("selinux", Kind::Bool, "K3S_SELINUX"),
];

const SERVER: &[Flag] = &[
    env("cluster-init", Kind::Bool, "K3S_CLUSTER_INIT"),
    flag("cluster-reset", Kind::Bool),
    flag("cluster-reset-restore-path", Kind::One),
    env("agent-token", Kind::One, "K3S_AGENT_TOKEN"),
    env("agent-token-file", Kind::One, "K3S_AGENT_TOKEN_FILE"),
    flag("tls-san", Kind::Many),
    default("https-listen-port", "6443"),
    flag("bind-address", Kind::One),
    flag("advertise-address", Kind::One),
    flag("cluster-cidr", Kind::Many),
    flag("service-cidr", Kind::Many),
    flag("cluster-dns", Kind::Many),
    default("cluster-domain", "cluster.local"),
    default("flannel-backend", "vxlan"),
    Flag {
        name: "write-kubeconfig",
        alias: "o",
        kind: Kind::One,
        env: "K3S_KUBECONFIG_OUTPUT",
        value: DEFAULT_KUBECONFIG,
    },
    Flag {
        name: "write-kubeconfig-mode",
        alias: "",
        kind: Kind::One,
        env: "K3S_KUBECONFIG_MODE",
        value: "600",
    },
    flag("kube-apiserver-arg", Kind::Many),
    flag("kube-cloud-controller-manager-arg", Kind::Many),
    flag("kube-controller-manager-arg", Kind::Many),
    flag("kube-scheduler-arg", Kind::Many),
    flag("etcd-arg", Kind::Many),
    flag("etcd-snapshot-compress", Kind::Bool),
    flag("etcd-s3", Kind::Bool),
    flag("etcd-s3-endpoint", Kind::One),
    flag("etcd-s3-bucket", Kind::One),
    env("etcd-s3-access-key", Kind::One, "AWS_ACCESS_KEY_ID"),
    env("etcd-s3-secret-key", Kind::One, "AWS_SECRET_ACCESS_KEY"),
    flag("disable", Kind::Many),
    flag("disable-agent", Kind::Bool),
    flag("disable-apiserver", Kind::Bool),
    flag("disable-controller-manager", Kind::Bool),
    flag("disable-kube-proxy", Kind::Bool),
    flag("disable-network-policy", Kind::Bool),
    flag("disable-scheduler", Kind::Bool),
    flag("secrets-encryption", Kind::Bool),
    default("secrets-encryption-provider", "aescbc"),
];

const SNAPSHOT: &[Flag] = &[
    Flag {
        name: "config",
        alias: "c",
        kind: Kind::One,
        env: "K3S_CONFIG_FILE",
        value: "/etc/rancher/k3s/config.yaml",
    },
    DATA_DIR,
    env("node-name", Kind::One, "K3S_NODE_NAME"),
    Flag {
        name: "etcd-server",
        alias: "s",
        kind: Kind::One,
        env: "",
        value: "https://127.0.0.1:6443",
    },
    Flag {
        name: "etcd-token",
        alias: "t",
        kind: Kind::One,
        env: "",
        value: "",
    },
    default("name", "on-demand"),
    Flag {
        name: "snapshot-compress",
        alias: "etcd-snapshot-compress",
        kind: Kind::Bool,
        env: "",
        value: "",
    },
    Flag {
        name: "s3",
        alias: "etcd-s3",
        kind: Kind::Bool,
        env: "",
        value: "",
    },
    Flag {
        name: "dir",
        alias: "etcd-snapshot-dir",
        kind: Kind::One,
        env: "",
        value: "",
    },
    Flag {
        name: "snapshot-retention",
        alias: "etcd-snapshot-retention",
        kind: Kind::One,
        env: "",
        value: "5",
    },
];

/// The flags of a k3s subcommand that sends requests to a server, such as `k3s token`.
const CLIENT: &[Flag] = &[
    DATA_DIR,
    Flag {
        name: "token",
        alias: "t",
        kind: Kind::One,
        env: "K3S_TOKEN",
        value: "",
    },
    Flag {
        name: "server",
        alias: "s",
        kind: Kind::One,
        env: "K3S_URL",
        value: "https://127.0.0.1:6443",
    },
    Flag {
        name: "output",
        alias: "o",
        kind: Kind::One,
        env: "",
        value: "text",
    },
];

const TOKEN: &[Flag] = &[
    env("kubeconfig", Kind::One, "KUBECONFIG"),
    flag("description", Kind::One),
    flag("groups", Kind::Many),
    flag("usages", Kind::Many),
    default("ttl", "24h0m0s"),
    flag("new-token", Kind::One),
];

/// A k3s subcommand whose flags the stand-in parses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Server,
    Agent,
    Snapshot,
    Token,
}

impl Command {
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Snapshot => "etcd-snapshot",
            Self::Token => "token",
        }
    }

    /// Returns whether the subcommand is `server` or `agent`, which run until stopped.
    pub fn runs_a_node(self) -> bool {
        matches!(self, Self::Server | Self::Agent)
    }

    /// Returns whether the subcommand reads flags from `config.yaml`.
    pub fn reads_the_configuration(self) -> bool {
        self.runs_a_node() || self == Self::Snapshot
    }

    fn flags(self) -> impl Iterator<Item = &'static Flag> {
        let (a, b): (&[Flag], &[Flag]) = match self {
            Self::Server => (NODE, SERVER),
            Self::Agent => (NODE, &[]),
            Self::Snapshot => (SNAPSHOT, &[]),
            Self::Token => (CLIENT, TOKEN),
        };
        a.iter().chain(b)
    }

    /// Returns the flag list for `--help`, with one line per flag in the format of k3s.
    pub fn options(self) -> String {
        self.flags().fold(String::from("OPTIONS:\n"), |text, flag| {
            text + "   " + &flag.usage() + "\n"
        })
    }

    /// Returns the flag with the given name or alias. `name` has no leading dashes.
    pub fn find(self, name: &str) -> Option<&'static Flag> {
        self.flags()
            .find(|f| f.name == name || (!f.alias.is_empty() && f.alias == name))
    }
}

impl Flag {
    /// Returns the help line of the flag, for example `--server value, -s value  (default: "x")
    /// [$K3S_URL]`.
    fn usage(&self) -> String {
        let argument = if self.kind == Kind::Bool {
            ""
        } else {
            " value"
        };
        let dashes = if self.alias.len() == 1 { "-" } else { "--" };
        let with = |text: &str, part: String| if text.is_empty() { String::new() } else { part };
        [
            format!("--{}{argument}", self.name),
            with(self.alias, format!(", {dashes}{}{argument}", self.alias)),
            with(self.value, format!("  (default: {:?})", self.value)),
            with(self.env, format!(" [${}]", self.env)),
        ]
        .concat()
    }

    /// Returns whether repeating the flag adds a value instead of replacing the previous value.
    pub fn repeatable(&self) -> bool {
        self.kind == Kind::Many
    }
}

/// A parsed k3s command line: the flag values, including defaults and values from environment
/// variables, and the positional arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parsed {
    values: BTreeMap<&'static str, Vec<String>>,
    /// The positional arguments after the flags.
    pub rest: Vec<String>,
}

impl Parsed {
    /// Parses the flags of a k3s subcommand from `args`, which excludes the binary name and the
    /// subcommand. An absent flag takes the value of its environment variable or its default.
    ///
    /// # Errors
    /// Fails if a flag is unknown, a value is missing, a boolean is invalid, or both the name and
    /// the alias of a flag are used. The messages match the flag library of k3s.
    pub fn parse(
        command: Command,
        args: &[String],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let mut parsed = Self::default();
        let mut spellings = BTreeMap::new();
        let mut words = args.iter();
        while let Some(word) = words.next() {
            let Some(body) = word.strip_prefix('-').filter(|b| !b.is_empty()) else {
                parsed.rest.push(word.clone());
                break;
            };
            let body = body.strip_prefix('-').unwrap_or(body);
            if body.is_empty() {
                break;
            }
            let (name, inline) = match body.split_once('=') {
                Some((n, v)) => (n, Some(v.to_owned())),
                None => (body, None),
            };
            let Some(flag) = command.find(name) else {
                return Err(format!("flag provided but not defined: -{name}"));
            };
            if let Some(other) = spellings.insert(flag.name, name)
                && other != name
            {
                return Err(format!(
                    "Cannot use two forms of the same flag: {name} {other}"
                ));
            }
            let value = match (flag.kind, inline) {
                (Kind::Bool, None) => "true".to_owned(),
                (Kind::Bool, Some(v)) => match v.as_str() {
                    "1" | "t" | "T" | "true" | "TRUE" | "True" => "true".to_owned(),
                    "0" | "f" | "F" | "false" | "FALSE" | "False" => "false".to_owned(),
                    _ => {
                        return Err(format!(
                            "invalid boolean value {v:?} for -{name}: parse error"
                        ));
                    }
                },
                (_, Some(v)) => v,
                (_, None) => words
                    .next()
                    .cloned()
                    .ok_or_else(|| format!("flag needs an argument: -{name}"))?,
            };
            let values = parsed.values.entry(flag.name).or_default();
            if !flag.repeatable() {
                values.clear();
            }
            // An empty value adds nothing, but still overrides the variable and the default.
            if !value.is_empty() {
                values.push(value);
            }
        }
        parsed.rest.extend(words.cloned());
        for flag in command.flags() {
            if parsed.values.contains_key(flag.name) {
                continue;
            }
            let value = Some(flag.env)
                .filter(|e| !e.is_empty())
                .and_then(&environment)
                .filter(|v| !v.is_empty())
                .or_else(|| (!flag.value.is_empty()).then(|| flag.value.to_owned()));
            if let Some(value) = value {
                parsed.values.insert(flag.name, vec![value]);
            }
        }
        Ok(parsed)
    }

    /// Returns the value of a flag, or `None` if the flag is unset or empty.
    pub fn one(&self, name: &str) -> Option<&str> {
        self.values.get(name)?.last().map(String::as_str)
    }

    pub fn is(&self, name: &str) -> bool {
        self.one(name).is_some_and(|v| v == "true" || v == "1")
    }

    /// Returns all values of a repeatable flag.
    pub fn many(&self, name: &str) -> &[String] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns all values of a repeatable flag, and splits each value at commas.
    pub fn comma_separated(&self, name: &str) -> Vec<String> {
        self.many(name)
            .iter()
            .flat_map(|v| v.split(','))
            .map(|v| v.trim().to_owned())
            .filter(|v| !v.is_empty())
            .collect()
    }

    /// Parses each comma-separated value of a repeatable flag.
    ///
    /// # Errors
    /// Fails if a value is invalid. The message names the flag and the value.
    pub fn parsed_list<T: FromStr>(&self, name: &str) -> anyhow::Result<Vec<T>> {
        self.comma_separated(name)
            .iter()
            .map(|text| {
                text.parse()
                    .map_err(|_| anyhow::anyhow!("invalid {name}: {text}"))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Parsed, String> {
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        Parsed::parse(Command::Server, &args, |name| {
            (name == "K3S_TOKEN").then(|| "from-env".to_owned())
        })
    }

    #[test]
    fn parses_all_flag_forms() {
        let p = parse(&[
            "--tls-san",
            "a,b",
            "-tls-san=c",
            "-t",
            "secret",
            "--docker",
            "--cluster-init=false",
        ])
        .unwrap();
        assert_eq!(p.comma_separated("tls-san"), ["a", "b", "c"]);
        assert_eq!(p.one("token"), Some("secret"));
        assert!(p.is("docker"));
        assert!(!p.is("cluster-init"));
        assert_eq!(p.one("https-listen-port"), Some("6443"));
    }

    #[test]
    fn environment_is_the_fallback() {
        assert_eq!(parse(&[]).unwrap().one("token"), Some("from-env"));
        assert_eq!(parse(&["--token=x"]).unwrap().one("token"), Some("x"));
        assert_eq!(
            parse(&["--token=x", "--token="]).unwrap().one("token"),
            None
        );
    }

    #[test]
    fn a_flag_has_only_one_spelling_per_command_line() {
        assert!(parse(&["-t=a", "--token=b"]).is_err());
        assert!(parse(&["-token=a", "--token=b"]).is_ok());

        let args = ["--etcd-snapshot-compress=true", "--snapshot-compress=false"].map(String::from);
        let error = Parsed::parse(Command::Snapshot, &args, |_| None).unwrap_err();
        assert!(error.starts_with("Cannot use two forms"), "{error}");
    }

    #[test]
    fn flag_errors_match_k3s() {
        assert_eq!(
            parse(&["--nope"]).unwrap_err(),
            "flag provided but not defined: -nope"
        );
        assert_eq!(
            parse(&["--token"]).unwrap_err(),
            "flag needs an argument: -token"
        );
        assert!(
            parse(&["--docker=maybe"])
                .unwrap_err()
                .starts_with("invalid boolean value \"maybe\" for -docker")
        );
    }

    #[test]
    fn help_lists_the_flags_of_a_command() {
        let agent = Command::Agent.options();
        assert!(
            agent.contains("   --server value, -s value [$K3S_URL]\n")
                && agent.contains("   --docker\n"),
            "{agent}"
        );
        assert!(!agent.contains("--disable"), "{agent}");
        assert!(
            Command::Server
                .options()
                .contains("   --https-listen-port value  (default: \"6443\")\n")
        );
    }

    #[test]
    fn an_agent_has_no_server_flags() {
        let args = ["--cluster-init".to_owned()];
        assert!(Parsed::parse(Command::Agent, &args, |_| None).is_err());
    }
}
