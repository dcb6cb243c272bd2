//! Finds the containers whose servers listen only on our networks, although Docker sends the clients of
//! `-p` to their second interface. That happens to a server that listens at its hostname.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_common::task::blocking;
use weave_docker::engine::Timestamp;
use weave_docker::mirror::Container;
use weave_linux::listeners::tcp_listeners;
use weave_linux::netns::NetNs;

/// A container is checked again after half of its age, within these limits. Servers start early.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(300);

/// The result for each container by its ID, and until when that holds.
#[derive(Debug, Default)]
pub(crate) struct ListenerProbe(BTreeMap<String, (bool, Instant)>);

impl ListenerProbe {
    /// Returns the IDs of those `containers` that listen only elsewhere.
    pub(crate) async fn probe(&mut self, containers: Vec<Arc<Container>>) -> BTreeSet<String> {
        let now = Instant::now();
        let mut previous = std::mem::take(&mut self.0);
        for container in containers {
            let id = container.id.clone();
            let result = match previous.remove(&id) {
                Some(known @ (_, until)) if now < until => known,
                _ => {
                    let age = Timestamp::now().since(container.started_at());
                    let interval = (age / 2).clamp(MIN_INTERVAL, MAX_INTERVAL);

                    // This fails if the container has just exited.
                    let is_elsewhere = blocking(move || listens_elsewhere(&container)).await;
                    (is_elsewhere.unwrap_or(false), now + interval)
                }
            };
            self.0.insert(id, result);
        }

        let found = self.0.iter().filter(|(_, (is_elsewhere, _))| *is_elsewhere);
        found.map(|(id, _)| id.clone()).collect()
    }
}

fn listens_elsewhere(container: &Container) -> io::Result<bool> {
    let Some(detail) = &container.detail else {
        return Ok(false);
    };
    let listeners = tcp_listeners(&NetNs::open(format!("/proc/{}/ns/net", detail.pid))?)?;
    let ours = Vec::from_iter(container.attachments.iter().flat_map(|one| one.addresses()));

    for mapping in container
        .host_ports
        .iter()
        .filter(|one| one.protocol == "tcp")
    {
        let on_port = listeners.iter().filter(|one| one.port() == mapping.port);
        let addresses = on_port.map(|one| one.ip().to_canonical());
        let addresses = Vec::from_iter(addresses.filter(|one| !one.is_loopback()));
        if !addresses.is_empty() && addresses.iter().all(|one| ours.contains(one)) {
            return Ok(true);
        }
    }
    Ok(false)
}
