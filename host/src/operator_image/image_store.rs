//! Finds the place from which the kubelet of another distribution than k3s takes its images.

use std::path::{Path, PathBuf};

use k3s::K3sHost;
use serde::Deserialize;
use system::{Error, Machine, Result};
use updates_agent::{Kubelet, command_flag, describe_node};

use crate::distribution::is_other_distribution;

/// The default of the kubelet's setting `containerRuntimeEndpoint`.
const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";
/// The sockets to try if the kubelet is unknown. The default is last, because Docker also creates it.
const KNOWN_SOCKETS: [&str; 4] = [
    "/run/k3s/containerd/containerd.sock",
    "/run/crio/crio.sock",
    "/run/cri-dockerd.sock",
    DEFAULT_SOCKET,
];
/// The locations of `ctr` on RKE2 and kubespray, which the `PATH` of sudo can lack.
const KNOWN_CTR_PATHS: [&str; 2] = ["/var/lib/rancher/rke2/bin/ctr", "/usr/local/bin/ctr"];
const REGISTRY_HINT: &str = "pass `--image IMAGE` with an image in a registry";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ImageStore {
    Containerd {
        ctr: String,
        socket: String,
    },
    /// The command `docker`, or `podman`, which shares its storage with CRI-O.
    Engine(&'static str),
}

/// The part of a `KubeletConfiguration` that selects the container runtime.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KubeletConfig {
    container_runtime_endpoint: Option<String>,
}

impl ImageStore {
    /// Returns `None` for a k3s node, and for a host that is not a node yet.
    ///
    /// # Errors
    /// Fails if the container runtime is unknown, or if the host lacks the tool for the import.
    pub(crate) async fn find(host: &K3sHost) -> Result<Option<Self>> {
        if host.installation().is_some() {
            return Ok(None);
        }
        let node = Box::pin(describe_node(host)).await;

        let socket = match &node.kubelet {
            Some(kubelet) if node.has_upgrade_tool() => {
                configured_socket(host, &kubelet.arguments)?
            }
            // The update agent must also run on a node that it does not understand, to report that.
            None if is_other_distribution(host) => existing_socket(host)?,
            _ => return Ok(None),
        };
        let binaries: Vec<_> = node
            .kubelet
            .iter()
            .flat_map(Kubelet::binary_paths)
            .collect();
        Self::of_socket(host, socket, &binaries).map(Some)
    }

    /// `binaries` are those of the kubelet, next to which a distribution installs its own `ctr`.
    fn of_socket(host: &Machine, socket: String, binaries: &[&str]) -> Result<Self> {
        let missing = |runtime: &str, tool: &str| {
            Error::failed(format!(
                "cannot import the operator's image into {runtime}: {tool} is not installed"
            ))
            .hint(format!("install {tool} on the host, or {REGISTRY_HINT}"))
        };

        if socket.contains("containerd") {
            let ctr = find_ctr(host, binaries)?.ok_or_else(|| missing("containerd", "ctr"))?;
            let ctr = ctr.to_string_lossy().into_owned();
            return Ok(Self::Containerd { ctr, socket });
        }

        let (runtime, engine) = if socket.contains("crio") {
            ("CRI-O", "podman")
        } else if socket.contains("docker") {
            ("Docker", "docker")
        } else {
            return Err(Error::failed(format!(
                "cannot import the operator's image into the unknown container runtime at {socket}"
            ))
            .hint(REGISTRY_HINT));
        };
        match host.which(engine) {
            Some(_) => Ok(Self::Engine(engine)),
            None => Err(missing(runtime, engine)),
        }
    }
}

