//! Starts weaveDNS and garbage-collects its entries.

use std::time::Duration;

use super::context::DaemonContext;
use super::publisher;
use crate::dns::{Dns, DnsConfig};
use crate::docker::engine::Engine;
use crate::mesh::{Kind, Mesh};
use crate::resolver::Resolver;
use crate::task::Tasks;

/// Interval between checks for whether stopped containers have been removed.
const GC_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the weaveDNS server.
pub(super) fn start(context: &DaemonContext, mesh: &Mesh, tasks: &mut Tasks) -> Dns {
    let settings = &context.settings;
    let config = DnsConfig {
        id: mesh.id(),
        domain: settings.dns_domain.clone(),
        ttl: settings.dns_ttl,
        listen: settings.dns_listen_address,
        resolver: Resolver::new(context.paths.clone()),
    };
    let dns = Dns::start(&config, context.store.clone(), publisher(mesh));
    tasks.spawn(dns.clone().follow(mesh.subscribe_to(&[Kind::NAME])));
    tasks.spawn(dns.clone().serve(config));
    dns
}

/// Periodically deletes the manually added DNS entries of removed containers.
pub(super) async fn forget_containers(dns: Dns, engine: Engine) {
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        for id in dns.absent() {
            let gone = engine.container(&id).await;
            if gone.is_err_and(|error| error.is_not_found())
                && let Err(error) = dns.forget_container(&id)
            {
                tracing::warn!(%error, "failed to delete the DNS entries of a removed container");
            }
        }
    }
}
