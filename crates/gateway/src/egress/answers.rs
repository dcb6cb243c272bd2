//! The addresses that one container has received in DNS answers. Sans-IO.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::types::DnsName;
use weave_policy::AllowedPorts;

/// Maximum number of (address, name) pairs. This exceeds the capacity of the largest DNS message.
pub(super) const MAX_ANSWERS: usize = 4096;

/// An address and its allowed ports. Each opening is an element of an nftables set.
pub(super) type Opening = (IpAddr, AllowedPorts);

/// An address and its name, which is unknown if only a previous daemon has seen the answer.
type Key = (IpAddr, Option<DnsName>);

/// The eviction order: answers that open no port go first, then the least recent answers.
type Rank = (bool, u64);

/// The most recent answers, and the ports that they open.
#[derive(Debug, Default)]
pub(super) struct Answers {
    answers: BTreeMap<Key, (Rank, BTreeSet<AllowedPorts>)>,
    by_rank: BTreeMap<Rank, Key>,
    /// The number of answers that need each opening.
    openings: BTreeMap<Opening, usize>,
    sequence: u64,
}

/// The elements to add to and delete from the kernel's sets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    pub opened: BTreeSet<Opening>,
    pub closed: BTreeSet<Opening>,
}

impl Answers {
    /// Records that `name` has resolved to these addresses, each with the ports to open there.
    pub(super) fn handle_answer(
        &mut self,
        name: &DnsName,
        addresses: impl IntoIterator<Item = (IpAddr, BTreeSet<AllowedPorts>)>,
    ) -> Change {
        let mut change = Change::default();
        for (address, ports) in addresses {
            self.insert((address, Some(name.clone())), ports, &mut change);
        }
        change
    }

    /// Adopts any unknown openings that were `found` in the kernel. Returns the change that brings
    /// the kernel in line with the recorded answers.
    pub(super) fn handle_found(&mut self, found: &BTreeSet<Opening>) -> Change {
        for &(address, ports) in found {
            if !self.openings.contains_key(&(address, ports)) {
                self.insert((address, None), [ports].into(), &mut Change::default());
            }
        }

        let wanted: BTreeSet<_> = self.openings.keys().copied().collect();
        Change {
            opened: &wanted - found,
            closed: found - &wanted,
        }
    }

    /// Returns the ports that are open at an address.
    pub(super) fn ports(&self, address: IpAddr) -> BTreeSet<AllowedPorts> {
        let later = self.openings.range((address, None)..).map(|(key, _)| key);
        let own = later.take_while(|(other, _)| *other == address);
        own.map(|(_, ports)| *ports).collect()
    }

    /// Returns the names of an address, starting with the most recent.
    pub(super) fn names(&self, address: IpAddr) -> Vec<&DnsName> {
        let mut names = Vec::new();
        for ((other, name), ((_, sequence), _)) in self.answers.range((address, None)..) {
            if *other != address {
                break;
            }
            names.extend(name.as_ref().map(|name| (Reverse(*sequence), name)));
        }
        names.sort_unstable();
        names.into_iter().map(|(_, name)| name).collect()
    }

    fn insert(&mut self, key: Key, mut ports: BTreeSet<AllowedPorts>, change: &mut Change) {
        let mut before = BTreeSet::new();
        if let Some((rank, ports)) = self.answers.remove(&key) {
            self.by_rank.remove(&rank);
            before = ports;
        }

        for new in ports.difference(&before) {
            let opening = (key.0, *new);
            let count = self.openings.entry(opening).or_default();
            *count += 1;
            if *count == 1 && !change.closed.remove(&opening) {
                change.opened.insert(opening);
            }
        }
        ports.append(&mut before);

        self.sequence += 1;
        let rank = (!ports.is_empty(), self.sequence);
        self.by_rank.insert(rank, key.clone());
        self.answers.insert(key, (rank, ports));

        if self.answers.len() > MAX_ANSWERS {
            self.evict(change);
        }
    }

    fn evict(&mut self, change: &mut Change) {
        let (_, key) = self
            .by_rank
            .pop_first()
            .expect("there are too many answers");
        let (_, all_ports) = self.answers.remove(&key).expect("each rank has an answer");

        for ports in all_ports {
            let opening = (key.0, ports);
            let count = self
                .openings
                .remove(&opening)
                .expect("the answer was counted");
            if count > 1 {
                self.openings.insert(opening, count - 1);
            } else if !change.opened.remove(&opening) {
                change.closed.insert(opening);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ALL_PORTS: AllowedPorts = None;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(number as u32).into()
    }

    fn answer(answers: &mut Answers, name: &str, number: usize) -> Change {
        let addresses = [(address(number), [ALL_PORTS].into())];
        answers.handle_answer(&name.parse().unwrap(), addresses)
    }

    #[test]
    fn rotating_answers_displace_only_the_least_recent() {
        let mut answers = Answers::default();
        let mut kernel = BTreeSet::new();
        for number in 1..=100_000 {
            for (name, number) in [("cdn.example", number), ("db.example", 0)] {
                let change = answer(&mut answers, name, number);
                assert!(!change.closed.contains(&(address(0), ALL_PORTS)));
                assert!(change.opened.into_iter().all(|new| kernel.insert(new)));
                assert!(change.closed.iter().all(|old| kernel.remove(old)));
            }
        }

        assert_eq!(kernel.len(), MAX_ANSWERS);
        assert_eq!(answers.by_rank.len(), MAX_ANSWERS);
        assert_eq!(answers.handle_found(&kernel), Change::default());
    }

    #[test]
    fn an_address_stays_open_while_any_of_its_names_is_known() {
        let mut answers = Answers::default();
        answer(&mut answers, "first.example", 0);
        for number in 1..MAX_ANSWERS {
            answer(&mut answers, "cdn.example", number);
        }

        assert_eq!(answer(&mut answers, "second.example", 0), Change::default());
        assert_eq!(
            answers.names(address(0)),
            [&"second.example".parse().unwrap()]
        );
        assert_eq!(answers.ports(address(0)), [ALL_PORTS].into());
    }

    #[test]
    fn answers_that_open_nothing_displace_no_others() {
        let mut answers = Answers::default();
        answer(&mut answers, "db.example", 0);

        let many = (1..=2 * MAX_ANSWERS).map(|number| (address(number), BTreeSet::new()));
        let change = answers.handle_answer(&"cdn.example".parse().unwrap(), many);
        assert_eq!(change, Change::default());
    }

    #[test]
    fn the_kernel_s_addresses_are_adopted_and_completed() {
        let mut answers = Answers::default();
        answer(&mut answers, "db.example", 1);

        let change = answers.handle_found(&[(address(2), ALL_PORTS)].into());
        assert_eq!(change.opened, [(address(1), ALL_PORTS)].into());
        assert!(change.closed.is_empty());
        assert_eq!(answers.ports(address(2)), [ALL_PORTS].into());
    }
}
