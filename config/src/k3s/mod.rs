//! The version, the source and the settings of k3s.

pub(crate) mod config;
pub(crate) mod etcd_timing;
pub(crate) mod image_archive;
pub(crate) mod options;
pub(crate) mod release_reference;
pub(crate) mod source;
pub(crate) mod validation;
pub(crate) mod version;
