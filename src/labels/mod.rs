//! Reads the Weave Net labels and options of Docker's objects.

pub(crate) mod container_files;
pub(crate) mod fixed_ip;
pub(crate) mod images;
pub(crate) mod keys;
pub(crate) mod unstarted_tasks;
pub(crate) mod workloads;
