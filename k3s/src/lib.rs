//! k3s on a host: its binary, unit and environment, how it is started and when it is ready, and how
//! all of it is undone.

mod addons;
mod adopted;
mod api;
mod api_certificate;
mod api_error;
mod binary;
mod bootstrap_token;
mod certificates;
mod cluster_network;
mod cluster_settings;
mod cni;
mod config;
mod config_plan;
mod connector;
mod control_groups;
mod crash_loop;
mod credentials;
mod delete_node;
mod deprecated_apis;
mod diagnose;
mod discovery;
mod drain;
mod env_file;
mod etcd;
mod etcd_downgrade;
mod etcd_join;
mod etcd_timing_probe;
mod flags;
#[cfg(fuzzing)]
pub mod fuzzing;
mod hand_back;
mod host_ports;
mod images;
mod installation;
mod joining_servers;
mod kept_settings;
mod lease;
mod node_addresses;
mod node_attributes;
mod node_health;
mod node_patch;
mod own_flags;
mod packet_filter;
pub mod paths;
mod pod_routes;
mod preflight;
mod probe;
mod quorum;
mod ready;
mod release_channels;
mod remove;
mod removed_arguments;
mod resolver;
mod restart;
pub mod restore;
mod role_flags;
mod secrets_encryption;
mod server_api;
mod settings;
mod shared_files;
mod skew;
mod snapshot;
mod snapshot_file;
mod startup_watch;
mod steps;
mod token_rotation;
mod unit;
mod upgrade;
mod upgrade_path;
mod volumes;

pub use addons::{Addon, AddonWarning, clear_addon_checksum, delete_addon, list_addons};
pub use adopted::adoption_required;
pub use api::{JoinAnswer, JoinTarget};
pub use api_certificate::serves_address;
pub use api_error::{api_failure, describe_api_error, is_transient};
pub use binary::{
    checksum_of, download_source, fetched_source, forget_download, host_binary, source_program,
    source_version, version_of,
};
pub use bootstrap_token::{create_bootstrap_token, revoke_bootstrap_tokens};
pub use certificates::{
    RenewableCertificates, StoredCertificate, note_renewal, read_certificates,
    vital_certificates_end,
};
pub use cluster_network::ClusterNetwork;
pub use cluster_settings::{ClusterSettings, SettingDifference};
pub use cni::{installed_cni, reports_missing_cni};
pub use config::{
    EffectiveSettings, SettingSource, SettingSources, read_drop_in, reported_settings,
};
pub use config_plan::{configured_node_ips, planned_installation};
pub use connector::{ApiService, client_builder, client_with_connector};
pub use control_groups::control_groups;
pub use credentials::{erase_credentials, known_tokens, stop_all_units};
pub use delete_node::{NodeDeletion, delete_node, delete_node_with_password};
pub use diagnose::{StartFailure, diagnose_log};
pub use drain::{
    CORDON, CordonOwner, DrainObstacles, DrainOptions, DrainProgress, DrainResult, DrainRules,
    DrainSession, PodName, SkipReason, cordon_node, drain_node, dry_run_evictions, find_obstacles,
    is_cordoned, is_cordoned_for, lift_cordon, preview_drain, release_cordon, uncordon_for,
    uncordon_node,
};
pub use env_file::EnvFile;
pub use etcd::{
    EtcdClient, EtcdError, Member, MemberHealth, MemberId, MemberRemoval, MemberState,
    etcd_members, etcd_members_patiently,
};
pub use etcd_timing_probe::measure_etcd_timing;
pub use flags::K3sFlags;
pub use hand_back::HandBack;
pub use host_ports::{HostPortsStep, LostHostPorts, lost_host_ports};
pub use images::{ImageArchive, ImageSources, ImagesStep};
pub use installation::{DropIn, ENV_FILE, Installation, Origin, effective_settings, node_name};
pub use joining_servers::{admit_servers, watch_joining_servers};
pub use kept_settings::KeptSetting;
pub use lease::{ClusterLease, LeaseHolder, OperationWatch};
pub use node_addresses::{list_node_addresses, watch_node_addresses};
pub use node_attributes::{changes_of_a_new_node, set_attributes};
pub use node_health::MIN_UPTIME;
pub use node_patch::patch_node;
pub use pod_routes::PodRoutes;
pub use preflight::{
    ClusterPreflight, check_etcd_access, check_fsync, cluster_preflight, other_role_error,
    preflight,
};
pub use probe::ApiProbe;
pub use quorum::{Quorum, no_space_error};
pub use ready::{ClusterApi, NodeInfo, api_client, check_api, list_nodes};
pub use release_channels::ReleaseChannels;
pub use remove::undo_k3s;
pub use restart::{outage_restart_plan, restart_plan};
pub use role_flags::{check_agent_files, flags_of_the_other_role, unknown_flags};
pub use secrets_encryption::{
    SecretsEncryption, StoredSecrets, check_secrets_encryption, enable_secrets_encryption,
    encrypt_stored_secrets, generate_secrets_key, prepare_secrets_encryption, prepared_key,
    secrets_encryption_step,
};
pub use settings::K3sSettings;
pub use skew::{ComparableVersion, RunningNode};
pub use snapshot::{EtcdSnapshot, SnapshotName, list_snapshots, save_snapshot, snapshot_folder};
pub use snapshot_file::SnapshotFile;
pub use steps::{AGENT_TOKEN, K3sSteps, may_depart, may_stop_here, plan};
pub use token_rotation::{rotate_token, token_step};
pub use upgrade::{
    K3sUpgrade, another_version, ask_patiently, check_joiner_version, version_to_upgrade,
};
pub use upgrade_path::{UpgradeLeg, plan_upgrade_path};
pub use volumes::volumes_on;
