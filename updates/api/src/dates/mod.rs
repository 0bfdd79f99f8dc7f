//! The dates from which the delays of updates count, on one host and in the whole cluster.

pub(crate) mod publication_dates;
pub(crate) mod seen;
