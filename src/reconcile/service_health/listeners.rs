//! Finds the containers that listen on none of the TCP ports that they publish.
//!
//! The kernel's socket table is read, because a probe would show up in the application's logs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use weave_common::labels::ContainerLabels;
use weave_common::task::blocking;
use weave_docker::mirror::Container;
use weave_gateway::{PUBLISH, Request};
use weave_linux::listeners::tcp_listeners;
use weave_linux::netns::NetNs;
use weave_policy::Protocol;

/// How long a container counts as listening before it is checked again.
const OPEN_INTERVAL: Duration = Duration::from_secs(25);

/// The same for one that does not listen.
const CLOSED_INTERVAL: Duration = Duration::from_secs(5);

/// Whether each container listens, and until when that holds, by the PID of its first process.
#[derive(Debug, Default)]
pub(super) struct Listeners(BTreeMap<u32, (bool, Instant)>);

impl Listeners {
    /// Forgets the results that are due for another check.
    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, until)| now < *until);
    }

    /// Returns the first port on which a container should listen, unless it listens on any.
    pub(super) async fn closed_port(
        &mut self,
        container: &Container,
        labels: &ContainerLabels,
    ) -> Option<u16> {
        // Other runtimes have their own network stack, and a privileged container may forward ports.
        let detail = container.detail.as_ref()?;
        if !labels.has(PUBLISH) || detail.is_privileged || !detail.runtime.contains("runc") {
            return None;
        }

        let mut ports = BTreeSet::new();
        for (port, target) in Request::new(&container.name, labels).ok()?.ports {
            // A server may use only UDP, although both protocols are published.
            if port.protocol != Protocol::Tcp {
                return None;
            }
            ports.extend(target..=target.saturating_add(port.last - port.first));
        }
        let (first, pid) = (*ports.first()?, detail.pid);

        if let Some((is_open, _)) = self.0.get(&pid) {
            return (!is_open).then_some(first);
        }

        // This fails if the container has just exited.
        let is_open = blocking(move || listens(pid, &ports)).await.ok()?;
        let interval = if is_open {
            OPEN_INTERVAL
        } else {
            CLOSED_INTERVAL
        };
        self.0.insert(pid, (is_open, Instant::now() + interval));
        (!is_open).then_some(first)
    }
}

/// Returns whether the network namespace of a process accepts outside connections to any of `ports`.
fn listens(pid: u32, ports: &BTreeSet<u16>) -> io::Result<bool> {
    let listeners = tcp_listeners(&NetNs::open(format!("/proc/{pid}/ns/net"))?)?;
    Ok(listeners
        .iter()
        .any(|local| ports.contains(&local.port()) && !local.ip().to_canonical().is_loopback()))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_on_loopback_does_not_count() {
        for (address, expected) in [
            ("127.0.0.1:0", false),
            ("0.0.0.0:0", true),
            ("[::]:0", true),
        ] {
            let listener = TcpListener::bind(address).unwrap();
            let ports = [listener.local_addr().unwrap().port()].into();
            assert_eq!(listens(std::process::id(), &ports).unwrap(), expected);
        }
    }
}
