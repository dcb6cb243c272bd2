//! Reads what the labels and options of Docker's objects ask of Weave Net's features.

pub(crate) mod container_files;
pub(crate) mod fixed_ip;
mod images;
pub(crate) mod keys;
pub(crate) mod unstarted_tasks;
pub(crate) mod workloads;
