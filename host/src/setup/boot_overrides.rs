//! Finds configuration files that override smartup's host settings at the next boot.

use std::path::Path;
use std::time::Duration;

use config::PreflightCheck;
use system::{Error, Machine, PreflightFinding, Result, is_built_in, swap_sysctl_separators};

const SYSTEMD_SYSCTL: [&str; 2] = [
    "/usr/lib/systemd/systemd-sysctl",
    "/lib/systemd/systemd-sysctl",
];
const UFW_CONFIG: &str = "/etc/ufw/ufw.conf";
/// ufw applies this file whenever it starts or reloads.
const UFW_SYSCTL: &str = "/etc/ufw/sysctl.conf";
const NETWORK_MANAGER_DROP_IN: &str = "/etc/NetworkManager/conf.d/90-smartup.conf";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns one warning for each override of `sysctls`, `modules` or smartup's NetworkManager
/// drop-in. Returns a single successful finding if there is no override. `own_file` is the path of
/// smartup's sysctl file. A configuration that cannot be listed also yields a warning.
pub(crate) async fn find(
    machine: &Machine,
    own_file: &str,
    sysctls: &[(String, String)],
    modules: &[String],
) -> Vec<PreflightFinding> {
    let (sysctl, modprobe, network_manager) = tokio::join!(
        check_sysctls(machine, own_file, sysctls),
        check_modules(machine, modules),
        check_network_manager(machine)
    );

    let results = [
        sysctl,
        check_ufw(machine, sysctls),
        modprobe,
        network_manager,
    ];
    let mut found: Vec<_> = results
        .into_iter()
        .flat_map(|result| result.unwrap_or_else(|error| vec![unknown(&error)]))
        .collect();

    if found.is_empty() {
        found.push(PreflightFinding::ok(
            PreflightCheck::BootSettings,
            "no other file overrides the host settings of smartup at the next boot",
        ));
    }
    found
}

fn unknown(error: &Error) -> PreflightFinding {
    PreflightFinding::warn(
        PreflightCheck::BootSettings,
        format!(
            "cannot check the host settings for the next boot: {}",
            error.chain()
        ),
        "correct the error, and run the command again",
    )
}

async fn check_sysctls(
    machine: &Machine,
    own_file: &str,
    sysctls: &[(String, String)],
) -> Result<Vec<PreflightFinding>> {
    for binary in SYSTEMD_SYSCTL {
        if machine.fs.exists(binary)? {
            let config = output_of(machine, binary, "--cat-config").await?;
            return Ok(sysctl_overrides(&files_after(&config, own_file), sysctls));
        }
    }
    Ok(Vec::new())
}

fn check_ufw(machine: &Machine, sysctls: &[(String, String)]) -> Result<Vec<PreflightFinding>> {
    if !machine
        .fs
        .read_text(UFW_CONFIG)?
        .is_some_and(|config| is_ufw_enabled(&config))
    {
        return Ok(Vec::new());
    }

    let file = machine
        .fs
        .read_text(UFW_SYSCTL)?
        .map(|text| (UFW_SYSCTL, text));
    Ok(sysctl_overrides(file.as_slice(), sysctls))
}

async fn check_modules(machine: &Machine, modules: &[String]) -> Result<Vec<PreflightFinding>> {
    if machine.which("modprobe").is_none() {
        return Ok(Vec::new());
    }

    let config = output_of(machine, "modprobe", "--showconfig").await?;
    let mut found = Vec::new();
    for module in modules {
        if let Some(finding) = module_override(&config, module)
            && !is_built_in(machine, module)?
        {
            found.push(finding);
        }
    }
    Ok(found)
}

async fn check_network_manager(machine: &Machine) -> Result<Vec<PreflightFinding>> {
    if !machine.fs.exists(NETWORK_MANAGER_DROP_IN)? || machine.which("NetworkManager").is_none() {
        return Ok(Vec::new());
    }

    let config = output_of(machine, "NetworkManager", "--print-config").await?;
    Ok(network_manager_override(&config).into_iter().collect())
}

async fn output_of(machine: &Machine, binary: &str, flag: &str) -> Result<String> {
    let output = machine.run(binary, &[flag], COMMAND_TIMEOUT).await?;
    if !output.success() {
        return Err(Error::failed(format!(
            "`{binary} {flag}` failed: {}",
            output.stderr.trim()
        )));
    }
    Ok(output.stdout)
}

