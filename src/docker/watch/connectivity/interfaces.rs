//! Reports running containers whose interface on one of our networks is missing or down.
//!
//! Docker's endpoints are compared with the kernel's devices rather than with the daemon's own
//! state, so the check also works after that state is lost, as it is by `weave reset`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::{Context, arguments};
use crate::datapath::{HostDatapath, port_name};
use crate::docker::engine::Engine;
use crate::gather::Gather;
use crate::types::EndpointId;
use crate::warnings::Warning;

/// The interval between checks. Each one lists the devices of the `weave` namespace.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The container that owns an endpoint, according to Docker.
#[derive(Debug, Clone)]
struct Owner {
    id: String,
    name: String,
}

/// Checks the interfaces of all running containers periodically, until shutdown.
pub async fn run(context: Context, datapath: Arc<HostDatapath>) {
    let mut suspects = Suspects::default();
    loop {
        sleep(POLL_INTERVAL).await;
        // Endpoints are read first, because a port exists before Docker reports its endpoint.
        let mut broken = endpoints(&context);
        if !broken.is_empty() {
            match datapath.connected_ports().await {
                Ok(ports) => broken.retain(|endpoint, _| !ports.contains(&port_name(endpoint))),
                Err(error) => {
                    tracing::debug!(%error, "failed to check the interfaces of containers");
                    continue;
                }
            }
        }
        let names = suspects.update(&context.engine, &broken).await;
        context
            .warnings
            .note("container interfaces", warning(&names));
    }
}

/// Returns the endpoints of running containers on our networks.
fn endpoints(context: &Context) -> BTreeMap<EndpointId, Owner> {
    let networks: BTreeSet<_> = context.own_networks().into_iter().map(|n| n.id).gather();
    let containers = context.docker.containers.borrow();
    let mut endpoints = BTreeMap::new();
    for container in containers.running() {
        for (endpoint, settings) in container.endpoints() {
            if networks.contains(&settings.network_id) {
                let (id, name) = (container.id.clone(), container.name.clone());
                endpoints.insert(endpoint, Owner { id, name });
            }
        }
    }
    endpoints
}

/// The endpoints without a working port, and whether the Engine has confirmed each.
///
/// A container that is stopping or being disconnected loses its port before Docker reports the
/// change. An endpoint therefore only counts once it has failed two checks in a row and an inspect
/// request, which waits for the operation in progress, still shows it.
#[derive(Debug, Default)]
struct Suspects(BTreeMap<EndpointId, bool>);

impl Suspects {
    /// Records the result of a check, and returns the names of the containers that are cut off.
    async fn update(
        &mut self,
        engine: &Engine,
        broken: &BTreeMap<EndpointId, Owner>,
    ) -> Vec<String> {
        let previous = std::mem::take(&mut self.0);
        let mut names = Vec::new();
        for (endpoint, owner) in broken {
            let is_confirmed = match previous.get(endpoint) {
                None => false,
                Some(true) => true,
                Some(false) => still_has(engine, owner, endpoint).await,
            };
            if is_confirmed {
                names.push(owner.name.clone());
            }
            self.0.insert(endpoint.clone(), is_confirmed);
        }
        names
    }
}

async fn still_has(engine: &Engine, owner: &Owner, endpoint: &EndpointId) -> bool {
    engine.container(&owner.id).await.is_ok_and(|container| {
        let mut attachments = container.network_settings.networks.values();
        container.state.running && attachments.any(|a| a.endpoint_id == endpoint.as_str())
    })
}

fn warning(names: &[String]) -> Option<Warning> {
    (!names.is_empty()).then(|| {
        Warning::new(
            "containers are cut off: their network interface was deleted or is down, for example \
             after `weave reset` or `ip -all netns delete`",
            format!("restart them with `docker restart {}`", arguments(names)),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;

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
        ];
        let fake = FakeEngine::start(Some("1.41"), responses);
        let engine = fake.engine().with_timeout(Duration::from_secs(600));
        let broken = [
            ("e1", "broken"),
            ("e2", "stopped"),
            ("e3", "restarted"),
            ("e4", "removed"),
        ];
        let broken = BTreeMap::from(broken.map(|(endpoint, name)| {
            let (id, name) = (name.to_owned(), name.to_owned());
            (endpoint.parse().unwrap(), Owner { id, name })
        }));
        let mut suspects = Suspects::default();
        assert!(suspects.update(&engine, &broken).await.is_empty());
        assert_eq!(suspects.update(&engine, &broken).await, ["broken"]);
        assert!(suspects.update(&engine, &BTreeMap::new()).await.is_empty());
    }
}
