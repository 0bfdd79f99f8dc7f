//! Manages k3s on a host: installs the binary, the systemd unit and the environment file, starts
//! k3s, waits for readiness, and reverts these changes.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api;
mod config;
mod config_plan;
mod etcd;
mod fixed_paths;
#[cfg(test)]
mod format_tests;
#[cfg(fuzzing)]
pub mod fuzzing;
mod host_ports;
mod images;
mod install;
mod installation;
mod join_target;
mod k3s_host;
mod kept_settings;
pub mod paths;
mod removal;
pub mod restore;
mod secrets;
mod service;
mod settings;
mod upgrade;

pub use api::api_certificate::serves_address;
pub use api::client::{ClusterApi, api_client, check_api};
pub use api::delete_node::{
    NodeDeletion, delete_node, delete_node_password, delete_node_with_password,
};
pub use api::joining_servers::{admit_servers, watch_joining_servers};
pub use api::node_addresses::{list_node_addresses, node_addresses, watch_nodes};
pub use api::node_settings::reported_settings;
pub use api::probe::ApiProbe;
pub use config::cluster_network::ClusterNetwork;
pub use config::cluster_settings::{ClusterSettings, SettingDifference};
pub use config::env_file::{AGENT_TOKEN, EnvFile};
pub use config::flags::K3sFlags;
pub use config::{EffectiveSettings, SettingSource, SettingSources, read_drop_in};
pub use config_plan::role_flags::{check_agent_files, flags_of_the_other_role, unknown_flags};
pub use config_plan::{configured_node_ips, planned_installation};
pub use etcd::client::{
    etcd_members, etcd_members_for_display, etcd_members_via, local_etcd_client,
};
pub use etcd::local_member::{has_etcd_data, may_depart, may_stop_here};
pub use etcd::quota::no_space_error;
pub use etcd::snapshot::{
    EtcdSnapshot, SnapshotName, list_snapshots, save_snapshot, snapshot_directory,
};
pub use etcd::snapshot_file::SnapshotFile;
pub use etcd::timing_probe::measure_etcd_timing;
pub use fixed_paths::ENV_FILE;
pub use host_ports::{HostPortsStep, LostHostPorts, lost_host_ports};
pub use images::{ImageArchive, ImageSources, ImagesStep};
pub use install::adopted::adoption_required;
pub use install::binary::{
    BinaryStep, checksum_of, download_source, fetched_source, remove_download, source_binary,
    source_version, version_of,
};
pub use install::cgroups::check_cgroups;
pub use install::datastore::{examine_datastore, owns_data, remove_data_guard, starts_empty};
pub use install::preflight::{
    ClusterPreflight, check_data_mounts, check_etcd_access, check_fsync, cluster_preflight,
    other_role_error, preflight, silent_endpoint_warning,
};
pub use install::steps::{K3sSteps, plan};
pub use installation::{DropIn, Installation, Origin};
pub use join_target::{JoinResponse, JoinTarget, published_ca};
pub use k3s_host::{K3sHost, effective_settings, host_binary};
pub use kept_settings::KeptSetting;
pub use removal::credentials::{erase_credentials, known_tokens, stop_all_units};
pub use removal::handover::Handover;
pub use removal::mounts::{check_identity_storage, check_reset_storage};
pub use removal::pod_routes::PodRoutes;
pub use removal::remove::{check_k3s_record, undo_k3s, volumes_lost_by_reset};
pub use secrets::bootstrap_token::{create_bootstrap_token, revoke_bootstrap_tokens};
pub use secrets::certificates::{
    RenewableCertificates, StoredCertificate, read_certificates, record_unrenewed_certificates,
    vital_certificates_expiry,
};
pub use secrets::encryption::{ENCRYPTION_PROCEDURE, StoredSecrets, encrypts_secrets};
pub use secrets::token_rotation::{rotate_token, starts_with_token, token_step};
pub use service::diagnose::{StartFailure, diagnose_log};
pub use service::node_health::MIN_UPTIME;
pub use service::restart::{config_rollback_plans, outage_restart_plan, restart_plan};
pub use settings::cni::installed_cni;
pub use settings::desired::K3sSettings;
pub use settings::node_address::check_own_addresses;
pub use upgrade::host_upgrade::{
    K3sUpgrade, check_join_version, check_version_unchanged, retry_request, version_to_upgrade,
};
pub use upgrade::path::{UpgradeLeg, plan_upgrade_path};
pub use upgrade::release_channels::ReleaseChannels;
pub use upgrade::skew::RunningNode;
pub use upgrade::supported::check_version_supported;
