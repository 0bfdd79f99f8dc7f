//! The steps for files, packages, units and kernel settings.

pub(crate) mod directories;
pub(crate) mod file;
pub(crate) mod install;
pub(crate) mod kernel;
pub(crate) mod package;
pub(crate) mod restore_file;
pub(crate) mod symlink;
pub(crate) mod unit;
