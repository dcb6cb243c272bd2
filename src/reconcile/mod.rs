//! Background tasks that make the subsystems follow Docker's state, and warn about conflicts.
//!
//! [`start`] spawns them, and the folders group them by subject. Each file holds one task, or one
//! view of the [mirror](weave_docker::mirror) that a task needs. A task takes only the handles that
//! it uses. The diagnostics, which observe all subsystems, are the exception.

mod addresses;
mod catalog;
mod diagnostics;
pub(crate) mod gateways;
mod host_faults;
mod image_labels;
pub(crate) mod membership;
mod names;
pub(crate) mod networks;
pub(crate) mod plugin_name;
mod policy;
mod service_health;
mod service_tasks;
mod sync;

use std::sync::Arc;

use tokio::task::JoinSet;

pub(crate) use self::service_health::ServiceReporter;
use crate::locals;
use crate::subsystems::Subsystems;

/// Spawns all reconciliation tasks. Returns the one that has work to do at shutdown.
pub(crate) fn start(daemon: &Arc<Subsystems>, tasks: &mut JoinSet<()>) -> ServiceReporter {
    membership::start(daemon, tasks);
    addresses::start(daemon, tasks);
    policy::start(daemon, tasks);
    gateways::start(daemon, tasks);
    names::start(daemon, tasks);
    networks::start(daemon, tasks);

    tasks.spawn(sync::inspect_existing(
        daemon.docker.clone(),
        daemon.networks.clone(),
    ));
    tasks.spawn(sync::sync_swarm(
        daemon.docker.clone(),
        daemon.mesh.clone(),
        daemon.services.clone(),
    ));
    tasks.spawn(sync::sync_networks(
        daemon.docker.clone(),
        daemon.networks.clone(),
    ));
    tasks.spawn(sync::sync_services(
        daemon.docker.clone(),
        daemon.services.clone(),
    ));
    tasks.spawn(service_tasks::sync_exposed(
        daemon.attachments.endpoints(),
        daemon.networks.clone(),
        daemon.services.clone(),
    ));
    tasks.spawn(locals::join(
        daemon.docker.clone(),
        daemon.networks.clone(),
        daemon.attachments.clone(),
        daemon.workloads.clone(),
        daemon.stages(),
        daemon.locals.clone(),
    ));
    tasks.spawn(sync::sync_containers(Arc::clone(daemon)));

    // The interfaces that we have added to containers.
    let containers = daemon.docker.containers.clone();
    tasks.spawn(daemon.attachments.clone().collect_garbage());
    tasks.spawn(daemon.attachments.clone().reconcile(containers));

    tasks.spawn(image_labels::read_early(Arc::clone(daemon)));
    tasks.spawn(daemon.workloads.clone().store_images());
    tasks.spawn(catalog::publish(Arc::clone(daemon)));
    tasks.spawn(host_faults::watch(
        daemon.engine.clone(),
        daemon.docker.clone(),
        daemon.store.clone(),
        daemon.warnings.clone(),
    ));
    tasks.spawn(diagnostics::run(Arc::clone(daemon)));
    ServiceReporter::start(daemon, tasks)
}
