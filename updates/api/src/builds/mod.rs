//! Package builds and live patches, with their impact and publication dates.

pub(crate) mod impact;
pub(crate) mod item;
pub(crate) mod k3s_update;
pub(crate) mod package;
pub(crate) mod publication_dates;
pub(crate) mod seen;
