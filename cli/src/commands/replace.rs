//! `smartup replace`: a new host comes into the cluster in the place of an old one.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::process::ExitCode;

use clap::Args;
use cluster::{ClusterSpec, HostSpec, Role, SshHost};
use engine::{Context as _, Error, Result};
use k3s::NodeInfo;
use lifecycle::job::host::HostInfo;
use lifecycle::job::removal::ForecastRemovals;
use serde::Serialize;

use super::apply::{preview_setup, set_up_hosts};
use super::leave::RemovalArgs;
use super::target::ConfigFileArgs;
use crate::cluster_nodes::{
    ask_node_name, find_working_server, identify_host, list_nodes, wait_until_ready,
};
use crate::host_removal::{DepartingHost, preview_reset, remove_host};
use crate::input::{invalid_file, read_file};
use crate::output::{self, OutputArgs, ProgressDisplay};
use crate::prompt_target;
use crate::remote::{ConnectArgs, RemoteHosts};

/// Replace a node with a new host
///
/// The new host inherits the old host's role, labels, taints and other settings from the cluster
/// config. When the new node is ready, smartup writes the new host to the config and removes the
/// old node like `smartup remove`. Run the command again to resume an interrupted replacement.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Replace node4 with node7
  smartup replace node4 node7

  # Preview the replacement of a host that is listed by IP address
  smartup replace 10.0.0.13 10.0.0.23 -f production.yaml --dry-run")]
pub struct ReplaceCommand {
    /// Host to remove, as listed in the cluster config
    old: SshHost,
    /// Host to add: a hostname, an IP address, or an alias from ~/.ssh/config
    new: SshHost,
    #[command(flatten)]
    config: ConfigFileArgs,
    #[command(flatten)]
    how: RemovalArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Serialize)]
struct ReplaceResult<'a> {
    old: &'a str,
    new: &'a str,
    changes: Vec<String>,
}

/// Two hosts of which one takes the other's place.
#[derive(Debug)]
struct HostReplacement {
    old: HostSpec,
    new: HostSpec,
    /// True if the file has the new one in the old one's place already.
    is_written: bool,
}

