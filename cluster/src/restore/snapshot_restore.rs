//! Selects how a snapshot is restored: on this server, on an existing cluster, or on new hosts.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use config::file::HostSpec;
use config::{JoinToken, NodeName};
use host::age;
use host::snapshot::FoundSnapshot;
use host::snapshot::store::StoredName;
use jiff::Timestamp;
use k3s_safety::restore::OtherMembers;
use remote::protocol::WireSecret;
use system::{Context as _, Error, FileKind, LocalFile, Result};

use crate::apply::setup::set_up_hosts;
use crate::config::input::read_secret;
use crate::console::{Console, ProgressOptions};
use crate::hosts::deployment::{Deployment, Goal};
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::set::HostSet;
use crate::restore::cluster_restore::ClusterRestore;
use crate::restore::restore_plan::{
    RestoreCandidate, RestorePlan, RestoreTarget, check_origin, describe_loss, reported_state,
};
use crate::restore::stored_snapshots::fetch_stored;

#[derive(Debug)]
pub struct SnapshotRestore {
    /// The name of a snapshot on a server or in a backup target, or the path of a file on a server.
    pub snapshot: String,
    /// The age identity file that decrypts the snapshot or its server token.
    pub identity: Option<PathBuf>,
    /// The permanently lost hosts that the restore leaves out, by their names in cluster.yaml.
    pub without: Vec<String>,
    pub allow_other_cluster: bool,
    /// If true, the restore starts without a confirmation prompt.
    pub confirmed: bool,
    /// The maximum time to wait for each host during the restore.
    pub timeout: Duration,
    /// The options for the progress display while the restore sets up new hosts.
    pub progress: ProgressOptions,
}

/// A snapshot from a backup target, decrypted on the workstation.
pub struct FetchedSnapshot {
    pub path: PathBuf,
    /// The server token that was valid when the snapshot was taken.
    pub token: JoinToken,
    /// The time at which the snapshot was taken.
    pub taken: Timestamp,
}

impl SnapshotRestore {
    /// Restores the hosts, and returns the changes. `token` is the server token of the snapshot. A
    /// local run also returns the steps that the user must run on the other nodes.
    ///
    /// # Errors
    /// Fails if a check or a host fails, or if the user declines.
    pub async fn run(&self, hosts: &dyn HostSet, token: Option<JoinToken>) -> Result<Vec<String>> {
        if let Some(config) = hosts.config()
            && let Ok(name) = self.snapshot.parse::<StoredName>()
        {
            return Box::pin(self.restore_stored(config.clone(), &name, token.as_ref())).await;
        }

        let source = SnapshotSource {
            path: &self.snapshot,
            token,
            created: None,
            on_new_hosts: false,
        };
        self.restore_all(hosts, source).await
    }

    /// Decrypts the server token that is stored with the snapshot. Returns `None` if `--identity`
    /// is not set or if no snapshot was found.
    fn decrypt_token(&self, found: Option<&FoundSnapshot>) -> Result<Option<JoinToken>> {
        let (Some(path), Some(found)) = (&self.identity, found) else {
            return Ok(None);
        };
        let Some(encrypted) = &found.encrypted_token else {
            return Err(Error::invalid(format!(
                "no encrypted copy of the server token found for the snapshot {}",
                found.snapshot.path.display()
            ))
            .hint(
                "omit --identity, or copy the encrypted server token (NAME.token.age) to the \
                directory of the snapshot",
            ));
        };

        let identities = age::AgeIdentity::parse_all(&read_secret(path, "identities")?)?;
        let encrypted = BASE64_STANDARD
            .decode(encrypted)
            .context("cannot decode the encrypted token")?;

        Ok(Some(JoinToken::parse(&String::from_utf8_lossy(
            &age::decrypt(&encrypted, &identities)?,
        ))?))
    }

