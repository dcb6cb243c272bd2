//! Finds the containers that listen on none of the TCP ports that they publish.
//!
//! The kernel's socket table is read, because a probe would show up in the application's logs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::labels::ContainerLabels;
use weave_common::task::blocking;
use weave_docker::mirror::Container;
use weave_gateway::{PUBLISH, Request};
use weave_policy::Protocol;

/// How long a container counts as listening before it is checked again.
const OPEN_INTERVAL: Duration = Duration::from_secs(25);

/// The same for one that does not listen.
const CLOSED_INTERVAL: Duration = Duration::from_secs(5);

/// The length of a line in `/proc/net/tcp`. Listeners come first, and a longer read would make the
/// kernel walk the connections of the whole host.
const LINE_BYTES: usize = 150;

/// `TCP_LISTEN` in that file.
const LISTEN: &str = "0A";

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
    let ipv4 = File::open(format!("/proc/{pid}/net/tcp"))?;
    // The kernel may lack IPv6.
    let ipv6 = File::open(format!("/proc/{pid}/net/tcp6")).ok();

    for table in [ipv4].into_iter().chain(ipv6) {
        for line in BufReader::with_capacity(LINE_BYTES, table).lines().skip(1) {
            let Some((address, port)) = parse_listener(&line?) else {
                break;
            };
            if ports.contains(&port) && !address.to_canonical().is_loopback() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the local address in a line of the table, if that describes a listener.
fn parse_listener(line: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace();
    let (words, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != LISTEN {
        return None;
    }

    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_on_loopback_does_not_count() {
        for (address, expected) in [("127.0.0.1:0", false), ("0.0.0.0:0", true)] {
            let listener = TcpListener::bind(address).unwrap();
            let ports = [listener.local_addr().unwrap().port()].into();
            assert_eq!(listens(std::process::id(), &ports).unwrap(), expected);
        }
    }
}
