//! Applies the labels of swarm services, which are `deploy.labels` in a stack file.
//!
//! Such a label reaches no container, and changing it replaces no task. That suits inbound policy,
//! so [`ServicePolicies`] carries it from the managers to all nodes. Any other key of ours would
//! silently have no effect there, so the service's tasks are refused.
//!
//! A worker's API does not describe services. However, every node stores each of its tasks with the
//! service's labels before it starts the task (swarmkit, `agent/storage.go`).

mod register;
mod shell;
#[cfg(test)]
mod tests;

use weave_common::labels::LabelMap;

pub use self::register::{Assigned, policy_of};
pub use self::shell::{Changes, ServicePolicies};
use super::keys::{self, Place, UnknownKey};

/// Checks the keys among the `labels` of a service. `of_containers` looks up a label of its containers.
///
/// # Errors
/// Returns the first key that has no effect on a service, unless the containers have the same label.
pub fn check_keys<'a>(
    labels: &LabelMap,
    of_containers: impl Fn(&str) -> Option<&'a str>,
) -> Result<(), UnknownKey> {
    let lost = labels
        .iter()
        .filter(|(key, value)| of_containers(key) != Some(value.as_str()));
    keys::check(Place::ServiceLabel, lost.map(|(key, _)| key))
}
