//! Reads the key `snapshots`.

use std::num::NonZeroU16;
use std::path::PathBuf;

use serde_json::Value;

use super::keys::{config_keys, mapping_schema, mark_required, optional, read_mapping, required};
use super::table::{Located, ValueReader};
use super::tree::YamlNode;
use super::value::ConfigValue;
use crate::{AgeRecipient, BackupTarget, BackupUrl, HostKeyFingerprint, SnapshotSchedule, Timeout};

const TARGET_EXAMPLE: &str =
    "`{url: \"ssh://backup@nas/srv/snapshots\", keyFile: backup_key, hostKey: \"SHA256:…\"}`";

config_keys! {
    /// The keys of `snapshots`.
    struct SnapshotKeys {
        /// Public age keys (age1…) that encrypt uploaded snapshots and the server token saved with each
        /// snapshot. The keys must be all post-quantum or all classic. Required with targets. If unset,
        /// the token is saved unencrypted in a file that only root can read.
        recipients: Vec<AgeRecipient> = optional("recipients"),
        /// Interval between uploads to the backup targets. Defaults to 12h.
        every: Option<Located<Timeout>> = optional("every"),
        /// Number of snapshots to retain in each backup target. Defaults to 28.
        keep: Option<Located<NonZeroU16>> = optional("keep"),
        /// Backup targets outside the cluster to which the servers upload encrypted snapshots.
        targets: Vec<BackupTarget> = optional("targets"),
    }
}

config_keys! {
    /// A backup target: an SSH server or an S3 bucket.
    struct TargetKeys {
        /// Location of the backups: `ssh://USER@HOST:PORT/DIRECTORY` or `s3://ENDPOINT/BUCKET/PREFIX`.
        url: Option<BackupUrl> = required(
            "url",
            "set `url` to ssh://USER@HOST/DIRECTORY or s3://ENDPOINT/BUCKET/PREFIX",
        ),
        /// Path to a file that contains the SSH private key, or `ACCESS_KEY_ID:SECRET_ACCESS_KEY` for
        /// S3.
        key_file: Option<PathBuf> = optional("keyFile"),
        /// SHA256 fingerprint of the host key of the SSH server. Required for SSH targets.
        host_key: Option<HostKeyFingerprint> = optional("hostKey"),
        /// Region of the S3 bucket. Defaults to us-east-1.
        region: Option<String> = optional("region"),
    }
}

/// The parsed key `snapshots` of cluster.yaml: the age recipients and the upload schedule for etcd
/// snapshots.
#[derive(Default)]
pub(super) struct Snapshots {
    pub recipients: Vec<AgeRecipient>,
    /// The schedule for uploading etcd snapshots, or `None` if there are no backup targets.
    pub schedule: Option<SnapshotSchedule>,
}

impl ConfigValue for Snapshots {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = "`snapshots: {recipients: [age1…]}`";
        let at = node.at;
        let SnapshotKeys {
            recipients,
            every,
            keep,
            targets,
        } = read_mapping::<SnapshotKeys>(reader, node, key, example)?;

        if let Err(e) = AgeRecipient::check_same_type(&recipients) {
            reader.report_problem(at, e.to_string());
        }

        if targets.is_empty() {
            if let Some(at) = every.map(|e| e.at).or(keep.map(|k| k.at)) {
                reader.report_with_hint(
                    at,
                    "snapshots.every and snapshots.keep require snapshots.targets",
                    format!("add a backup target to `targets`, for example {TARGET_EXAMPLE}"),
                );
            }
            return Some(Self {
                recipients,
                schedule: None,
            });
        }

        if recipients.is_empty() {
            reader.report_with_hint(
                at,
                "snapshots.targets requires snapshots.recipients (an age public key)",
                "run `age-keygen`, and add the public key to `recipients`",
            );
        }

        let schedule = SnapshotSchedule {
            every: every.map_or(SnapshotSchedule::DEFAULT_INTERVAL, |e| e.value),
            keep: keep.map_or(SnapshotSchedule::DEFAULT_RETENTION, |k| k.value.get()),
            recipients: recipients.clone(),
            targets,
        };
        Some(Self {
            recipients,
            schedule: Some(schedule),
        })
    }

    fn schema() -> Value {
        mapping_schema::<SnapshotKeys>()
    }
}

impl ConfigValue for BackupTarget {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, _key: &'static str) -> Option<Self> {
        let at = node.at;
        let keys: TargetKeys = read_mapping(reader, node, "the backup target", TARGET_EXAMPLE)?;
        let url = keys.url?;

        let Some(key_file) = keys.key_file else {
            reader.report_with_hint(
                at,
                "missing required key 'keyFile' in the backup target",
                "set `keyFile` to a file that contains the SSH private key, or \
                 ACCESS_KEY_ID:SECRET_ACCESS_KEY for S3",
            );
            return None;
        };

        match &url {
            BackupUrl::Ssh { .. } if keys.host_key.is_none() => reader.report_with_hint(
                at,
                "an SSH backup target requires 'hostKey' to verify the identity of the server",
                "run `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the backup server to \
                 print the fingerprint",
            ),
            BackupUrl::Ssh { .. } if keys.region.is_some() => {
                reader.report_problem(at, "'region' is valid only for an S3 backup target");
            }
            BackupUrl::S3 { .. } if keys.host_key.is_some() => {
                reader.report_problem(at, "'hostKey' is valid only for an SSH backup target");
            }
            _ => {}
        }

        Some(Self {
            url,
            key_file,
            host_key: keys.host_key,
            region: keys.region,
        })
    }

    fn schema() -> Value {
        let mut schema = mapping_schema::<TargetKeys>();
        // The declaration is optional because `read` requires the key only if the URL is valid.
        mark_required(&mut schema, "keyFile");
        schema
    }
}
