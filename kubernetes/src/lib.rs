//! The clients for Kubernetes and etcd, and the operations that work on any cluster: drains, Leases
//! and changes of Nodes. This crate knows no installation of Kubernetes on a host.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api_error;
mod api_servers;
mod drain;
mod etcd;
mod kured;
mod lease;
mod listing;
mod node_attributes;
mod node_info;
mod node_patch;
mod object_client;
mod operation_lease;
mod pods;
pub mod route;
mod transport;
mod version;
mod volumes;

pub use api_error::{api_failure, describe_api_error, io_error_kinds, is_transient};
pub use api_servers::describe_outside_api_servers;
pub use drain::{
    ABANDONED_POD_INTERVAL, ADMISSION_UNCHECKED, Admission, CORDON, CordonOwner, DeploymentName,
    DrainFailure, DrainForecast, DrainObstacles, DrainOptions, DrainProgress, DrainResult,
    DrainRules, DrainSession, EvictionGate, Outage, OutageEnd, PodName, Rejection, ReleasedPods,
    Relief, SkipReason, SurgeStep, Surges, can_block_drain, check_replacements, clear_stale_cordon,
    controller_of, cordon_node, denied_replacements, drain_node, exclusive_claim, find_kept_pods,
    find_obstacles, fits_node, forecast_drains, forecast_outages, has_budget, has_stale_cordon,
    is_cordon_stale, is_cordoned_for, is_pod_finished, loses_data, may_move_to, may_run_on,
    parse_quantity, pod_ready_condition, pod_reports_ready, preview_drain, request_eviction,
    restore_abandoned_pods, restore_pods, uncordon_during_surge, uncordon_for,
};
pub use drain::{
    Interrupted, Loss, LossCause, RESTARTING_OWNERS, find_interruptions, find_running_jobs,
    forecast_losses, keeps_state_in_empty_dir, runs_to_completion,
};
pub use etcd::client::{
    CLIENT_PORT as ETCD_CLIENT_PORT, EtcdClient, HEALTH_TIMEOUT as ETCD_HEALTH_TIMEOUT,
    MemberRemoval,
};
pub use etcd::quorum::{self, Quorum};
pub use kured::{Kured, KuredLock, KuredObstacle, find_kured};
pub use lease::{ClusterLease, LeaseHolder, OperationWatch, displayed_time};
pub use node_attributes::{changes_of_a_new_node, set_attributes};
pub use node_info::{NodeInfo, Readiness, list_nodes};
pub use node_patch::patch_node;
pub use object_client::{ObjectClient, delete_if_present};
pub use operation_lease::OperationLease;
pub use pods::{list_pods, select_pods, summarize_pods};
pub use tower::BoxError;
pub use transport::bounded_body::{BoundedBody, MAX_RESPONSE_SIZE};
pub use transport::connector::{
    ApiUsage, Connector, Destination, NetworkConnector, PeerCertificate, ProbeClient, ServerTrust,
};
pub use transport::etcd_endpoint::{
    EtcdChange, EtcdCredentials, EtcdEndpoint, EtcdError, EtcdStatus,
};
pub use transport::etcd_member::{Member, MemberHealth, MemberId, MemberState, host_of};
pub use transport::host_network::HostNetworkConnector;
pub use transport::http_client;
pub use transport::kube_client::{
    ApiService, client_builder, client_with_connector, keepalive_client_builder,
};
pub use transport::proto as etcd_proto;
pub use transport::tls::{install_tls_provider, tls_provider};
pub use version::{is_other_distribution, is_version_at_least, parse_minor as minor_version};
pub use volumes::volumes_on;
