//! The tasks that follow Docker: its containers, its networks, its swarm.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Daemon, addresses, connectivity, dns, namesakes, peers_file, tasks};
use crate::attach;
use crate::docker::proxy::bind_mounts;
use crate::docker::watch::{compatibility, leftovers, names, sandboxes, weave_network};
use crate::task::Tasks;

/// Starts all tasks that follow Docker.
pub(super) fn start(daemon: &Arc<Daemon>, tasks: &mut Tasks) {
    let this = || Arc::clone(daemon);
    let front = &daemon.front;
    let (settings, docker) = (&front.settings, &front.docker);
    let (engine, warnings) = (|| front.engine.clone(), || front.warnings.clone());

    // The nodes of a swarm are peers, and its services have virtual addresses.
    tasks.spawn(addresses::follow_electors(this()));
    tasks.spawn(addresses::retire_nodes(this()));
    tasks.spawn(tasks::feed_swarm(this()));
    tasks.spawn(tasks::feed_services(this()));
    tasks.spawn(peers_file::watch(this()));

    // Running containers keep their addresses, names and interfaces, others lose them.
    tasks.spawn(tasks::feed_containers(this()));
    tasks.spawn(leftovers::remove(
        engine(),
        daemon.networks.clone(),
        docker.containers.clone(),
        front.paths.run(),
        attach::is_of_attachments,
    ));
    tasks.spawn(addresses::reconcile(this()));
    tasks.spawn(daemon.attachments.clone().collect_garbage());
    tasks.spawn(sandboxes::watch(
        engine(),
        docker.containers.clone(),
        daemon.networks.joined(),
        front.paths.run(),
        warnings(),
    ));
    tasks.spawn(bind_mounts::refresh(
        settings.proxy_addresses(),
        front.paths.clone(),
        engine(),
        docker.containers.clone(),
        warnings(),
    ));
    let attachments = daemon.attachments.clone();
    tasks.spawn(attachments.keep(docker.containers.clone()));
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

    // The network `weave` is there while it is wanted, and who made networks that do not fit together is warned.
    tasks.spawn(addresses::allocate_networks(this()));
    let (repaired, networks) = watch::channel(None);
    tasks.spawn(connectivity::run(this(), repaired));
    if settings.default_network {
        tasks.spawn(weave_network::keep(
            engine(),
            settings.default_subnet(),
            front.parts.network(),
            networks,
            warnings(),
        ));
    }
    tasks.spawn(namesakes::watch(this()));
    tasks.spawn(addresses::watch_routes(this()));
    let listens_at = settings.host.filter(|_| settings.peers.is_empty());
    tasks.spawn(compatibility::watch(
        engine(),
        docker.swarm.clone(),
        front.plugin.is_some(),
        listens_at,
        warnings(),
    ));
}
