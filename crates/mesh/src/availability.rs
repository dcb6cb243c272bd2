//! The one rule by which names, published ports, virtual IPs, the catalog and the status choose among
//! the replicas of a service.

use super::Presence;

/// How well a replica can serve clients from this host, from best to worst.
///
/// New connections go to the [best](Self::retain_best) replicas. The last one is therefore never given
/// up because of a doubt about its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Availability {
    /// Comes first, because a doubt about a host may be wrong, whereas this is the host's own report.
    is_unready: bool,
    presence: Presence,
}

impl Availability {
    /// Combines the presence of a replica's record with whether it is ready: running, healthy, and
    /// neither paused nor stopping.
    pub fn new(presence: Presence, is_ready: bool) -> Self {
        Self {
            is_unready: !is_ready,
            presence,
        }
    }

    /// Returns whether the replica is ready, and nothing casts doubt on its host.
    pub fn can_serve(self) -> bool {
        !self.is_unready && self.presence == Presence::Reachable
    }

    /// Keeps the replicas with the best availability.
    pub fn retain_best<T>(replicas: &mut Vec<T>, availability: impl Fn(&T) -> Self) {
        let best = replicas.iter().map(&availability).min();
        replicas.retain(|replica| Some(availability(replica)) == best);
    }
}
