//! Reads the Weave Net labels and options of Docker's objects.

pub(crate) mod container_files;
pub(crate) mod endpoint_config;
pub(crate) mod fixed_ip;
mod images;
pub(crate) mod keys;
pub(crate) mod starting;
pub(crate) mod unstarted_tasks;
pub(crate) mod workloads;