/// Applies the precedence of the kubelet: the flag, the last drop-in, and the config file.
fn configured_socket(host: &Machine, arguments: &[String]) -> Result<String> {
    let path_of = |endpoint: &str| endpoint.trim_start_matches("unix://").to_owned();
    if let Some(endpoint) = command_flag(arguments, "container-runtime-endpoint") {
        return Ok(path_of(endpoint));
    }

    let mut files = Vec::from_iter(command_flag(arguments, "config").map(PathBuf::from));
    if let Some(directory) = command_flag(arguments, "config-dir") {
        let mut drop_ins = host.fs.entries(directory)?;
        drop_ins.retain(|file| file.extension().is_some_and(|suffix| suffix == "conf"));
        files.extend(drop_ins);
    }

    for file in files.iter().rev() {
        let text = host.fs.read_text(file)?.unwrap_or_default();
        let config = serde_saphyr::from_str::<Option<KubeletConfig>>(&text)
            .map_err(|e| Error::failed(format!("cannot parse {}: {e}", file.display())))?;
        if let Some(endpoint) = config.and_then(|config| config.container_runtime_endpoint)
            && !endpoint.is_empty()
        {
            return Ok(path_of(&endpoint));
        }
    }
    Ok(DEFAULT_SOCKET.to_owned())
}

fn existing_socket(host: &Machine) -> Result<String> {
    for socket in KNOWN_SOCKETS {
        if host.fs.exists(socket)? {
            return Ok(socket.to_owned());
        }
    }
    Err(
        Error::failed("cannot find the container runtime of this host")
            .hint(format!("start the kubelet, or {REGISTRY_HINT}")),
    )
}

fn find_ctr(host: &Machine, binaries: &[&str]) -> Result<Option<PathBuf>> {
    let siblings = binaries
        .iter()
        .map(|binary| Path::new(binary).with_file_name("ctr"));
    for path in siblings.chain(KNOWN_CTR_PATHS.map(PathBuf::from)) {
        if host.fs.exists(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(host.which("ctr"))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn host_with(files: &[(&str, &str)]) -> (TempDir, Machine) {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        for (file, text) in files {
            let directory = Path::new(file).parent().unwrap();
            host.fs.create_dir_all(directory).unwrap();
            host.fs.write(file, text).unwrap();
        }
        (root, host)
    }

    #[test]
    fn the_socket_follows_the_precedence_of_the_kubelet() {
        let (_root, host) = host_with(&[
            ("/empty.yaml", "containerRuntimeEndpoint: \"\"\nport: 1\n"),
            ("/file.yaml", "containerRuntimeEndpoint: unix:///file\n"),
            ("/d/00.conf", "containerRuntimeEndpoint: unix:///first\n"),
            ("/d/10.conf", "containerRuntimeEndpoint: unix:///last\n"),
            ("/d/20.conf", "failSwapOn: false\n"),
            ("/d/30.bak", "containerRuntimeEndpoint: unix:///backup\n"),
        ]);
        for (line, expected) in [
            ("--config=/empty.yaml", DEFAULT_SOCKET),
            ("--config /file.yaml", "/file"),
            ("--config=/file.yaml --config-dir=/d", "/last"),
            (
                "--config-dir=/d --container-runtime-endpoint=unix:///flag",
                "/flag",
            ),
        ] {
            let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(configured_socket(&host, &arguments).unwrap(), expected);
        }
    }

    #[test]
    fn rke2_uses_its_own_ctr_and_socket() {
        let (socket, ctr) = (KNOWN_SOCKETS[0], "/srv/rke2/data/v1/bin/ctr");
        let (_root, host) = host_with(&[(DEFAULT_SOCKET, ""), (socket, ""), (ctr, "")]);

        let found = existing_socket(&host).unwrap();
        let store = ImageStore::of_socket(&host, found, &["/srv/rke2/data/v1/bin/kubelet"]);

        let expected = ImageStore::Containerd {
            ctr: ctr.into(),
            socket: socket.into(),
        };
        assert_eq!(store.unwrap(), expected);
    }

    #[test]
    fn an_unknown_runtime_is_an_error_that_names_the_socket() {
        let (_root, host) = host_with(&[]);
        let error = ImageStore::of_socket(&host, "/run/isulad.sock".into(), &[]).unwrap_err();
        assert!(error.message.ends_with("/run/isulad.sock"), "{error}");
    }
}
