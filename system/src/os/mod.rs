//! The routes, the package manager and other properties of the operating system.

pub(crate) mod facts;
pub(crate) mod image_host;
pub(crate) mod packages;
pub(crate) mod routes;
