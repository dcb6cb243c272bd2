//! Starts weaveDNS and connects it to the mesh.

use tokio::task::JoinSet;

use super::context::DaemonContext;
use crate::dns::{Dns, DnsConfig};
use crate::mesh::{Kind, Mesh};
use crate::resolver::Resolver;

/// Starts the weaveDNS server, unless the settings disable it.
pub(super) fn start(context: &DaemonContext, mesh: &Mesh, tasks: &mut JoinSet<()>) -> Option<Dns> {
    let settings = &context.settings;
    if !settings.dns || settings.no_dns {
        return None;
    }

    let config = DnsConfig {
        id: mesh.id(),
        domain: settings.dns_domain.clone(),
        ttl: settings.dns_ttl,
        listen: settings.dns_listen_address,
        resolver: Resolver::new(context.paths.clone()),
    };
    let dns = Dns::start(&config, context.store.clone(), mesh.publisher());

    tasks.spawn(dns.clone().follow(mesh.subscribe_to(&[Kind::NAME])));
    tasks.spawn(dns.clone().serve(config));
    Some(dns)
}
