//! Reads what the labels and options of Docker's objects ask of Weave Net's features.

pub(crate) mod container_files;
mod images;
pub(crate) mod keys;
pub(crate) mod workloads;
