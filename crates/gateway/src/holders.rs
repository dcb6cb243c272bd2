//! Names the container or the process that keeps a port from being published.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use std::{io, mem};

use weave_common::task::blocking;
use weave_linux::listeners;
use weave_policy::Protocol;

use super::label::PublishedPort;
use super::sockets::Unbound;

/// How long the result of a search through all processes is reused.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the name of a local container for which Docker publishes one of these ports.
pub type FindContainer = Box<dyn Fn(&RangeInclusive<u16>) -> Option<String> + Send + Sync>;

/// The process that has each taken port, if any was found, and the time of the search.
#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<PublishedPort, (Option<String>, Instant)>);

impl Holders {
    /// Describes why each port could not be bound.
    pub(super) async fn describe(
        &mut self,
        unbound: Vec<Unbound>,
        find_container: &FindContainer,
    ) -> Vec<String> {
        let mut previous = mem::take(&mut self.0);
        previous.retain(|_, (_, at)| at.elapsed() < SEARCH_INTERVAL);

        let mut problems = Vec::new();
        for Unbound {
            port,
            container,
            error,
        } in unbound
        {
            let subject = format!("cannot publish port {port} of container {container}");
            if error.source.kind() != io::ErrorKind::AddrInUse {
                problems.push(format!("{subject} at {error}"));
                continue;
            }
            if let Some(holder) = find_container(&port.numbers()) {
                problems.push(format!(
                    "{subject}: Docker publishes it for container {holder}"
                ));
                continue;
            }

            let (process, at) = match previous.remove(&port) {
                Some(search) => search,
                None => (find_process(port).await, Instant::now()),
            };
            problems.push(match &process {
                Some(name) => format!("{subject}: the process {name} is using it"),
                None => format!("{subject}: it is in use, and `ss -lntup` shows by what"),
            });
            self.0.insert(port, (process, at));
        }
        problems
    }
}

async fn find_process(port: PublishedPort) -> Option<String> {
    let protocol = match port.protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    };
    blocking(move || listeners::process_name(protocol, &port.numbers())).await
}
