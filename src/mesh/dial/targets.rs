//! Resolves the configured targets to socket addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::common::backoff::Backoff;
use crate::config::{Host, PeerAddress};
use crate::mesh::TargetStatus;
use crate::resolver::Resolver;

/// Interval at which resolved names are looked up again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Retry delay after a failed lookup.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(10));

/// The unresolved targets, by source.
pub(crate) type TargetsBySource = BTreeMap<String, Vec<PeerAddress>>;

/// The result of the latest completed lookup of each name.
type Lookups = BTreeMap<String, Result<Vec<IpAddr>, String>>;

/// Resolves the targets periodically and whenever they change, and calls `on_change` with each new
/// result. A slow lookup does not delay the other targets.
pub(crate) async fn run(
    resolver: Resolver,
    mut configured: watch::Receiver<TargetsBySource>,
    default_port: u16,
    on_change: impl Fn(Vec<TargetStatus>),
) {
    let mut before = Vec::new();
    let mut found = Lookups::new();
    let mut failures = 0;
    loop {
        let sources = configured.borrow_and_update().clone();
        let names = names(&sources);
        found.retain(|name, _| names.contains(name));
        let mut lookups: FuturesUnordered<_> = names
            .iter()
            .map(|name| async { (name.clone(), resolver.look_up(name).await) })
            .collect();
        let changed = loop {
            let now = targets(&sources, &found, default_port);
            if now != before {
                before.clone_from(&now);
                on_change(now);
            }
            tokio::select! {
                looked_up = lookups.next() => match looked_up {
                    Some((name, addresses)) => {
                        let addresses = addresses.map(|found| found.into_iter().collect());
                        found.insert(name, addresses.map_err(|error| error.to_string()));
                    }
                    None => break None,
                },
                changed = configured.changed() => break Some(changed),
            }
        };
        let changed = match changed {
            Some(changed) => changed,
            None => {
                let pause = if found.values().all(Result::is_ok) {
                    failures = 0;
                    REFRESH_INTERVAL
                } else {
                    failures += 1;
                    BACKOFF.delay(failures - 1)
                };
                tokio::select! {
                    changed = configured.changed() => changed,
                    () = sleep(pause) => continue,
                }
            }
        };
        if changed.is_err() {
            return;
        }
        failures = 0;
    }
}

/// Returns the distinct host names among the targets.
fn names(sources: &TargetsBySource) -> BTreeSet<String> {
    sources
        .values()
        .flatten()
        .filter_map(|peer| match peer.host() {
            Host::Name(name) => Some(name.clone()),
            Host::Ip(_) => None,
        })
        .collect()
}

/// Combines the targets with the lookup results that are available so far.
fn targets(sources: &TargetsBySource, found: &Lookups, default_port: u16) -> Vec<TargetStatus> {
    let all = sources
        .iter()
        .flat_map(|(source, peers)| peers.iter().map(move |peer| (source, peer)));
    let target = |(source, peer): (&String, &PeerAddress)| {
        let port = peer.port().unwrap_or(default_port);
        let ips = match peer.host() {
            Host::Ip(ip) => Ok(vec![*ip]),
            Host::Name(name) => match found.get(name) {
                Some(found) => found.clone(),
                None => Err(TargetStatus::RESOLVING.to_owned()),
            },
        };
        let (ips, error) = ips.map_or_else(|error| (Vec::new(), Some(error)), |ips| (ips, None));
        TargetStatus {
            target: peer.to_string(),
            source: source.clone(),
            addresses: ips
                .into_iter()
                .map(|ip| SocketAddr::new(ip, port))
                .collect(),
            error,
        }
    };
    all.map(target).collect()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::config::Paths;

    /// Spawns the resolver task and returns the stream of its results.
    fn resolve(
        configured: &watch::Sender<TargetsBySource>,
    ) -> mpsc::UnboundedReceiver<Vec<TargetStatus>> {
        let (sender, resolved) = mpsc::unbounded_channel();
        let on_change = move |targets| sender.send(targets).unwrap_or_default();
        let resolver = Resolver::new(Paths::of_host());
        tokio::spawn(run(resolver, configured.subscribe(), 6783, on_change));
        resolved
    }

    fn source(name: &str, targets: &[&str]) -> TargetsBySource {
        let targets = targets.iter().map(|target| target.parse().unwrap());
        TargetsBySource::from([(name.to_owned(), targets.collect())])
    }

    #[tokio::test]
    async fn ip_targets_do_not_wait_for_dns() {
        let configured = watch::Sender::new(source("settings", &["10.0.0.1", "x.invalid"]));
        let targets = resolve(&configured).recv().await.unwrap();
        assert_eq!(targets[0].addresses, ["10.0.0.1:6783".parse().unwrap()]);
        assert_eq!(targets[1].error.as_deref(), Some("DNS lookup in progress"));
    }

    #[tokio::test]
    async fn names_of_the_hosts_file_are_found() {
        let configured = watch::Sender::new(source("settings", &["localhost:1"]));
        let mut resolved = resolve(&configured);
        resolved.recv().await.unwrap();
        let targets = resolved.recv().await.unwrap();
        let addresses = &targets[0].addresses;
        assert!(
            addresses.contains(&"127.0.0.1:1".parse().unwrap()),
            "{addresses:?}"
        );
    }

    #[tokio::test]
    async fn the_targets_of_a_removed_source_are_dropped() {
        let configured = watch::Sender::new(source("command", &["10.0.0.1"]));
        let mut resolved = resolve(&configured);
        assert_eq!(resolved.recv().await.unwrap().len(), 1);
        configured.send_replace(TargetsBySource::new());
        assert_eq!(resolved.recv().await.unwrap(), []);
    }
}
