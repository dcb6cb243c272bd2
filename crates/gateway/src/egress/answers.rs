//! The addresses that one container has received in DNS answers. Sans-IO.
//!
//! Their number is limited. Answers are grouped into queues, and the longest queue loses its least
//! recently used one (longest queue drop). Rotating addresses thus displace each other, and not
//! those of another exact name, nor those that the container keeps using.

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

/// The most recent answers, and the ports that they open.
#[derive(Debug, Default)]
pub(super) struct Answers {
    answers: BTreeMap<Key, Answer>,
    /// The answers of each queue, by their sequence numbers.
    queues: BTreeMap<Queue, BTreeMap<u64, Key>>,
    /// The number of answers that need each opening.
    openings: BTreeMap<Opening, usize>,
    sequence: u64,
    has_evicted: bool,
}

#[derive(Debug)]
struct Answer {
    ports: BTreeSet<AllowedPorts>,
    queue: Queue,
    /// The sequence number of the latest lookup.
    received: u64,
    /// The sequence number of the latest lookup or use.
    refreshed: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Queue {
    origin: Origin,
    /// Whether the container has sent packets to the address.
    is_used: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// A name that the label lists without a wildcard.
    Exact(DnsName),
    /// The set for these ports, which a previous daemon has filled.
    Adopted(AllowedPorts),
    /// Any name below a wildcard.
    Wildcard,
    /// Any answer that opens nothing, and only gives flows their names.
    Closed,
}

/// The elements to add to and delete from the kernel's sets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    pub opened: BTreeSet<Opening>,
    pub closed: BTreeSet<Opening>,
}

impl Answers {
    /// Records that `name` has resolved to these addresses, each with the ports to open there.
    /// `is_exact` tells whether the label lists the name without a wildcard.
    pub(super) fn handle_answer(
        &mut self,
        name: &DnsName,
        is_exact: bool,
        addresses: impl IntoIterator<Item = (IpAddr, BTreeSet<AllowedPorts>)>,
    ) -> Change {
        let mut change = Change::default();
        for (address, ports) in addresses {
            let origin = if ports.is_empty() {
                Origin::Closed
            } else if is_exact {
                Origin::Exact(name.clone())
            } else {
                Origin::Wildcard
            };
            self.insert((address, Some(name.clone())), origin, ports, &mut change);
        }
        change
    }

    /// Records that packets have passed to or from `address`.
    pub(super) fn handle_use(&mut self, address: IpAddr) {
        // One answer for each open port is enough. An address can have thousands of names.
        let mut covered = BTreeSet::<AllowedPorts>::new();
        let mut keys = Vec::new();
        for (key, answer) in self.at(address) {
            if keys.is_empty() || !answer.ports.is_subset(&covered) {
                covered.extend(&answer.ports);
                keys.push(key.clone());
            }
        }

        for key in keys {
            let mut answer = self.dequeue(&key).expect("the answer was just found");
            self.sequence += 1;
            answer.refreshed = self.sequence;
            answer.queue.is_used = true;
            self.enqueue(key, answer);
        }
    }

    /// Forgets the answers that have opened an address for which `is_forbidden` is now true.
    pub(super) fn close(&mut self, is_forbidden: impl Fn(IpAddr) -> bool) -> Change {
        let mut keys = Vec::new();
        for (key, answer) in &self.answers {
            if !answer.ports.is_empty() && is_forbidden(key.0) {
                keys.push(key.clone());
            }
        }

        let mut change = Change::default();
        for key in keys {
            self.remove(&key, &mut change);
        }
        change
    }

