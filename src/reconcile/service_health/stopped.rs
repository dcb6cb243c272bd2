//! Finds the containers that should be running, but that Docker will not start again.
//!
//! A restart policy applies to a container that exits, but not to one that fails to start, as it
//! does while the plugin is stopped (moby#20363). No event announces that failure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use tracing::debug;
use weave_docker::engine::{ContainerDetail, EngineError, found};
use weave_docker::mirror::{Container, Exit};
use weave_gateway::is_one_off;
use weave_health::{Fault, FaultKind};
use weave_policy::Identity;

use super::causes;
use crate::subsystems::Subsystems;

/// The containers that are not running.
#[derive(Debug, Default)]
pub(super) struct Stopped {
    /// All of them, by ID.
    pub all: BTreeMap<String, Arc<Container>>,
    /// Those on our networks that should be running, by ID.
    pub failed: BTreeMap<String, (Arc<Container>, Fault)>,
    /// The IDs of the one-off jobs. There may be thousands, so they are inspected only once.
    jobs: BTreeSet<String>,
    /// When Docker last saved each container that has no fault. A failed start saves it again.
    cleared: BTreeMap<String, SystemTime>,
}

impl Stopped {
    /// Lists the containers. Returns those that may have failed.
    pub(super) async fn list(
        &mut self,
        daemon: &Subsystems,
    ) -> Result<Vec<Arc<Container>>, EngineError> {
        let list = daemon.engine.stopped_containers().await?;

        self.all.clear();
        let mut suspects = Vec::new();
        for listed in list {
            // The exit code proves nothing: after a failed restart, it is that of the last run.
            let is_restarting = listed.state == "restarting";
            let container = Arc::new(Container::listed(listed));
            if !is_restarting && !container.is_task() && !self.jobs.contains(&container.id) {
                suspects.push(Arc::clone(&container));
            }
            self.all.insert(container.id.clone(), container);
        }

        self.jobs.retain(|id| self.all.contains_key(id));
        Ok(suspects)
    }

    /// Determines which of the `suspects` have failed.
    pub(super) async fn inspect(
        &mut self,
        daemon: &Subsystems,
        suspects: Vec<Arc<Container>>,
    ) -> Result<(), EngineError> {
        let ids = suspects.iter().map(|suspect| suspect.id.clone());
        let mut saved_at = daemon.files.saved_at(ids.collect()).await;
        self.cleared
            .retain(|id, time| saved_at.get(id) == Some(time));

        let mut failed = BTreeMap::new();
        for suspect in suspects {
            let id = suspect.id.clone();
            if self.cleared.contains_key(&id) {
                continue;
            }

            let detail = match found(daemon.engine.container(&id).await) {
                Ok(Some(detail)) => detail,
                Ok(None) => continue,
                Err(error @ EngineError::Unreachable { .. }) => return Err(error),
                // Docker locks a container while it starts. Until it responds, the fault stands.
                Err(_) => {
                    failed.extend(self.failed.get(&id).map(|old| (id, old.clone())));
                    continue;
                }
            };

            let labels = daemon
                .workloads
                .resolve(&suspect.labels, &suspect.image)
                .await?;
            let identity = Identity::new(&suspect.name, &labels);
            if is_one_off(&identity, &labels)
                || (identity.service.is_none() && !has_policy(&detail))
            {
                self.jobs.insert(id);
                continue;
            }

            let stored = daemon.files.read(&id).await;
            let is_deliberate = stored.map(|stored| stored.is_stopped_by_user);
            let is_deliberate = is_deliberate.unwrap_or_else(|error| {
                // These are the exit codes after SIGKILL and SIGTERM.
                debug!(%error, id, "failed to read who stopped a container; using its exit code");
                matches!(detail.state.exit_code, 137 | 143) && !detail.state.oom_killed
            });

            if let Some((kind, cause)) = judge(&detail, is_deliberate) {
                let fault = Fault::new(kind, &suspect.name, &cause);
                failed.insert(id, (Arc::new(Container::inspected(detail)), fault));
            } else {
                self.cleared.extend(saved_at.remove_entry(&id));
            }
        }

        self.failed = failed;
        Ok(())
    }
}

/// Describes how a process has ended.
pub(super) fn describe(exit: Exit) -> String {
    if exit.is_out_of_memory {
        return "out of memory".to_owned();
    }
    format!("exit code {}", exit.code)
}

fn has_policy(container: &ContainerDetail) -> bool {
    !matches!(
        container.host_config.restart_policy.name.as_str(),
        "" | "no"
    )
}

/// Returns the fault of a service's container and its cause, given whether a user ended its last run.
fn judge(container: &ContainerDetail, is_deliberate: bool) -> Option<(FaultKind, String)> {
    let state = &container.state;
    let is_policy_removed = container.restart_count > 0 && !has_policy(container);
    if state.running || is_policy_removed {
        return None;
    }

    let has_given_up = has_policy(container) && !is_deliberate && state.status == "exited";
    if !state.error.is_empty() {
        // In Engine 28, even a `docker start` that fails forgets the user's stop and the restarts.
        let kind = if has_given_up && container.restart_count > 0 {
            FaultKind::GivenUp
        } else {
            FaultKind::CannotStart
        };
        return Some((kind, causes::summarise(&state.error)));
    }
    if is_deliberate || state.exit_code == 0 {
        return None;
    }

    let kind = if has_given_up {
        FaultKind::GivenUp
    } else {
        FaultKind::Exited
    };
    let exit = Exit {
        code: state.exit_code,
        is_out_of_memory: state.oom_killed,
    };
    Some((kind, describe(exit)))
}

#[cfg(test)]
mod tests {
    use super::FaultKind::{CannotStart, Exited, GivenUp};
    use super::*;

    #[test]
    fn only_an_end_that_no_user_wanted_is_a_fault() {
        for (policy, restarts, error, is_deliberate, expected) in [
            ("on-failure", 4, "", false, Some(GivenUp)),
            ("on-failure", 4, "", true, None),
            ("always", 1, "no plugin", false, Some(GivenUp)),
            ("always", 0, "no network", false, Some(CannotStart)),
            ("no", 0, "", false, Some(Exited)),
            ("no", 4, "", false, None),
        ] {
            let mut container = ContainerDetail::default();
            container.host_config.restart_policy.name = policy.to_owned();
            container.restart_count = restarts;
            container.state.status = "exited".to_owned();
            container.state.exit_code = 137;
            container.state.error = error.to_owned();

            let kind = judge(&container, is_deliberate).map(|(kind, _)| kind);
            assert_eq!(kind, expected, "{policy} {restarts} {error}");
        }
    }
}
