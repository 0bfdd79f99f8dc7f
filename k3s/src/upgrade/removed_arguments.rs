//! The arguments of Kubernetes components and etcd that newer releases no longer accept. k3s passes
//! these arguments through without validation, so k3s cannot be queried for them. k3s exits if a
//! component rejects an argument.

use config::K3sVersion;

use crate::K3sFlags;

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
const REMOVED: [RemovedArguments; 5] = [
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

/// Returns the `flags` that pass an argument which the components of `version` reject.
pub(crate) fn removed_arguments(version: &K3sVersion, flags: &K3sFlags) -> K3sFlags {
    REMOVED
        .iter()
        .filter(|r| version.minor() >= r.from)
        .flat_map(|removed| {
            flags
                .values(removed.flag)
                .filter(|argument| removed.has(argument))
                .map(|argument| format!("{}={argument}", removed.flag))
        })
        .collect()
}

impl RemovedArguments {
    /// Returns true if `argument`, in the form `name=value` or `name`, was removed. The kubelet
    /// treats `_` in a name as `-`.
    fn has(&self, argument: &str) -> bool {
        let name = argument
            .split('=')
            .next()
            .unwrap_or_default()
            .replace('_', "-");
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
}
