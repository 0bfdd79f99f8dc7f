//! The steps of a restore from a snapshot of etcd: one server becomes a cluster of one with the
//! snapshot's data; the others lose theirs, which is set aside, and join it. The [`RestoreMarker`]
//! tells how far a host has come, so that a run that was cut off is continued.

mod archive_data;
mod cluster_reset;
mod progress_marker;
mod rejoin_drop_in;
mod restore_env;
mod stop_unit;
mod trial;

pub use archive_data::ArchiveDataStep;
pub use cluster_reset::{ClusterResetStep, check_server_flag, old_data};
pub use progress_marker::{RestoreMarker, RestoreStage, WriteMarkerStep};
pub use rejoin_drop_in::{remove_rejoin_drop_in, write_rejoin_drop_in};
pub use restore_env::restore_env_step;
pub use stop_unit::StopUnitStep;
pub use trial::try_snapshot;
