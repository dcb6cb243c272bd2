//! Spawns the tasks that react to Docker's containers, networks and swarm.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Daemon, addresses, connectivity, dns, peers_file, subnet_mismatch, tasks};
use crate::attach;
use crate::docker::proxy::bind_mounts;
use crate::docker::watch::{compatibility, gc, names, sandboxes, weave_network};
use crate::task::Tasks;

/// Spawns all watchers.
pub(super) fn start(daemon: &Arc<Daemon>, tasks: &mut Tasks) {
    let this = || Arc::clone(daemon);
    let context = &daemon.context;
    let (settings, docker) = (&context.settings, &context.docker);
    let (engine, warnings) = (|| context.engine.clone(), || context.warnings.clone());

    // Peer discovery and swarm services.
    tasks.spawn(addresses::sync_quorum(this()));
    tasks.spawn(addresses::retire_nodes(this()));
    tasks.spawn(tasks::sync_swarm(this()));
    tasks.spawn(tasks::sync_services(this()));
    tasks.spawn(peers_file::watch(this()));

    // Addresses, DNS entries and interfaces follow the containers' lifecycle.
    tasks.spawn(tasks::sync_containers(this()));
    tasks.spawn(gc::run(
        engine(),
        daemon.networks.clone(),
        docker.containers.clone(),
        context.paths.run(),
        attach::is_attachment_network,
    ));
    tasks.spawn(addresses::reconcile(this()));
    tasks.spawn(daemon.attachments.clone().collect_garbage());
    tasks.spawn(sandboxes::watch(
        engine(),
        docker.containers.clone(),
        daemon.networks.joined(),
        context.paths.run(),
        warnings(),
    ));
    tasks.spawn(bind_mounts::refresh(
        settings.proxy_addresses(),
        context.paths.clone(),
        engine(),
        docker.containers.clone(),
        warnings(),
    ));
    let attachments = daemon.attachments.clone();
    tasks.spawn(attachments.reconcile(docker.containers.clone()));
    if let Some(dns) = &daemon.dns {
        tasks.spawn(dns::forget_containers(dns.clone(), engine()));
        tasks.spawn(names::watch(
            docker.clone(),
            daemon.networks.joined(),
            daemon.attachments.endpoints(),
            settings.dns_domain.clone(),
            dns.clone(),
        ));
    }

    // Network maintenance, and warnings about conflicting configuration.
    tasks.spawn(addresses::allocate_networks(this()));
    let (repaired, networks) = watch::channel(None);
    tasks.spawn(connectivity::run(this(), repaired));
    if settings.default_network {
        tasks.spawn(weave_network::reconcile(
            engine(),
            settings.default_subnet(),
            context.toggles.network(),
            networks,
            warnings(),
        ));
    }
    tasks.spawn(subnet_mismatch::watch(this()));
    tasks.spawn(addresses::watch_routes(this()));
    let listens_at = settings.host.filter(|_| settings.peers.is_empty());
    tasks.spawn(compatibility::watch(
        engine(),
        docker.swarm.clone(),
        context.plugin.is_some(),
        listens_at,
        warnings(),
    ));
}
