//! Remembers for which local servers flows have been lost, so that suggestions can say so. Sans-IO.
//!
//! A loss belongs to a container. Restarting the container begins a new, complete observation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::survey::{BlindSpot, Cause};
use super::workload::Identity;

/// The identities of the local containers, by port name. A container that has no policy, or whose
/// name is not known yet, has `None`.
pub(super) type Servers = BTreeMap<String, Option<Identity>>;

/// The losses of the local containers, by port name.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<String, Loss>);

#[derive(Debug)]
struct Loss {
    server: Option<Identity>,
    causes: BTreeSet<Cause>,
    /// When the loss occurred or the container was last running, whichever is later.
    updated: Instant,
}

impl Losses {
    /// Records that flows to the container on `port` have been lost.
    pub(super) fn record(
        &mut self,
        port: &str,
        server: Option<&Identity>,
        cause: Cause,
        now: Instant,
    ) {
        let loss = self.0.entry(port.to_owned()).or_insert_with(|| Loss {
            server: server.map(Identity::without_replica),
            causes: BTreeSet::new(),
            updated: now,
        });
        loss.causes.insert(cause);
        loss.updated = now;
    }

    /// Forgets the losses of containers that have been replaced, or have been gone for `lifetime`.
    pub(super) fn handle_servers(&mut self, servers: &Servers, lifetime: Duration, now: Instant) {
        let running = servers.values().flatten().map(Identity::without_replica);
        let running: BTreeSet<_> = running.collect();

        self.0.retain(|port, loss| {
            if let Some(server) = servers.get(port) {
                loss.server = server.as_ref().map(Identity::without_replica);
                loss.updated = now;
                return true;
            }

            let Some(server) = &loss.server else {
                return false;
            };
            !running.contains(server) && now.duration_since(loss.updated) < lifetime
        });
    }

    pub(super) fn blind_spots(&self) -> BTreeSet<BlindSpot> {
        let mut blind_spots = BTreeSet::new();
        for loss in self.0.values() {
            if let Some(server) = &loss.server {
                blind_spots.extend(
                    loss.causes
                        .iter()
                        .map(|cause| BlindSpot::new(server, *cause)),
                );
            }
        }
        blind_spots
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::tests::workload;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn a_loss_lasts_until_the_container_is_replaced_or_long_gone() {
        let db = workload("shop/db", &[]).identity;
        let on_port = |port: &str| Servers::from([(port.to_owned(), db.clone())]);
        let start = Instant::now();

        for (servers, after, is_reported) in [
            (on_port("old"), 2 * DAY, true),
            (on_port("new"), Duration::ZERO, false),
            (Servers::new(), DAY / 2, true),
            (Servers::new(), DAY, false),
        ] {
            let mut losses = Losses::default();
            losses.record("old", None, Cause::Restarted, start);
            losses.handle_servers(&on_port("old"), DAY, start);

            losses.handle_servers(&servers, DAY, start + after);
            assert_eq!(!losses.blind_spots().is_empty(), is_reported, "{servers:?}");
        }
    }
}
