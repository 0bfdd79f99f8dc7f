//! Derives the config entries for replacing a host, and writes the new host to the cluster config.

use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use config::{ClusterSpec, HostSpec, SshHost};
use system::{Context as _, Error, FileSystem, Result};

use crate::config::input::{invalid_file, read_file};

/// The config entries of a host to remove and of the host that replaces it.
#[derive(Debug)]
pub(super) struct HostReplacement {
    pub old: HostSpec,
    pub new: HostSpec,
    /// True if the cluster config already lists the new host instead of the old host.
    pub is_written: bool,
}

impl HostReplacement {
    /// Builds the entries of the old and the new host. The cluster config must list exactly one of
    /// the two hosts. The unlisted host gets a copy of the listed entry.
    pub fn new(cluster: &ClusterSpec, old: &SshHost, new: &SshHost) -> Result<Self> {
        let listed = |host: &SshHost| cluster.hosts.iter().find(|h| h.host == *host);
        match (listed(old), listed(new)) {
            _ if old == new => Err(Error::invalid(format!("{old} cannot replace itself")).hint(
                "to reinstall a host, remove its node with `smartup remove -f FILE HOST`, then \
                 join the host again with `smartup apply -f FILE`",
            )),
            (Some(_), Some(_)) => Err(Error::invalid(format!(
                "the cluster config lists both {old} and {new}"
            ))
            .hint(format!(
                "delete the entry for {old}, and run the same command again. Even without that \
                 entry, {old} stays in the cluster until {new} has joined"
            ))),
            (Some(spec), None) if *spec != copy_entry(&spec.host, spec) => {
                let message = format!(
                    "cannot reuse the config entry of {old} for {new}: the entry sets nodeIp, \
                     hostKey or node-name, which differ for each host"
                );
                Err(Error::invalid(message).hint(format!(
                    "edit the entry manually to describe {new}, and run the same command again. \
                     Even after this edit, {old} stays in the cluster until {new} has joined"
                )))
            }
            (Some(spec), None) => Ok(Self {
                old: spec.clone(),
                new: copy_entry(new, spec),
                is_written: false,
            }),
            (None, Some(spec)) => Ok(Self {
                old: copy_entry(old, spec),
                new: spec.clone(),
                is_written: true,
            }),
            (None, None) => {
                let names: Vec<&str> = cluster.hosts.iter().map(|h| h.host.as_str()).collect();
                Err(
                    Error::invalid(format!("the cluster config lists neither {old} nor {new}"))
                        .hint(format!("use one of the listed hosts: {}", names.join(", "))),
                )
            }
        }
    }

    /// Adds the unlisted host to `cluster`, so that the spec contains both hosts during the join.
    /// Returns the names of the hosts to set up.
    ///
    /// With unicast VRRP, all API servers must add a new server as a peer. The old host is included
    /// only if `reconfigure_old` is true.
    pub fn add_to(&self, cluster: &mut ClusterSpec, reconfigure_old: bool) -> Vec<String> {
        let mut changing = vec![self.new.host.to_string()];
        changing.extend(reconfigure_old.then(|| self.old.host.to_string()));
        let missing = if self.is_written {
            &self.old
        } else {
            &self.new
        };

        if !cluster.unicast.is_empty() && self.new.runs_api() {
            let servers = cluster.api_servers().filter(|h| h.host != self.old.host);
            changing.extend(servers.map(|h| h.host.to_string()));
            let addresses = [&self.old, &self.new]
                .into_iter()
                .filter_map(HostSpec::addr);
            cluster.unicast.extend(addresses);
            cluster.unicast.sort_unstable();
            cluster.unicast.dedup();
        }

        cluster.hosts.push(missing.clone());
        changing
    }

    /// Returns the text of the cluster config with the old host replaced by the new host.
    pub fn edited_file(&self, path: &Path) -> Result<String> {
        let text = read_file(path)?;
        let edited = ClusterSpec::replace_host(
            &text,
            |name: &str| std::env::var(name).ok(),
            self.old.host.as_str(),
            &self.new.host,
        )
        .map_err(|problems| invalid_file(&path.display().to_string(), &problems))?;
        edited.ok_or_else(|| {
            Error::failed(format!(
                "{} no longer lists {}",
                path.display(),
                self.old.host
            ))
            .hint("review the recent changes to the file, and run the same command again")
        })
    }
}