impl ReplaceCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.how.dry_run.enabled;
        let mut remote = RemoteHosts::load(&self.config.path(), &self.connect, !dry_run)?;
        let mut replacement = HostReplacement::new(&remote.cluster, &self.old, &self.new)?;
        if !replacement.is_written {
            // what cannot be written is said before anything is changed
            self.edited_file()?;
        }
        let involved = remote
            .cluster
            .servers()
            .chain([&replacement.old, &replacement.new]);
        let involved: BTreeMap<&str, _> = involved.map(|host| (host.host.as_str(), host)).collect();
        remote.survey(involved.into_values()).await?;
        let node = find_node(&remote, &replacement.old).await?;
        if let Some(node) = &node {
            replacement.old.role = node.role;
            remote.replaces = Some((node.name.clone(), self.how.removal_options()));
        }
        let tells_old = has_to_know_new(&remote, &replacement).await?;
        if dry_run {
            let changes = self.preview(remote, &replacement, node, tells_old, verbose);
            return self.output.print_dry_run(Box::pin(changes).await);
        }
        if !self.how.confirm.yes {
            output::require_consent(
                &prompt_target::config(&remote.file),
                &self.question(&replacement),
            )?;
        }
        if !replacement.is_written {
            // as it is: where that fails, nobody has joined in vain
            self.write_file(&read_file(&self.config.path())?)?;
        }
        let only = replacement.add_to(&mut remote.cluster, tells_old);
        let remote = remote.with_files()?;
        let done = self
            .replace(&remote, &replacement, node, &only, verbose)
            .await;
        let result = done.map(|changes| ReplaceResult {
            old: self.old.as_str(),
            new: self.new.as_str(),
            changes,
        });
        self.output
            .print(result, |result| result.changes.join("\n"))?;
        Ok(ExitCode::SUCCESS)
    }

    /// Runs the remaining checks, and returns the changes that the replacement would make.
    async fn preview(
        &self,
        mut remote: RemoteHosts,
        replacement: &HostReplacement,
        node: Option<NodeInfo>,
        tells_old: bool,
        verbose: u8,
    ) -> Result<Vec<String>> {
        let (old, new) = (&replacement.old, &replacement.new);
        let options = self.how.removal_options();
        let has_joined = ask_node_name(&remote, new).await.is_ok();
        let job = ForecastRemovals {
            nodes: node.into_iter().map(|node| node.name).collect(),
            joining: usize::from(new.role == Role::Server && !has_joined),
            force: options.force,
        };
        let only = replacement.add_to(&mut remote.cluster, tells_old);
        let remote = remote.with_files()?;
        let mut changes = preview_setup(&remote, &only, &self.output, verbose).await?;
        if !replacement.is_written {
            let file = remote.file.display();
            changes.push(format!("replace {} with {} in {file}", old.host, new.host));
        }
        let (server, _) = find_working_server(&remote).await?;
        for (name, forecast) in job.nodes.iter().zip(remote.call(server, &job).await?) {
            if let Some(refusal) = forecast.refusal {
                return Err(refusal.into());
            }
            changes.push(format!("drain and remove node {name}"));
        }
        let reachable = remote.check_reachable(old).await.is_ok().then_some(old);
        changes.extend(preview_reset(&remote, reachable, options).await?);
        Ok(changes)
    }

    fn question(&self, replacement: &HostReplacement) -> String {
        let path = self.config.path();
        let (old, new, file) = (&self.old, &self.new, path.display());
        let role = replacement.old.role;
        let written = if replacement.is_written {
            String::new()
        } else {
            format!("smartup also replaces {old} with {new} in {file}.\n")
        };
        format!(
            "This adds {new} to the cluster with the role {role}, and then removes {old}.\n\
             The local k3s data of {old} will be lost.\n{written}"
        )
    }

    async fn replace(
        &self,
        remote: &RemoteHosts,
        replacement: &HostReplacement,
        node: Option<NodeInfo>,
        only: &[String],
        verbose: u8,
    ) -> Result<Vec<String>> {
        let HostReplacement {
            old,
            new,
            is_written,
        } = replacement;
        set_up_hosts(remote, only, &self.output, verbose).await?;
        let new_node = ask_node_name(remote, new).await?;
        wait_until_ready(remote, std::slice::from_ref(&new_node)).await?;
        let mut done = vec![format!("{} joined the cluster", new.host)];
        if !is_written {
            self.write_file(&self.edited_file()?)?;
            done.push(format!(
                "replaced {} with {} in {}",
                old.host,
                new.host,
                self.config.path().display()
            ));
        }
        if node.as_ref().is_some_and(|node| new_node == node.name) {
            // The old Node was removed as stale, and the name now belongs to the new host.
            done.push(format!(
                "The old host {} was not cleaned up. Run `smartup reset --removed` on that host.",
                old.host
            ));
            return Ok(done);
        }
        let mut called = vec![old.host.to_string()];
        called.extend(node.map(|node| node.name));
        let departing = DepartingHost {
            name: old.host.to_string(),
            called,
            reached: remote.check_reachable(old).await.map(|()| old.clone()),
        };
        let progress = ProgressDisplay::start(self.output.events, verbose > 0, false);
        let how = self.how.removal_options();
        let removed = remove_host(remote, &departing, how, &progress.reporter()).await;
        progress.finish().await;
        done.extend(removed?);
        Ok(done)
    }

    /// Text of the file with the new host in the old one's place.
    fn edited_file(&self) -> Result<String> {
        let text = read_file(&self.config.path())?;
        let edited = ClusterSpec::replace_host(
            &text,
            |name: &str| std::env::var(name).ok(),
            self.old.as_str(),
            &self.new,
        )
        .map_err(|problems| invalid_file(&self.config.path().display().to_string(), &problems))?;
        edited.ok_or_else(|| {
            Error::failed(format!(
                "{} no longer lists {}",
                self.config.path().display(),
                self.old
            ))
            .hint("review the recent changes to the file, and run the same command again")
        })
    }

    /// Writes the file anew, whole or not at all; it keeps its mode, and its owner where that
    /// is allowed.
    fn write_file(&self, text: &str) -> Result<()> {
        let what = format!("cannot write {}", self.config.path().display());
        let path = std::fs::canonicalize(self.config.path()).context(&what)?;
        let meta = std::fs::metadata(&path).context(&what)?;
        engine::replace_file(&path, meta.mode() & 0o7777, |file| {
            use std::io::Write as _;
            let new = file.metadata()?;
            if (new.uid(), new.gid()) != (meta.uid(), meta.gid()) {
                // who may write the file may not always give it away
                let _ = fchown(&*file, Some(meta.uid()), Some(meta.gid()));
            }
            file.write_all(text.as_bytes())
        })
        .context(&what)
    }
}

