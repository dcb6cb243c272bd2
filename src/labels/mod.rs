//! Reads what the labels and options of Docker's objects ask of Weave Net's features.

mod container_files;
mod images;
pub(crate) mod keys;
pub(crate) mod workloads;
