//! The steps that restore a cluster from an etcd snapshot.
//!
//! One server is reset to a single-member cluster with the data of the snapshot. The other servers
//! archive their etcd data and join that server. The [`RestoreMarker`] records the progress of each
//! host, so that an interrupted restore can be resumed.

mod archive_data;
mod cluster_reset;
mod progress_marker;
mod rejoin_drop_in;
mod restore_env;
mod stop_unit;
mod test_restore;

pub use archive_data::ArchiveDataStep;
pub use cluster_reset::{ClusterResetStep, check_server_flag, old_data};
pub use progress_marker::{RestoreMarker, RestoreStage, WriteMarkerStep};
pub use rejoin_drop_in::{remove_rejoin_drop_in, write_rejoin_drop_in};
pub use restore_env::restore_env_step;
pub use stop_unit::StopUnitStep;
pub use test_restore::try_snapshot;
