//! Resolves the configured targets to socket addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_common::backoff::Backoff;
use weave_common::peer_address::{Host, PeerAddress};
use weave_common::types::PeerId;
use weave_resolver::{ResolveError, Resolver};

use crate::TargetStatus;

/// Interval at which resolved names are looked up again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Retry delay after a failed lookup.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(10));

/// The unresolved targets, by source.
pub(crate) type TargetsBySource = BTreeMap<String, Vec<PeerAddress>>;

/// The result of the latest completed lookup of each name.
type Lookups = BTreeMap<String, Result<BTreeSet<IpAddr>, ResolveError>>;

/// Resolves the targets periodically and whenever they change, and calls `on_change` with each new
/// result. A slow lookup does not delay the other targets.
pub(crate) async fn run(
    resolver: Resolver,
    mut configured: watch::Receiver<TargetsBySource>,
    default_port: u16,
    on_change: impl Fn(Vec<TargetStatus>),
) {
    let mut reported = Vec::new();
    let mut report = |sources: &TargetsBySource, found: &Lookups| {
        let current = targets(sources, found, default_port);
        if current != reported {
            reported.clone_from(&current);
            on_change(current);
        }
    };

    let mut found = Lookups::new();
    let mut failures = 0;
    loop {
        // Report at once the targets that need no lookup: IP addresses, and names from the last
        // round.
        let sources = configured.borrow_and_update().clone();
        let names = names(&sources);
        found.retain(|name, _| names.contains(name));
        report(&sources, &found);

        let round = async {
            let mut lookups: FuturesUnordered<_> = names
                .iter()
                .map(|name| async { (name.clone(), resolver.look_up(name).await) })
                .collect();
            while let Some((name, result)) = lookups.next().await {
                found.insert(name, result);
                report(&sources, &found);
            }
            sleep(next_delay(&found, &mut failures)).await;
        };

        // New targets interrupt both the lookups and the delay after them.
        tokio::select! {
            () = round => {}
            changed = configured.changed() => match changed {
                Ok(()) => failures = 0,
                Err(_) => return,
            },
        }
    }
}

/// Returns the delay until the next round of lookups, and counts consecutive rounds with
/// `failures`.
fn next_delay(found: &Lookups, failures: &mut u32) -> Duration {
    if found.values().all(Result::is_ok) {
        *failures = 0;
        return REFRESH_INTERVAL;
    }

    let delay = BACKOFF.delay(*failures);
    *failures += 1;
    delay
}

/// Returns the distinct host names among the targets.
fn names(sources: &TargetsBySource) -> BTreeSet<String> {
    sources
        .values()
        .flatten()
        .filter_map(|peer| match peer.host() {
            Host::Name(name) if !is_id(name) => Some(name.clone()),
            Host::Name(_) | Host::Ip(_) => None,
        })
        .collect()
}

/// Returns whether a target is the ID of a host, which is invited but cannot be dialled.
fn is_id(name: &str) -> bool {
    name.parse::<PeerId>().is_ok()
}

/// Combines the targets with the lookup results that are available so far.
fn targets(sources: &TargetsBySource, found: &Lookups, default_port: u16) -> Vec<TargetStatus> {
    let mut targets = Vec::new();
    for (source, peers) in sources {
        for peer in peers {
            targets.push(target(source, peer, found, default_port));
        }
    }
    targets
}

fn target(source: &str, peer: &PeerAddress, found: &Lookups, default_port: u16) -> TargetStatus {
    let port = peer.port().unwrap_or(default_port);
    let with_port = |ip: &IpAddr| SocketAddr::new(*ip, port);

    let (addresses, error) = match peer.host() {
        Host::Ip(ip) => (vec![with_port(ip)], None),
        Host::Name(name) if is_id(name) => (Vec::new(), None),
        Host::Name(name) => match found.get(name) {
            Some(Ok(ips)) => (ips.iter().map(with_port).collect(), None),
            Some(Err(error)) => (Vec::new(), Some(error.to_string())),
            None => (Vec::new(), Some(TargetStatus::RESOLVING.to_owned())),
        },
    };

    TargetStatus {
        target: peer.to_string(),
        source: source.to_owned(),
        addresses,
        error,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use weave_common::paths::Paths;

    use super::*;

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