/// Returns the keys and values of a sysctl file (sysctl.d(5)). Every key is returned with dots as
/// separators. A glob is returned as written, and therefore equals no key.
pub(crate) fn assignments(text: &str) -> impl Iterator<Item = (String, &str)> {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| {
            let (key, value) = line.split_once('=')?;
            Some((canonical_key(key), value.split_whitespace().next()?))
        })
}

fn canonical_key(key: &str) -> String {
    let key = key.trim_start_matches('-').trim().trim_start_matches('/');
    let first_separator = key.chars().find(|c| matches!(c, '.' | '/'));
    let key = if first_separator == Some('/') {
        swap_sysctl_separators(key)
    } else {
        key.to_owned()
    };
    // Both names refer to the same setting in the kernel.
    if key == "net.ipv4.conf.all.forwarding" {
        "net.ipv4.ip_forward".to_owned()
    } else {
        key
    }
}

/// Splits the output of `systemd-sysctl --cat-config` into paths and contents. Keeps the files that
/// systemd applies after `own_file`, which need not exist yet.
fn files_after<'a>(config: &'a str, own_file: &str) -> Vec<(&'a str, String)> {
    let mut files: Vec<(&str, String)> = Vec::new();
    for line in config.lines() {
        if let Some(path) = file_header(line) {
            files.push((path, String::new()));
        } else if let Some((_, text)) = files.last_mut() {
            text.push_str(line);
            text.push('\n');
        }
    }
    files.retain(|(path, _)| Path::new(path).file_name() > Path::new(own_file).file_name());
    files
}

/// Returns the path if the line starts a file. Ordinary comments can also start with a path.
fn file_header(line: &str) -> Option<&str> {
    let header = line.strip_prefix("# ")?;
    let path = header.split_once(" -> ").map_or(header, |(link, _)| link);
    let is_file = path.starts_with('/')
        && Path::new(path).parent()?.ends_with("sysctl.d")
        && Path::new(path).extension()? == "conf";
    is_file.then_some(path)
}

/// Reports each sysctl whose last assignment in `files` differs from the desired value.
fn sysctl_overrides(
    files: &[(&str, String)],
    sysctls: &[(String, String)],
) -> Vec<PreflightFinding> {
    let assigned: Vec<(&str, String, &str)> = files
        .iter()
        .flat_map(|(path, text)| assignments(text).map(move |(key, value)| (*path, key, value)))
        .collect();
    sysctls
        .iter()
        .filter_map(|(key, desired)| {
            let (path, _, value) = assigned.iter().rfind(|(_, name, _)| name == key)?;
            (*value != desired.as_str()).then(|| {
                PreflightFinding::warn(
                    PreflightCheck::BootSettings,
                    format!(
                        "{path} will set {key} to {value} at the next boot, but the node requires \
                         {desired}"
                    ),
                    format!("remove the setting from {path}, or change its value to {desired}"),
                )
            })
        })
        .collect()
}

fn is_ufw_enabled(config: &str) -> bool {
    config
        .lines()
        .filter_map(|line| line.trim().strip_prefix("ENABLED="))
        .any(|value| value.trim_matches(['"', '\'']).eq_ignore_ascii_case("yes"))
}

/// Reports a line of `modprobe --showconfig` that keeps systemd-modules-load from loading `module`.
/// An `install` command with `--ignore-install` loads the module itself (modprobe.d(5)).
fn module_override(config: &str, module: &str) -> Option<PreflightFinding> {
    let line = config.lines().find(|line| {
        let mut words = line.split_whitespace();
        matches!(words.next(), Some("blacklist" | "install"))
            && words.next() == Some(module)
            && !words.any(|word| word == "--ignore-install")
    })?;
    Some(PreflightFinding::warn(
        PreflightCheck::BootSettings,
        format!(
            "the kernel module {module} will not be loaded at the next boot, because the modprobe \
             configuration contains `{}`",
            line.trim()
        ),
        "remove the entry from its file in /etc/modprobe.d or /usr/lib/modprobe.d, or from the \
         kernel command line",
    ))
}

