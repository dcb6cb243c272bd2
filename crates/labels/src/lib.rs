//! Reads the Weave Net labels and options of Docker's objects.

pub mod container_files;
pub mod data;
pub mod endpoint_config;
pub mod fixed_ip;
mod images;
mod images_by_id;
pub mod keys;
pub mod service_labels;
pub mod starting;
pub mod unstarted_tasks;
pub mod workloads;
