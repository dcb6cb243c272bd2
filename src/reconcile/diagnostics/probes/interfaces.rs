//! Finds the running containers whose interface on one of our networks is missing or down.
//!
//! Docker's endpoints are compared with the kernel's devices rather than with the daemon's own
//! state, so the check also works after that state is lost, as it is by `weave reset`.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use weave_common::suspects::{Grace, Suspects};
use weave_common::task::blocking;
use weave_common::types::EndpointId;
use weave_datapath::port_name;
use weave_docker::engine::Engine;
use weave_docker::mirror::Containers;
use weave_linux::link_cache::{LinkCache, Links};

use crate::subsystems::Subsystems;

/// A container that is stopping or being disconnected loses its port before Docker reports that.
const GRACE: Grace = Grace::Checks(2);

/// A running container's interface on one of our networks, according to Docker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Interface {
    container_id: String,
    container_name: String,
    /// `None` if Docker lists the network without an endpoint.
    endpoint: Option<EndpointId>,
}

/// The interfaces without a working port.
#[derive(Debug)]
pub(crate) struct InterfaceProbe {
    suspects: Suspects<Interface>,
    /// The suspects that the Engine has confirmed, and need not be asked about again.
    confirmed: BTreeSet<Interface>,
    /// The devices in the namespace of the bridges, once they have been needed.
    links: Option<LinkCache>,
}

impl InterfaceProbe {
    pub(crate) fn new() -> Self {
        Self {
            suspects: Suspects::new(GRACE),
            confirmed: BTreeSet::new(),
            links: None,
        }
    }

    /// Returns the names of the containers that are cut off from one of `networks`, which are
    /// given by ID.
    ///
    /// `containers` must have been read before the call, because a port exists before Docker
    /// reports its endpoint.
    pub(crate) async fn probe(
        &mut self,
        daemon: &Subsystems,
        containers: &Containers,
        networks: &BTreeSet<&str>,
    ) -> io::Result<BTreeSet<String>> {
        let mut broken = expected(containers, networks);
        if !broken.is_empty() {
            broken = self.find_broken(daemon, broken).await?;
        }

        let names = self.update(&daemon.engine, &broken).await;
        Ok(names.into_iter().collect())
    }

    /// Returns those of `interfaces` that have no working port.
    async fn find_broken(
        &mut self,
        daemon: &Subsystems,
        mut interfaces: BTreeSet<Interface>,
    ) -> io::Result<BTreeSet<Interface>> {
        let namespace = daemon.datapath.namespace().map_err(io::Error::other)?;
        let namespace = namespace.clone();
        let cache = self.links.take();

        let check = move || {
            let mut cache = match cache {
                Some(cache) => cache,
                None => LinkCache::open(namespace)?,
            };
            remove_working(&mut interfaces, cache.links()?);

            // The kernel delays its notifications about a carrier, so suspects get a fresh list.
            if !interfaces.is_empty() {
                cache.invalidate();
            }
            io::Result::Ok((interfaces, cache))
        };
        let (broken, cache) = blocking(check).await?;

        self.links = Some(cache);
        Ok(broken)
    }

    /// Records the result of a check, and returns the names of the containers that are cut off.
    async fn update(&mut self, engine: &Engine, broken: &BTreeSet<Interface>) -> Vec<String> {
        self.suspects
            .record_check(broken.iter().cloned(), Instant::now());
        self.confirmed
            .retain(|interface| broken.contains(interface));

        for interface in broken {
            let needs_confirmation =
                self.suspects.is_due(interface) && !self.confirmed.contains(interface);
            if needs_confirmation && confirm(engine, interface).await {
                tracing::debug!(?interface, "Docker confirms that an interface should exist");
                self.confirmed.insert(interface.clone());
            }
        }

        let confirmed = self.confirmed.iter();
        confirmed
            .map(|interface| interface.container_name.clone())
            .collect()
    }
}

/// Removes the interfaces whose ports have a carrier and are on a bridge that is up.
fn remove_working(interfaces: &mut BTreeSet<Interface>, links: &Links) {
    let mut working = BTreeSet::new();
    for link in links.values().filter(|link| link.carrier) {
        let bridge = link.master.and_then(|bridge| links.get(&bridge));
        if bridge.is_some_and(|bridge| bridge.up) {
            working.insert(&link.name);
        }
    }

    interfaces.retain(|interface| match &interface.endpoint {
        Some(endpoint) => !working.contains(&port_name(endpoint)),
        None => true,
    });
}

/// Returns the interfaces that running containers should have on `networks`.
fn expected(containers: &Containers, networks: &BTreeSet<&str>) -> BTreeSet<Interface> {
    let mut interfaces = BTreeSet::new();
    for container in containers.running() {
        for settings in &container.attachments {
            if networks.contains(settings.network_id.as_str()) {
                interfaces.insert(Interface {
                    container_id: container.id.clone(),
                    container_name: container.name.clone(),
                    endpoint: settings.endpoint_id.parse().ok(),
                });
            }
        }
    }
    interfaces
}

/// Returns whether the Engine confirms that a running container lacks a working interface.
async fn confirm(engine: &Engine, interface: &Interface) -> bool {
    // Unlike a list, an inspection waits for a stop or disconnect that is in progress.
    let Ok(container) = engine.container(&interface.container_id).await else {
        return false;
    };

    let settings = &container.network_settings;
    let is_broken = match &interface.endpoint {
        Some(endpoint) => settings
            .networks
            .values()
            .any(|network| network.endpoint_id == endpoint.as_str()),
        // When swarm retries a failed start, Engine 28 can tear down the sandbox of the successful
        // attempt and leave the container running.
        None => settings.sandbox_key.is_empty(),
    };
    container.state.running && is_broken
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weave_docker::testing::FakeEngine;

    use super::*;

    #[tokio::test]
    async fn only_lasting_failures_that_the_engine_confirms_are_reported() {
        let inspect = |running: bool, endpoint: &str| {
            let networks = format!(r#"{{"Networks":{{"web":{{"EndpointID":"{endpoint}"}}}}}}"#);
            format!(r#"{{"State":{{"Running":{running}}},"NetworkSettings":{networks}}}"#)
        };
        let responses = [
            ("/containers/broken/json", inspect(true, "e1")),
            ("/containers/stopped/json", inspect(false, "e2")),
            ("/containers/restarted/json", inspect(true, "e9")),
            ("/containers/no-sandbox/json", inspect(true, "")),
            (
                "/containers/failed-connect/json",
                r#"{"State":{"Running":true},"NetworkSettings":{"SandboxKey":"/ns"}}"#.to_owned(),
            ),
        ];
        let fake = FakeEngine::start(Some("1.41"), responses);
        let engine = fake.engine().with_timeout(Duration::from_secs(600));
        let broken = [
            ("e1", "broken"),
            ("e2", "stopped"),
            ("e3", "restarted"),
            ("e4", "removed"),
            ("", "no-sandbox"),
            ("", "failed-connect"),
        ];
        let broken = BTreeSet::from(broken.map(|(endpoint, name)| Interface {
            container_id: name.to_owned(),
            container_name: name.to_owned(),
            endpoint: endpoint.parse().ok(),
        }));
        let mut probe = InterfaceProbe::new();
        assert!(probe.update(&engine, &broken).await.is_empty());
        assert_eq!(
            probe.update(&engine, &broken).await,
            ["broken", "no-sandbox"]
        );
        assert!(probe.update(&engine, &BTreeSet::new()).await.is_empty());
    }
}