impl HostReplacement {
    /// The two hosts, of which the file lists one; the other one gets its entry.
    fn new(cluster: &ClusterSpec, old: &SshHost, new: &SshHost) -> Result<Self> {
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
            (Some(spec), None) if *spec != with_entry_of(&spec.host, spec) => {
                let what = format!(
                    "cannot reuse the config entry of {old} for {new}: the entry sets nodeIp, \
                     hostKey or node-name, which differ for each host"
                );
                Err(Error::invalid(what).hint(format!(
                    "edit the entry manually to describe {new}, and run the same command again. \
                     Even after this edit, {old} stays in the cluster until {new} has joined"
                )))
            }
            (Some(spec), None) => Ok(Self {
                old: spec.clone(),
                new: with_entry_of(new, spec),
                is_written: false,
            }),
            (None, Some(spec)) => Ok(Self {
                old: with_entry_of(old, spec),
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

    /// Adds the host that the file does not list, so that both are known while one joins; answers
    /// the hosts that change then. Where VRRP is unicast, all servers have to know a new one, the
    /// old one if it `tells_old`.
    fn add_to(&self, cluster: &mut ClusterSpec, tells_old: bool) -> Vec<String> {
        let mut changing = vec![self.new.host.to_string()];
        changing.extend(tells_old.then(|| self.old.host.to_string()));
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
}

/// Copies the entry of another host, without the address, host key and node name of that host.
fn with_entry_of(host: &SshHost, spec: &HostSpec) -> HostSpec {
    let (mut k3s_config, mut env) = (spec.k3s_config.clone(), spec.env.clone());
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

/// True if the old host has to know the new one before that joins: where VRRP is unicast, a server
/// that does not would take the VIP as well.
///
/// # Errors
/// Refused when it has to, and cannot be told.
async fn has_to_know_new(remote: &RemoteHosts, replacement: &HostReplacement) -> Result<bool> {
    let HostReplacement { old, new, .. } = replacement;
    if remote.cluster.unicast.is_empty() || !old.runs_api() || !new.runs_api() {
        return Ok(false);
    }
    // run again: the new one has joined, and the old one may have left in part
    if let Ok(name) = ask_node_name(remote, new).await
        && list_nodes(remote).await?.iter().any(|n| name == n.name)
    {
        return Ok(false);
    }
    match identify_host(remote, old).await {
        Ok(identity) => Ok(identity.member.is_some()),
        Err(e) => Err(Error::refused(format!(
            "cannot add {} to the unicast VRRP peers of {}, so both servers would claim the VIP",
            new.host, old.host
        ))
        .because(e)
        .hint(format!(
            "if {0} is permanently lost: (1) run `smartup remove -f FILE {0}`, (2) replace {0} \
             with {1} in the cluster config, (3) run `smartup apply -f FILE`",
            old.host, new.host
        ))),
    }
}

/// The old host's node; None when it is not in the cluster any more.
///
/// # Errors
/// Refused when the old host is in another cluster; when it does not say what it is, and no node is
/// called like it.
async fn find_node(remote: &RemoteHosts, old: &HostSpec) -> Result<Option<NodeInfo>> {
    let nodes = list_nodes(remote).await?;
    let silence = match identify_host(remote, old).await {
        Ok(HostInfo {
            member: Some(member),
            ..
        }) => {
            let is_own = |node: &NodeInfo| member.node.as_ref().is_some_and(|n| *n == node.name);
            return Ok(nodes.into_iter().find(is_own));
        }
        // it has left; its node may still be there
        Ok(_) => None,
        Err(e) if remote.check_reachable(old).await.is_err() => Some(e),
        Err(e) => return Err(e),
    };
    let address = old.addr().map(|a| a.to_string());
    let of_name = nodes
        .iter()
        .find(|n| n.name.eq_ignore_ascii_case(old.host.as_str()));
    let node = of_name.or_else(|| nodes.iter().find(|n| Some(&n.address) == address.as_ref()));
    match (node, silence) {
        (None, Some(e)) => Err(Error::failed(format!(
            "cannot identify the node of {}: no node has this name or address, and the host is \
             unreachable",
            old.host
        ))
        .because(e)
        .hint(
            "replace the host manually: (1) if `smartup status -f FILE` lists the old node, run \
             `smartup remove -f FILE NODE`, (2) replace the old host with the new host in the \
             cluster config, (3) run `smartup apply -f FILE`",
        )),
        (node, _) => Ok(node.cloned()),
    }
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
    fn the_host_that_is_not_listed_gets_the_others_entry() {
        let listed = "{host: h2, role: agent, labels: {disk: ssd}, ssh: {user: admin}}";
        let begun = replacement(listed, "h2", "h9").unwrap();
        assert_eq!(begun.new.attributes, begun.old.attributes);
        assert_eq!(begun.new.ssh, begun.old.ssh);
        assert!(!begun.is_written);
        // run again after the file was written
        let again = replacement(&listed.replace("h2", "h9"), "h2", "h9").unwrap();
        assert_eq!((&again.old, &again.new), (&begun.old, &begun.new));
        assert!(again.is_written);
    }

    #[test]
    fn what_is_a_machines_own_is_not_handed_on() {
        let e = replacement("{host: h2, role: agent, nodeIp: 10.0.0.2}", "h2", "h9").unwrap_err();
        assert!(e.contains("nodeIp") && e.contains("describe h9"), "{e}");
        // written by the user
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
    fn all_servers_know_a_new_one_where_vrrp_is_unicast() {
        let text = |top: &str| {
            format!(
                "vip: 10.0.0.10\n{top}hosts: [{{host: 10.0.0.1, role: server}}, {{host: 10.0.0.2, role: server}}]"
            )
        };
        let add = |top: &str, tells_old: bool| {
            let mut cluster = ClusterSpec::parse(&text(top), |_| None).unwrap();
            let [old, new] = ["10.0.0.2", "10.0.0.3"].map(|h| h.parse().unwrap());
            let replacement = HostReplacement::new(&cluster, &old, &new).unwrap();
            let changing = replacement.add_to(&mut cluster, tells_old);
            (
                changing.join(" "),
                cluster.unicast.len(),
                cluster.hosts.len(),
            )
        };
        assert_eq!(add("", false), ("10.0.0.3".into(), 0, 3));
        let unicast = "vrrp: {unicast: true}\n";
        let told = "10.0.0.3 10.0.0.2 10.0.0.1";
        assert_eq!(add(unicast, true), (told.into(), 3, 3));
        let left = "10.0.0.3 10.0.0.1";
        assert_eq!(add(unicast, false), (left.into(), 3, 3));
    }
}
