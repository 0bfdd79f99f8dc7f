//! Package builds and live patches, with their impact.

pub(crate) mod impact;
pub(crate) mod item;
pub(crate) mod k3s_update;
pub(crate) mod matching;
pub(crate) mod package;
