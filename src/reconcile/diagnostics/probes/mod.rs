//! The observations that take more than a single query.

pub(super) mod dns_reachability;
pub(super) mod interfaces;
pub(super) mod sandboxes;