    /// Adopts any unknown openings that were `found` in the kernel. Returns the change that brings
    /// the kernel in line with the recorded answers.
    pub(super) fn handle_found(&mut self, found: &BTreeSet<Opening>) -> Change {
        for &(address, ports) in found {
            if !self.openings.contains_key(&(address, ports)) {
                let origin = Origin::Adopted(ports);
                self.insert(
                    (address, None),
                    origin,
                    [ports].into(),
                    &mut Change::default(),
                );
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
        let answers = self.at(address).into_iter();
        answers.filter_map(|((_, name), _)| name.as_ref()).collect()
    }

    /// Returns whether an address has ever been closed for lack of room.
    pub(super) fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// Returns the answers with an address, starting with the most recent.
    fn at(&self, address: IpAddr) -> Vec<(&Key, &Answer)> {
        let later = self.answers.range((address, None)..);
        let mut own: Vec<_> = later.take_while(|(key, _)| key.0 == address).collect();
        own.sort_unstable_by_key(|(_, answer)| Reverse(answer.received));
        own
    }

    fn insert(
        &mut self,
        key: Key,
        origin: Origin,
        mut ports: BTreeSet<AllowedPorts>,
        change: &mut Change,
    ) {
        let (mut before, is_used) = match self.dequeue(&key) {
            Some(answer) => (answer.ports, answer.queue.is_used),
            None => (BTreeSet::new(), false),
        };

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
        let answer = Answer {
            ports,
            queue: Queue { origin, is_used },
            received: self.sequence,
            refreshed: self.sequence,
        };
        self.enqueue(key, answer);

        if self.answers.len() > MAX_ANSWERS {
            self.evict(change);
        }
    }

    fn evict(&mut self, change: &mut Change) {
        let longest = self.queues.values().max_by_key(|queue| queue.len());
        let oldest = longest.and_then(|queue| queue.values().next().cloned());
        self.remove(&oldest.expect("there are too many answers"), change);
        self.has_evicted |= !change.closed.is_empty();
    }

    fn enqueue(&mut self, key: Key, answer: Answer) {
        let queue = self.queues.entry(answer.queue.clone()).or_default();
        queue.insert(answer.refreshed, key.clone());
        self.answers.insert(key, answer);
    }

    /// Takes an answer out, but leaves its ports open.
    fn dequeue(&mut self, key: &Key) -> Option<Answer> {
        let answer = self.answers.remove(key)?;
        self.queues
            .get_mut(&answer.queue)?
            .remove(&answer.refreshed);
        Some(answer)
    }

    fn remove(&mut self, key: &Key, change: &mut Change) {
        let answer = self.dequeue(key).expect("the answer exists");
        for ports in answer.ports {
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
        answers.handle_answer(&name.parse().unwrap(), name.starts_with("exact"), addresses)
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
        assert_eq!(answers.queues.values().flatten().count(), MAX_ANSWERS);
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
        let change = answers.handle_answer(&"cdn.example".parse().unwrap(), false, many);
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

    #[test]
    fn exact_names_and_used_addresses_outlast_rotating_answers() {
        for rotating in ["cdn.example", "exact-cdn.example"] {
            let mut answers = Answers::default();
            answer(&mut answers, "exact.example", 0);
            answer(&mut answers, rotating, 1);
            answers.handle_use(address(1));
            for number in 2..3 * MAX_ANSWERS {
                answer(&mut answers, rotating, number);
            }

            let is_open = |number| !answers.ports(address(number)).is_empty();
            assert_eq!([0, 1, 2].map(is_open), [true, true, false]);
            assert_eq!(answer(&mut answers, "new.example", 2).opened.len(), 1);
        }
    }

    #[test]
    fn an_address_in_use_outlasts_those_that_were_used_once() {
        let mut answers = Answers::default();
        for number in 0..3 * MAX_ANSWERS {
            assert_eq!(answer(&mut answers, "cdn.example", number).opened.len(), 1);
            answers.handle_use(address(number));
            if number % 1000 == 0 {
                answers.handle_use(address(0));
            }
        }

        let change = answers.close(|other| other <= address(1));
        assert_eq!(change.closed, [(address(0), ALL_PORTS)].into());
    }
}
