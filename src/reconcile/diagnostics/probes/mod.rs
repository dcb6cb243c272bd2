//! The observations that take more than a single query.

pub(super) mod addresses;
pub(super) mod docker_files;
pub(super) mod interfaces;
pub(super) mod listeners;
pub(super) mod paths;
pub(super) mod sandboxes;