    /// Returns the snapshot that `plan` restores, after checking that the snapshot belongs to this
    /// cluster and matches the settings of the servers. Skips the first check for new hosts and
    /// with `--allow-other-cluster`.
    fn checked_snapshot<'a>(
        &self,
        hosts: &'a [RestoreCandidate],
        plan: &RestorePlan,
        on_new_hosts: bool,
    ) -> Result<&'a FoundSnapshot> {
        let server = reported_state(hosts, plan.first);
        let (server, found) = (server.and_then(|server| Some((server, server.found.as_ref()?))))
            .ok_or_else(|| Error::failed("no server has the snapshot"))?;
        if !self.allow_other_cluster && !on_new_hosts {
            check_origin(server, found)?;
        }
        let others = plan.rejoin.iter().filter_map(|n| reported_state(hosts, *n));
        for state in others.chain([server]) {
            found.check_settings(state)?;
        }
        Ok(found)
    }

    /// Restores the whole cluster from a snapshot in a backup target. The hosts can be new and
    /// empty.
    async fn restore_stored(
        &self,
        remote: RemoteHosts,
        name: &StoredName,
        expected_token: Option<&JoinToken>,
    ) -> Result<Vec<String>> {
        let identity = self.identity.as_ref().ok_or_else(|| {
            Error::invalid("a private key is required to decrypt a snapshot from a backup target")
                .hint(
                    "pass `--identity FILE` with the age private key for one of the public keys in \
                 `snapshots.recipients`",
                )
        })?;
        let identities = age::AgeIdentity::parse_all(&read_secret(identity, "identities")?)?;

        let hosts = ClusterRestore::examine(&remote, &self.snapshot, self.allow_other_cluster)
            .await?
            .candidates;
        let target = RestoreTarget::choose(&hosts)?;
        let server = remote.cluster.hosts[target.server].clone();

        let saved_at = name.taken.strftime("%Y-%m-%d %H:%M:%S UTC");
        let plan = if target.is_new {
            format!(
                "{}: create a new cluster from the snapshot of {saved_at}, then join the other hosts in \
                 the cluster config",
                server.host
            )
        } else {
            format!(
                "{}: copy the snapshot of {saved_at} to this server, then restore the cluster",
                server.host
            )
        };
        if remote.is_dry_run() {
            return Ok(vec![plan]);
        }

        if target.is_new && !self.confirmed {
            remote.console.require_confirmation(
                &prompt_target::config(&remote.file),
                &format!("Planned changes:\n  {plan}\n"),
            )?;
        }

        // Handle signals so that an interrupted restore leaves no decrypted snapshot on disk.
        let stop = remote.console.stop_token()?;
        let restore = async {
            // Dropping `opened` deletes the file.
            let opened = fetch_stored(&remote, name, &identities).await?;
            if expected_token.is_some_and(|token| token.password() != opened.token.password()) {
                return Err(Error::refused(format!(
                    "the token in --token-file does not match the server token of snapshot {name}"
                ))
                .hint(
                    "check the snapshot name, and use the server token that the cluster had \
                    when the snapshot was saved",
                ));
            }

            let fetched = FetchedSnapshot {
                path: opened.path.clone(),
                token: opened.token.clone(),
                taken: name.taken,
            };
            if target.is_new {
                self.restore_on_new(remote, &server, &fetched).await
            } else {
                self.restore_fetched(&remote, &server, &fetched, false)
                    .await
            }
        };

        tokio::select! {
            done = restore => done,
            () = stop.cancelled() => Err(Error::failed("the restore was interrupted")
                .hint("run the same command again to resume. If you are restoring onto new hosts, \
                    also pass --allow-other-cluster")),
        }
    }

    /// Copies a downloaded snapshot to `server`, restores the existing cluster from the copy, and
    /// then deletes the copy.
    async fn restore_fetched(
        &self,
        remote: &RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
        on_new_hosts: bool,
    ) -> Result<Vec<String>> {
        let file = LocalFile::read(&fetched.path, FileKind::Snapshot)?;
        let notice = format!("{}: uploading the snapshot", server.host);
        remote.console.notice(&notice);
        remote.upload(server, &file).await?;

        let path = file.remote_path();
        let source = SnapshotSource {
            path: &path,
            token: Some(fetched.token.clone()),
            created: Some(fetched.taken),
            on_new_hosts,
        };
        let done = self.restore_all(remote, source).await;
        let removed = remote.remove_upload(server, &file).await;
        done.and_then(|done| removed.map(|()| done))
    }

    /// Creates a cluster on new hosts and restores a downloaded snapshot into that cluster.
    /// `server` creates the cluster. Returns the changes.
    ///
    /// # Errors
    /// Fails if the setup or the restore fails on a host.
    pub async fn restore_on_new(
        &self,
        remote: RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
    ) -> Result<Vec<String>> {
        let mut remote = Deployment::new(remote, Goal::Hosts)?;
        let all = std::mem::replace(&mut remote.cluster.hosts, vec![server.clone()]);
        remote.token = Some(WireSecret(fetched.token.password().to_owned()));
        set_up_hosts(&remote, &[], self.progress).await?;
        remote.cluster.hosts = all;
        let mut done = self.restore_fetched(&remote, server, fetched, true).await?;

        // The snapshot determines whether Secrets are encrypted, so the config must not require that.
        remote.cluster.secrets_encryption = Some(false);
        set_up_hosts(&remote, &[], self.progress).await?;
        done.push("the other hosts joined the restored cluster".into());
        Ok(done)
    }

    /// Restores the hosts from a snapshot file that is already on a server.
    async fn restore_all(
        &self,
        remote: &dyn HostSet,
        source: SnapshotSource<'_>,
    ) -> Result<Vec<String>> {
        let replaces_ca = self.allow_other_cluster || source.on_new_hosts;
        let mut restore = ClusterRestore::examine(remote, source.path, replaces_ca).await?;

        let mut states = restore.candidates.iter().flat_map(|host| &host.state);
        let token = match source.token {
            Some(token) => Some(token),
            None => self.decrypt_token(states.find_map(|state| state.found.as_ref()))?,
        };
        if let Some(token) = &token {
            restore.try_token(token).await;
        }

        let mut plan = restore.plan(&self.without)?;
        if source.on_new_hosts {
            // The setup that follows the restore reports the unreachable agent nodes.
            plan.missed.clear();
        }
        let found = self.checked_snapshot(&restore.candidates, &plan, source.on_new_hosts)?;

        let mut lines = Vec::new();
        if remote.is_dry_run() {
            if remote.is_local()
                && let Some(state) = reported_state(&restore.candidates, plan.first)
            {
                lines.push(stop_instruction(&state.others));
            }
        } else {
            let created = source.created.unwrap_or(found.snapshot.created);
            let mut loss = describe_loss(created, Timestamp::now()).to_string();

            let stale = plan.stale_nodes(&restore.candidates);
            if !stale.is_empty() {
                let names: Vec<&str> = stale.iter().map(NodeName::as_str).collect();
                loss = format!(
                    "{loss}, and the Nodes of the hosts that are not set up ({})",
                    names.join(", ")
                );
            }

            let confirmed = self.confirmed || source.on_new_hosts;
            confirm_restore(
                &*remote.console,
                &prompt_target::hosts(remote),
                confirmed,
                &plan,
                &loss,
            )?;
        }

        lines.extend(restore.run(&plan, token.as_ref(), self.timeout).await?);

        lines.extend(
            remote
                .is_local()
                .then(|| rejoin_instruction(token.is_some())),
        );
        Ok(lines)
    }
}

