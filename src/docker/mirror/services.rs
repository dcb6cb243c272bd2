//! Fetches swarm services and their virtual IPs from a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::docker::engine::{Engine, EngineError, parse_address};
use crate::docker::keys::{self, Place, UnknownKey};
use crate::services::{Service, ServiceId};

/// The driver for which Docker implements virtual IPs itself.
const OVERLAY: &str = "overlay";

/// The services by ID; `None` unless the Engine is a manager.
pub type KnownServices = Option<BTreeMap<ServiceId, Service>>;

/// The labels of services that are meant for Weave Net, by service name. None has an effect.
pub type ServiceKeys = BTreeMap<String, Vec<UnknownKey>>;

/// Fetches the services that have an IPv4 virtual IP on a network other than an overlay, and the
/// misplaced labels of all services.
pub(super) async fn find(
    engine: &Engine,
) -> Result<(BTreeMap<ServiceId, Service>, ServiceKeys), EngineError> {
    let services = engine.services().await?;

    let mut labelled = ServiceKeys::new();
    for service in &services {
        let unknown = keys::unknown(Place::ServiceLabel, service.spec.labels.keys());
        if !unknown.is_empty() {
            labelled.insert(service.spec.name.clone(), unknown);
        }
    }

    let overlays = engine.networks(OVERLAY).await?.into_iter();
    let overlays: BTreeSet<String> = overlays.map(|network| network.id).collect();
    let known = services.into_iter().map(|service| {
        let vips = service
            .endpoint
            .virtual_ips
            .iter()
            .filter(|vip| !overlays.contains(&vip.network_id))
            .filter_map(|vip| match parse_address(&vip.addr)? {
                IpAddr::V4(address) => Some((vip.network_id.parse().ok()?, address)),
                IpAddr::V6(_) => None,
            });
        let value = Service {
            name: service.spec.name,
            vips: vips.collect(),
        };
        (ServiceId(service.id), value)
    });
    let known = known.filter(|(_, service)| !service.vips.is_empty());
    Ok((known.collect(), labelled))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    const SERVICES: &str = r#"[
        {"ID":"s1","Spec":{"Name":"web"},"Endpoint":{"VirtualIPs":[
            {"NetworkID":"ours","Addr":"10.0.1.2/24"},{"NetworkID":"ingress","Addr":"10.0.0.2/24"},
            {"NetworkID":"ours"}]}},
        {"ID":"s2","Spec":{"Name":"dnsrr"},"Endpoint":{}}]"#;
    const OVERLAYS: &str = r#"[{"Id":"ingress","Driver":"overlay"}]"#;

    #[tokio::test]
    async fn overlay_virtual_ips_are_skipped() {
        let fake = FakeEngine::start(
            Some("1.41"),
            [("/services", SERVICES), ("/networks", OVERLAYS)],
        );
        let (found, _) = find(&fake.engine()).await.unwrap();
        assert_eq!(found.len(), 1);
        let web = &found[&ServiceId("s1".to_owned())];
        assert_eq!(web.name, "web");
        assert_eq!(web.vips, [("ours".parse().unwrap(), [10, 0, 1, 2].into())]);
    }
}