/// Reports if the output of `NetworkManager --print-config` no longer excludes the pod interfaces.
fn network_manager_override(config: &str) -> Option<PreflightFinding> {
    let is_excluded = config.lines().any(|line| {
        line.starts_with("unmanaged-devices") && line.contains("interface-name:flannel*")
    });
    (!is_excluded).then(|| {
        PreflightFinding::warn(
            PreflightCheck::BootSettings,
            format!(
                "NetworkManager can change the interfaces of the pod network, because another file \
                 overrides `unmanaged-devices` from {NETWORK_MANAGER_DROP_IN}"
            ),
            "in the other file in /etc/NetworkManager/conf.d, replace `unmanaged-devices=` with \
             `unmanaged-devices+=`",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overrides(config: &str) -> Vec<String> {
        let files = files_after(config, "/etc/sysctl.d/90-smartup.conf");
        let desired = [("net.ipv4.ip_forward".to_owned(), "1".to_owned())];
        sysctl_overrides(&files, &desired)
            .into_iter()
            .map(|finding| finding.message)
            .collect()
    }

    #[test]
    fn every_spelling_of_a_key_in_a_later_file_is_an_override() {
        for line in [
            "net.ipv4.ip_forward=0",
            "net/ipv4/ip_forward = 0",
            "-net.ipv4.ip_forward = 0",
            "net.ipv4.conf.all.forwarding = 0",
        ] {
            let found = overrides(&format!("# /usr/lib/sysctl.d/99-x.conf\n{line}\n"));
            assert_eq!(found.len(), 1, "{line}");
            assert!(found[0].contains("/usr/lib/sysctl.d/99-x.conf"));
        }
    }

    #[test]
    fn only_the_last_assignment_after_the_own_file_counts() {
        for config in [
            "# /etc/sysctl.d/60-cis.conf\nnet.ipv4.ip_forward=0\n",
            "# /etc/sysctl.d/99-x.conf\n#net.ipv4.ip_forward=0\n; net.ipv4.ip_forward=0\n",
            "# /etc/sysctl.d/99-x.conf\nnet.ipv4.conf.*.forwarding=0\n-net.ipv4.ip_forward\n",
            "# /etc/sysctl.d/95-a.conf\nnet.ipv4.ip_forward=0\n\n\
             # /etc/sysctl.d/99-b.conf\nnet.ipv4.ip_forward=1\n",
        ] {
            assert!(overrides(config).is_empty(), "{config}");
        }
    }

    #[test]
    fn a_comment_with_a_path_starts_no_file() {
        let found = overrides(
            "# /etc/sysctl.d/99-sysctl.conf -> /etc/sysctl.conf\n\
             # /etc/sysctl.conf - system variables\n\
             # /usr/lib/sysctl.d/, /run/sysctl.d/, and /etc/sysctl.d/.\n\
             net.ipv4.ip_forward=0\n",
        );
        assert!(found[0].starts_with("/etc/sysctl.d/99-sysctl.conf "));
    }

    #[test]
    fn both_separators_can_name_a_vlan_interface() {
        let key = "net.ipv6.conf.eth0/100.accept_ra";
        assert_eq!(canonical_key(key), key);
        assert_eq!(canonical_key("net/ipv6/conf/eth0.100/accept_ra"), key);
    }

    #[test]
    fn ufw_counts_only_if_enabled() {
        assert!(is_ufw_enabled("# comment\nENABLED=yes\nLOGLEVEL=low\n"));
        assert!(!is_ufw_enabled("#ENABLED=yes\nENABLED=no\n"));
    }

    #[test]
    fn a_blocked_module_is_an_override() {
        let is_blocked = |config: &str| module_override(config, "overlay").is_some();
        assert!(is_blocked("blacklist overlay\n"));
        assert!(is_blocked("install overlay /bin/false\n"));
        assert!(!is_blocked(
            "blacklist overlay2\noptions overlay index=on\n"
        ));
        assert!(!is_blocked(
            "install overlay modprobe --ignore-install overlay\n"
        ));
    }

    #[test]
    fn network_manager_must_exclude_the_pod_interfaces() {
        let own = templates::k3s::NetworkManagerDropIn {}.render().unwrap();
        assert!(network_manager_override(&own).is_none());
        let other = "[keyfile]\nunmanaged-devices=interface-name:docker0\n";
        assert!(network_manager_override(other).is_some());
    }
}
