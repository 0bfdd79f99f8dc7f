//! The kernel, the packages and other properties of the operating system.

pub(crate) mod checks;
pub(crate) mod facts;
pub(crate) mod host_root;
pub(crate) mod image_host;
pub(crate) mod kernel;
pub(crate) mod package_step;
pub(crate) mod packages;
pub(crate) mod selinux;
