//! Reads the settings of a kubelet from its flags and its config files.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use system::{Error, Machine, Result};

use super::process::flag;

const DEFAULT_ENDPOINT: &str = "unix:///run/containerd/containerd.sock";
/// The maximum depth of the directories in `--config-dir`, which ends a loop of symbolic links.
const MAX_DEPTH: u8 = 4;

/// The fields of a `KubeletConfiguration` that smartup needs.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct KubeletConfig {
    fail_swap_on: Option<bool>,
    container_runtime_endpoint: Option<String>,
}

impl KubeletConfig {
    /// Merges the files as the next start of the kubelet would.
    fn read(host: &Machine, arguments: &[String]) -> Result<Self> {
        let mut merged = Self::default();
        for path in config_files(host, arguments)? {
            let name = path.display();
            let Some(text) = host.fs.read_text(&path)? else {
                return Err(Error::failed(format!("{name} does not exist")));
            };
            let file = serde_saphyr::from_str::<Option<Self>>(&text)
                .map_err(|e| Error::failed(format!("{name} is invalid: {}", e.without_snippet())))?
                .unwrap_or_default();

            merged.fail_swap_on = file.fail_swap_on.or(merged.fail_swap_on);
            merged.container_runtime_endpoint =
                (file.container_runtime_endpoint).or(merged.container_runtime_endpoint);
        }
        Ok(merged)
    }
}

/// Returns true if a kubelet with these `arguments` refuses to start on a host with swap.
///
/// # Errors
/// Fails if a config file is unreadable or invalid.
pub(super) fn fails_with_swap(host: &Machine, arguments: &[String]) -> Result<bool> {
    // A boolean flag never takes its value from the next argument.
    let of_flag = (arguments.iter().rev()).find_map(|word| word.strip_prefix("--fail-swap-on"));
    match of_flag {
        Some("=0" | "=f" | "=F" | "=false" | "=False" | "=FALSE") => Ok(false),
        Some(_) => Ok(true),
        None => Ok(KubeletConfig::read(host, arguments)?.fail_swap_on != Some(false)),
    }
}

/// Returns the socket of the container runtime.
///
/// # Errors
/// Fails if a config file is unreadable or invalid.
pub(super) fn runtime_endpoint(host: &Machine, arguments: &[String]) -> Result<String> {
    if let Some(endpoint) = flag(arguments, "container-runtime-endpoint") {
        return Ok(endpoint.to_owned());
    }
    let endpoint = KubeletConfig::read(host, arguments)?.container_runtime_endpoint;
    let endpoint = endpoint.filter(|endpoint| !endpoint.is_empty());
    Ok(endpoint.unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned()))
}

/// Returns the config files, from the lowest to the highest precedence.
///
/// # Errors
/// Fails if the directory of the drop-ins cannot be listed.
pub(super) fn config_files(host: &Machine, arguments: &[String]) -> Result<Vec<PathBuf>> {
    let path_of = |name| flag(arguments, name).map(|path| Path::new("/").join(path));
    let mut files = Vec::from_iter(path_of("config"));
    if let Some(directory) = path_of("config-dir") {
        files.extend(drop_ins(host, &directory, MAX_DEPTH)?);
    }
    Ok(files)
}

fn drop_ins(host: &Machine, directory: &Path, depth: u8) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in host.fs.entries(directory)? {
        if host.fs.is_dir(&path)? {
            if let Some(depth) = depth.checked_sub(1) {
                files.extend(drop_ins(host, &path, depth)?);
            }
        } else if path.extension().is_some_and(|kind| kind == "conf") {
            files.push(path);
        }
    }
    Ok(files)
}
