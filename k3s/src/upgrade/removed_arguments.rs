//! The arguments of Kubernetes components and etcd that newer releases no longer accept. k3s passes
//! these arguments through without validation, so k3s cannot be queried for them. k3s exits if a
//! component rejects an argument.

use config::K3sVersion;

use crate::K3sFlags;
use crate::upgrade::feature_gates::is_rejected_gate;

/// The k3s flags that pass arguments to a component of Kubernetes.
const COMPONENT_FLAGS: [&str; 8] = [
    "--kubelet-arg",
    "--kube-proxy-arg",
    "--kube-apiserver-arg",
    "--kube-scheduler-arg",
    "--kube-controller-manager-arg",
    "--kube-controller-arg",
    "--kube-cloud-controller-manager-arg",
    "--kube-cloud-controller-arg",
];

/// The arguments of a Kubernetes component or of etcd that were removed in one minor version of
/// Kubernetes.
struct RemovedArguments {
    from: (u64, u64),
    /// The k3s flag that passes the removed arguments to the component, for example
    /// `--kubelet-arg`.
    flag: &'static str,
    /// The names of the removed arguments. A name that ends with `-` is a prefix.
    names: &'static [&'static str],
}

/// The removed arguments, from the release notes in kubernetes/sig-release. The cAdvisor arguments
/// are listed in `cmd/kubelet/app/options/globalflags_linux.go` of Kubernetes 1.36. etcd 3.7, which
/// ships with 1.37, has no experimental arguments.
const REMOVED: [RemovedArguments; 8] = [
    RemovedArguments {
        from: (1, 31),
        flag: "--kubelet-arg",
        names: &[
            "keep-terminated-pod-volumes",
            "iptables-masquerade-bit",
            "iptables-drop-bit",
        ],
    },
    RemovedArguments {
        from: (1, 31),
        flag: "--kube-proxy-arg",
        names: &["proxy-port-range"],
    },
    RemovedArguments {
        from: (1, 31),
        flag: "--kube-controller-manager-arg",
        names: &[
            "horizontal-pod-autoscaler-downscale-delay",
            "horizontal-pod-autoscaler-upscale-delay",
            "volume-host-allow-local-loopback",
            "volume-host-cidr-denylist",
        ],
    },
    RemovedArguments {
        from: (1, 33),
        flag: "--kube-apiserver-arg",
        names: &["cloud-config", "cloud-provider"],
    },
    RemovedArguments {
        from: (1, 34),
        flag: "--kubelet-arg",
        names: &["cloud-config", "register-schedulable"],
    },
    RemovedArguments {
        from: (1, 35),
        flag: "--kubelet-arg",
        names: &["pod-infra-container-image"],
    },
    RemovedArguments {
        from: (1, 37),
        flag: "--kubelet-arg",
        names: &[
            "application-metrics-count-limit",
            "boot-id-file",
            "container-hints",
            "containerd",
            "containerd-namespace",
            "enable-load-reader",
            "event-storage-",
            "global-housekeeping-interval",
            "log-cadvisor-usage",
            "machine-id-file",
            "storage-driver-",
        ],
    },
    RemovedArguments {
        from: (1, 37),
        flag: "--etcd-arg",
        names: &["experimental-"],
    },
];

/// Returns the `flags` that pass an argument which the components of `version` reject. Of a list
/// of feature gates, the result has only the rejected gates.
pub(crate) fn removed_arguments(version: &K3sVersion, flags: &K3sFlags) -> K3sFlags {
    let mut rejected: Vec<String> = REMOVED
        .iter()
        .filter(|r| version.minor() >= r.from)
        .flat_map(|removed| {
            flags
                .values(removed.flag)
                .filter(|argument| removed.has(argument))
                .map(|argument| format!("{}={argument}", removed.flag))
        })
        .collect();

    for flag in COMPONENT_FLAGS {
        let gates = flags
            .values(flag)
            .map(split_argument)
            .filter(|(name, _)| name == "feature-gates")
            .flat_map(|(_, gates)| gates.split(','))
            .filter(|gate| is_rejected_gate(version.minor(), gate));
        rejected.extend(gates.map(|gate| format!("{flag}=feature-gates={}", gate.trim())));
    }
    rejected.into_iter().collect()
}

/// Splits the argument of a component into its name and its value. k3s accepts `--` before the
/// name, and `+` or `-` after the name. The components treat `_` in a name as `-`.
fn split_argument(argument: &str) -> (String, &str) {
    let (name, value) = argument.split_once('=').unwrap_or((argument, ""));
    (name.trim_matches(['-', '+']).replace('_', "-"), value)
}

impl RemovedArguments {
    /// Returns true if `argument`, in the form `name=value` or `name`, was removed.
    fn has(&self, argument: &str) -> bool {
        let (name, _) = split_argument(argument);
        self.names.iter().any(|removed| {
            name == *removed || (removed.ends_with('-') && name.starts_with(removed))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_arguments_removed_up_to_each_release() {
        let flags = K3sFlags::parse(
            "--kubelet-arg=max-pods=50 --kubelet-arg=containerd=/run/x --kubelet-arg=containerd-x=1 \
             --kubelet-arg=storage_driver_db=a --kubelet-arg=register-schedulable=false \
             --etcd-arg=experimental-initial-corrupt-check=true --etcd-arg=quota-backend-bytes=1",
        );
        let removed = |to: &str| removed_arguments(&to.parse().unwrap(), &flags).to_string();
        assert_eq!(removed("v1.33.1+k3s1"), "");
        assert_eq!(
            removed("v1.36.2+k3s1"),
            "--kubelet-arg=register-schedulable=false"
        );
        assert_eq!(
            removed("v1.37.1+k3s1"),
            "--kubelet-arg=register-schedulable=false --kubelet-arg=containerd=/run/x \
             --kubelet-arg=storage_driver_db=a --etcd-arg=experimental-initial-corrupt-check=true"
        );
    }

    #[test]
    fn reports_removed_and_locked_feature_gates_in_every_notation() {
        for (flag, last_accepted) in [
            ("--kubelet-arg=--containerd-namespace=a", 36),
            ("--kubelet-arg=feature-gates=NodeSwap=true", 37),
            ("--kubelet-arg=--feature-gates=NodeSwap=false", 33),
            ("--kube-proxy-arg=feature-gates+=NFTablesProxyMode=1", 37),
            (
                "--kube-apiserver-arg=feature_gates=SidecarContainers=True",
                36,
            ),
            ("--kubelet-arg=feature-gates=GitRepoVolumeDriver=true", 35),
        ] {
            let flags = K3sFlags::parse(flag);
            for minor in 30..=38 {
                let version: K3sVersion = format!("v1.{minor}.1+k3s1").parse().unwrap();
                let is_accepted = removed_arguments(&version, &flags).is_empty();
                assert_eq!(is_accepted, minor <= last_accepted, "{flag} in {version}");
            }
        }
    }

    #[test]
    fn reports_only_the_rejected_gates_of_a_list() {
        let flags = K3sFlags::parse(
            "'--kubelet-arg=feature-gates=ImageVolume=true, NodeSwap=true,' \
             --kubelet-arg=node-labels=NodeSwap=true",
        );
        assert_eq!(
            removed_arguments(&"v1.38.0+k3s1".parse().unwrap(), &flags).to_string(),
            "--kubelet-arg=feature-gates=NodeSwap=true"
        );
    }
}
