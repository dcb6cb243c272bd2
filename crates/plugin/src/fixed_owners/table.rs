//! Combines the claims that the managers have published.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use weave_common::types::PeerId;
use weave_mesh::Presence;

use super::claims::{Claim, owner};

/// The relation of a service to an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ownership {
    /// No service is known to list the address.
    Unclaimed,
    /// The service owns it.
    Own {
        /// Whether swarm may leave an old task running until its replacement has started.
        starts_first: bool,
    },
    /// Another service owns it.
    Foreign {
        /// The name of the service that has the address.
        owner: String,
        /// Whether the managers know both claims. Otherwise, the owner may just have been removed.
        is_confirmed: bool,
    },
}

/// The claims according to each manager, which may be this host.
#[derive(Debug, Default)]
pub(super) struct Table {
    managers: BTreeMap<PeerId, (Vec<Claim>, Presence)>,
}

impl Table {
    /// Replaces a host's list, which is `None` unless it is a manager.
    pub(super) fn set(&mut self, host: PeerId, claims: Option<Vec<Claim>>, presence: Presence) {
        match claims {
            Some(claims) => self.managers.insert(host, (claims, presence)),
            None => self.managers.remove(&host),
        };
    }

    /// Returns the claims of all reachable managers.
    pub(super) fn current_claims(&self) -> Vec<Claim> {
        self.current_lists().concat()
    }

    /// Returns whether `service` may use `address`.
    ///
    /// The consent of one manager is enough, because another's Engine may have stopped responding,
    /// so that it still lists a service that has been removed.
    pub(super) fn ownership(&self, service: &str, address: Ipv4Addr) -> Ownership {
        let mut lists = self.current_lists();
        if lists.is_empty() {
            lists.extend(self.managers.values().map(|(claims, _)| claims.as_slice()));
        }

        let mut owners = Vec::new();
        for claims in &lists {
            owners.extend(owner(claims, address));
        }

        let is_own = |claim: &Claim| claim.service == service && claim.contains(address);
        if owners.iter().any(|claim| is_own(claim)) {
            let starts_first = owners
                .iter()
                .any(|claim| is_own(claim) && claim.starts_first);
            return Ownership::Own { starts_first };
        }

        match owners.first() {
            Some(claim) => Ownership::Foreign {
                owner: claim.service.clone(),
                is_confirmed: lists.into_iter().flatten().any(is_own),
            },
            None => Ownership::Unclaimed,
        }
    }

    fn current_lists(&self) -> Vec<&[Claim]> {
        let mut lists = Vec::new();
        for (claims, presence) in self.managers.values() {
            if *presence == Presence::Reachable {
                lists.push(claims.as_slice());
            }
        }
        lists
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixed_owners::claims::tests::claims;

    #[test]
    fn an_outdated_manager_counts_only_without_a_current_one() {
        let [outdated, current] = [1, 2].map(|byte| PeerId::from_bytes([byte; 16]));
        let list = |service| Some(claims(&[(service, 1, "10.0.0.5")], &[]));
        let of = |table: &Table, service| table.ownership(service, [10, 0, 0, 5].into());
        let mut table = Table::default();
        assert_eq!(of(&table, "new"), Ownership::Unclaimed);

        table.set(outdated, list("old"), Presence::Missing);
        assert!(matches!(of(&table, "new"), Ownership::Foreign { .. }));

        table.set(current, list("new"), Presence::Reachable);
        assert!(matches!(of(&table, "old"), Ownership::Foreign { .. }));

        table.set(outdated, list("old"), Presence::Reachable);
        assert!(matches!(of(&table, "new"), Ownership::Own { .. }));
    }
}
