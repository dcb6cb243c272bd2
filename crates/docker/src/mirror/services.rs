//! Fetches swarm services and their virtual IPs from a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::swarm::{Service, ServiceId};

use crate::engine::{self, Engine, EngineError, parse_address};

/// The driver for which Docker implements virtual IPs itself.
const OVERLAY: &str = "overlay";

/// The services by ID; `None` unless the Engine is a manager.
pub type KnownServices = Option<BTreeMap<ServiceId, Service>>;

/// How a service creates its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceTemplate {
    /// The service's ID.
    pub id: String,
    /// The service's name.
    pub name: String,
    /// The Raft index of its last change, which orders the changes of all services.
    pub version: u64,
    /// The labels that it gives its containers.
    pub container_labels: BTreeMap<String, String>,
    /// Whether its latest update or rollback stops an old task only once the new one runs.
    pub starts_first: bool,
}

/// Fetches the services that have an IPv4 virtual IP on a network other than an overlay, and the
/// list of all services.
pub(super) async fn find(
    engine: &Engine,
) -> Result<(BTreeMap<ServiceId, Service>, Vec<engine::Service>), EngineError> {
    let services = engine.services().await?;

    let overlays = engine.networks(OVERLAY).await?.into_iter();
    let overlays: BTreeSet<String> = overlays.map(|network| network.id).collect();

    let mut known = BTreeMap::new();
    for service in &services {
        let mut vips = Vec::new();
        for vip in &service.endpoint.virtual_ips {
            if !overlays.contains(&vip.network_id)
                && let Some(IpAddr::V4(address)) = parse_address(&vip.addr)
                && let Ok(network) = vip.network_id.parse()
            {
                vips.push((network, address));
            }
        }

        if !vips.is_empty() {
            let name = service.spec.name.clone();
            known.insert(ServiceId(service.id.clone()), Service { name, vips });
        }
    }
    Ok((known, services))
}

pub(super) fn template(service: &engine::Service) -> ServiceTemplate {
    let spec = &service.spec;
    let state = &service.update_status.state;
    let config = if state.starts_with("rollback") {
        &spec.rollback_config
    } else {
        &spec.update_config
    };

    ServiceTemplate {
        id: service.id.clone(),
        name: spec.name.clone(),
        version: service.version.index,
        container_labels: spec.task_template.container_spec.labels.clone(),
        starts_first: !state.is_empty() && config.order == "start-first",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeEngine;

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
        let (found, ..) = find(&fake.engine()).await.unwrap();
        assert_eq!(found.len(), 1);
        let web = &found[&ServiceId("s1".to_owned())];
        assert_eq!(web.name, "web");
        assert_eq!(web.vips, [("ours".parse().unwrap(), [10, 0, 1, 2].into())]);
    }
}