/// Copies the entry of another host, without the address, host key and node name of that host.
fn copy_entry(host: &SshHost, spec: &HostSpec) -> HostSpec {
    let mut k3s_config = spec.k3s_config.clone();
    let mut env = spec.env.clone();
    k3s_config.remove("node-name");
    k3s_config.remove("node-ip");
    env.remove("K3S_NODE_NAME");

    HostSpec {
        k3s_config,
        env,
        host: host.clone(),
        node_ip: None,
        host_key: None,
        ..spec.clone()
    }
}

/// Replaces the cluster config atomically with `text`. Preserves the file mode and, if
/// permitted, the owner.
pub(super) fn write_file(path: &Path, text: &str) -> Result<()> {
    let message = format!("cannot write {}", path.display());
    let path = std::fs::canonicalize(path).context(&message)?;
    let meta = std::fs::metadata(&path).context(&message)?;

    FileSystem::local()
        .replace_file(&path, meta.mode() & 0o7777, |file| {
            use std::io::Write as _;
            let new = file.metadata()?;
            if (new.uid(), new.gid()) != (meta.uid(), meta.gid()) {
                // A user with write access to the file may lack the permission to change the owner.
                let _ = fchown(&*file, Some(meta.uid()), Some(meta.gid()));
            }
            file.write_all(text.as_bytes())
        })
        .context(&message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replacement(hosts: &str, old: &str, new: &str) -> Result<HostReplacement, String> {
        let text = format!("vip: 10.0.0.10\nhosts: [{{host: h1, role: server}}, {hosts}]");
        let cluster = ClusterSpec::parse(&text, |_| None).unwrap();
        HostReplacement::new(&cluster, &old.parse().unwrap(), &new.parse().unwrap())
            .map_err(|e| format!("{}; {}", e.chain(), e.hint.unwrap_or_default()))
    }

    #[test]
    fn the_unlisted_host_inherits_the_listed_entry() {
        let listed = "{host: h2, role: agent, labels: {disk: ssd}, ssh: {user: admin}}";
        let first_run = replacement(listed, "h2", "h9").unwrap();
        assert_eq!(first_run.new.attributes, first_run.old.attributes);
        assert_eq!(first_run.new.ssh, first_run.old.ssh);
        assert!(!first_run.is_written);
        // Simulate a second run after the config was updated.
        let second_run = replacement(&listed.replace("h2", "h9"), "h2", "h9").unwrap();
        assert_eq!(
            (&second_run.old, &second_run.new),
            (&first_run.old, &first_run.new)
        );
        assert!(second_run.is_written);
    }

    #[test]
    fn host_specific_settings_are_not_inherited() {
        let e = replacement("{host: h2, role: agent, nodeIp: 10.0.0.2}", "h2", "h9").unwrap_err();
        assert!(e.contains("nodeIp") && e.contains("describe h9"), "{e}");
        // The user has already edited the entry for the new host.
        let own = "{host: h9, role: agent, nodeIp: 10.0.0.9}";
        assert_eq!(replacement(own, "h2", "h9").unwrap().old.node_ip, None);

        let both = "{host: h2, role: agent}, {host: h9, role: agent}";
        assert!(
            replacement(both, "h2", "h9")
                .unwrap_err()
                .contains("delete the entry for h2")
        );
        let e = replacement("{host: h3, role: agent}", "h2", "h9").unwrap_err();
        assert!(
            e.contains("neither h2 nor h9") && e.contains("h1, h3"),
            "{e}"
        );
        assert!(replacement(both, "h2", "h2").is_err());
    }

    #[test]
    fn unicast_vrrp_reconfigures_all_servers_for_a_new_peer() {
        let text = |top: &str| {
            format!(
                "vip: 10.0.0.10\n{top}hosts: [{{host: 10.0.0.1, role: server}}, {{host: 10.0.0.2, role: server}}]"
            )
        };
        let add = |top: &str, reconfigure_old: bool| {
            let mut cluster = ClusterSpec::parse(&text(top), |_| None).unwrap();
            let [old, new] = ["10.0.0.2", "10.0.0.3"].map(|h| h.parse().unwrap());
            let replacement = HostReplacement::new(&cluster, &old, &new).unwrap();
            let changing = replacement.add_to(&mut cluster, reconfigure_old);
            (
                changing.join(" "),
                cluster.unicast.len(),
                cluster.hosts.len(),
            )
        };
        assert_eq!(add("", false), ("10.0.0.3".into(), 0, 3));
        let unicast = "vrrp: {unicast: true}\n";
        let with_old = "10.0.0.3 10.0.0.2 10.0.0.1";
        assert_eq!(add(unicast, true), (with_old.into(), 3, 3));
        let without_old = "10.0.0.3 10.0.0.1";
        assert_eq!(add(unicast, false), (without_old.into(), 3, 3));
    }
}
