//! Tasks that publish the containers' names, and that let containers resolve them.

mod dns_bridges;
mod dns_gc;
mod dns_names;
mod dns_profiles;
mod dns_sandboxes;
mod dns_tasks;

use std::sync::Arc;

use tokio::task::JoinSet;
use weave_dns::Dns;
use weave_gateway::Gateways;

use crate::subsystems::Subsystems;

/// Spawns the tasks.
pub(super) fn start(daemon: &Arc<Subsystems>, tasks: &mut JoinSet<()>) {
    let Some(dns) = &daemon.dns else {
        return;
    };
    let has_server = daemon.settings.serves_names();

    tasks.spawn(dns_gc::forget_containers(
        dns.clone(),
        daemon.engine.clone(),
        daemon.docker.removals(),
    ));
    tasks.spawn(dns_names::watch(
        Arc::clone(daemon),
        dns_names::Names::new(daemon.settings.dns_domain.clone(), has_server),
        dns.clone(),
    ));

    if let Some(interceptor) = daemon.interceptor.clone() {
        tasks.spawn(dns_sandboxes::watch(
            daemon.docker.clone(),
            daemon.networks.clone(),
            daemon.attachments.clone(),
            daemon.warnings.clone(),
            dns.clone(),
            interceptor,
            daemon.egress.clone(),
        ));
    }
    if has_server {
        tasks.spawn(reserve_port(dns.clone(), daemon.gateways.clone()));
        tasks.spawn(dns_bridges::watch(
            daemon.docker.clone(),
            daemon.attachments.endpoints(),
            dns.clone(),
        ));
    }
}

/// Keeps published ports off the address that the weaveDNS server claims.
async fn reserve_port(dns: Dns, gateways: Gateways) {
    let mut claimed = dns.claimed_address();
    claimed.mark_changed();
    while claimed.changed().await.is_ok() {
        let address = *claimed.borrow_and_update();
        gateways.set_dns_server(address);
    }
}