/// Returns the step that precedes a local restore.
fn stop_instruction(others: &OtherMembers) -> String {
    let servers = match others {
        OtherMembers::Running(names) => format!("the other servers ({})", names.join(", ")),
        _ => "all other running servers".to_owned(),
    };
    format!("Before the restore, run `smartup snapshot stop` on {servers}.")
}

/// Returns the steps that follow a local restore.
fn rejoin_instruction(has_token: bool) -> String {
    format!(
        "After the restore, run `smartup snapshot rejoin` on the other servers, one at a time, \
         and then on each agent node.{}",
        if has_token {
            "\nIf the server token has changed, run `smartup token create --role ROLE` on this server, and \
             pass the join token with `--join-token-file FILE`."
        } else {
            ""
        }
    )
}

/// The snapshot file on a server from which a cluster is restored.
struct SnapshotSource<'a> {
    /// The name or the path of the snapshot on the server.
    path: &'a str,
    token: Option<JoinToken>,
    /// The time at which the snapshot was originally taken. `None` unless the file on the server is
    /// an uploaded copy.
    created: Option<Timestamp>,
    /// True if this command created the cluster that is restored.
    on_new_hosts: bool,
}

/// Prompts for confirmation of a restore that discards the data described by `loss`. Skips the
/// prompt if `yes` is true or if the run resumes a restore and deletes no Node. Fails if stdin is
/// not a terminal, with `Refused` if the cluster is healthy.
fn confirm_restore(
    console: &dyn Console,
    target: &str,
    yes: bool,
    plan: &RestorePlan,
    loss: &str,
) -> Result<()> {
    if yes || (plan.resumes && plan.not_set_up.is_empty()) {
        return Ok(());
    }

    let healthy = plan.healthy;
    if console.require_interactive().is_err() {
        return Err(match healthy {
            Some(quorum) => Error::refused(format!(
                "refusing to restore a healthy cluster ({quorum}): a restore discards {loss}"
            ))
            .hint("pass `--yes` to restore the snapshot anyway"),
            None => Error::invalid(format!(
                "confirmation required, but stdin is not a terminal: a restore discards {loss}"
            ))
            .hint("pass `--yes` to skip the confirmation prompt"),
        });
    }

    if console.confirm(
        target,
        &format!(
            "{}This restore discards {loss}.\n",
            healthy.map_or_default(|quorum| format!("The cluster is healthy ({quorum}).\n"))
        ),
    )? {
        Ok(())
    } else {
        Err(Error::failed("canceled: nothing was restored"))
    }
}
