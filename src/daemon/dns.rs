//! Starts weaveDNS and connects it to the mesh.

use tokio::task::JoinSet;
use weave_common::warnings::{Code, Warning};
use weave_dns::{Dns, DnsConfig, Interceptor};
use weave_gateway::Egress;
use weave_mesh::{Kind, Mesh, Records};
use weave_network::Networks;
use weave_resolver::Resolver;
use weave_sandbox::Mounts;

use super::adapters::{GatewayPolicy, NetworkSegments};
use super::context::DaemonContext;

/// Starts weaveDNS, unless the settings disable it.
pub(super) fn start(
    context: &DaemonContext,
    mesh: &Mesh,
    networks: &Networks,
    tasks: &mut JoinSet<()>,
) -> Option<Dns> {
    let settings = &context.settings;
    if !settings.resolves_names() {
        mesh.set_records(Kind::NAME, &Records::default());
        mesh.set_records(Kind::CLAIM, &Records::default());
        return None;
    }

    let config = DnsConfig {
        id: mesh.id(),
        domain: settings.dns_domain.clone(),
        ttl: settings.dns_ttl,
        has_server: settings.serves_names(),
        is_on_demand: settings.serves_names_on_demand(),
        listen: settings.dns_listen_address,
        resolver: Resolver::new(context.paths.clone()),
    };
    let dns = Dns::start(&config, context.store.clone(), mesh.publisher())
        .with_endpoints(NetworkSegments(networks.clone()));

    tasks.spawn(dns.clone().maintain_claims());
    tasks.spawn(dns.clone().store_claims());
    let events = mesh.subscribe_to(&[Kind::NAME, Kind::CLAIM, Kind::PEER]);
    tasks.spawn(dns.clone().follow(events));
    if config.has_server {
        tasks.spawn(dns.clone().serve(config));
    }
    Some(dns)
}

/// Starts intercepting the queries of containers. Sets a warning if that fails.
pub(super) fn start_interceptor(
    context: &DaemonContext,
    dns: &Dns,
    mounts: Mounts,
    egress: Egress,
) -> Option<Interceptor> {
    match Interceptor::start(dns, mounts, Box::new(GatewayPolicy(egress))) {
        Ok(interceptor) => Some(interceptor),
        Err(error) => {
            let message =
                format!("containers cannot resolve names on other hosts: no thread: {error}");
            let remedy = "raise the daemon's limits on threads and open files, and restart it";
            let warning = Warning::new(Code::DNS_NOT_INTERCEPTED, message, remedy).outage();
            context.warnings.add_permanent(warning.about("dns thread"));
            None
        }
    }
}
