//! The sans-IO IGMP and MLD querier for the local containers on one segment.
//!
//! It follows the router side of RFC 2236: general queries find listeners, and after a leave,
//! group-specific queries check whether any remain. Sources are not tracked. Groups expire after a
//! number of unanswered queries instead of a time, so pausing the daemon does not expire them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use tracing::trace;
use weave_common::forwarding::{Groups, MLD_ROUTERS};
use weave_network::Listeners;

use super::packet::{Change, IGMP_ROUTERS, QUERY_INTERVAL, ROBUSTNESS};

/// Time over which listeners spread their responses to a periodic query (RFC 3376, section 8.3).
const RESPONSE_TIME: Duration = Duration::from_secs(10);

/// Interval between the queries at startup and after a leave (RFC 3376, section 8.8).
const FAST_INTERVAL: Duration = Duration::from_secs(1);

/// Response time for those queries. It leaves a margin before the next step.
const FAST_RESPONSE_TIME: Duration = Duration::from_millis(500);

/// Maximum number of group-specific queries in each [`FAST_INTERVAL`]. One report can leave hundreds
/// of groups, and each query goes to all containers.
const MAX_SPECIFIC_QUERIES: usize = 16;

/// Delay before a new port is queried. A container's first reports are lost if it sends them
/// before the bridge has enabled its port.
const NEW_PORT_DELAY: Duration = Duration::from_secs(3);

/// Link-local groups that only multicast routers join: all routers, DVMRP, PIM, and the
/// destinations of reports. ff02::2 is omitted, because every IPv6 unicast router joins it.
const ROUTER_GROUPS: [IpAddr; 6] = [
    IpAddr::V4(Ipv4Addr::new(224, 0, 0, 2)),
    IpAddr::V4(Ipv4Addr::new(224, 0, 0, 4)),
    IpAddr::V4(Ipv4Addr::new(224, 0, 0, 13)),
    IpAddr::V4(IGMP_ROUTERS),
    IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xd)),
    IpAddr::V6(MLD_ROUTERS),
];

/// A query to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Query {
    /// The group, or the unspecified address for a general query.
    pub(super) group: IpAddr,
    pub(super) max_response: Duration,
    /// The names of the bridge ports on which to send it.
    pub(super) ports: BTreeSet<String>,
}

/// Tracks the groups that have local listeners.
#[derive(Debug)]
pub(super) struct Querier {
    ports: BTreeSet<String>,
    /// When each new port is queried.
    new_ports: BTreeMap<String, Instant>,
    /// The number of general queries since the last report for each group.
    groups: BTreeMap<IpAddr, u8>,
    /// The number of general queries since a group last did not fit in `groups`.
    overflow: Option<u8>,
    /// The groups whose last listener may have left.
    leaving: BTreeMap<IpAddr, Countdown>,
    budget: Budget,
    /// Set until the listeners have had time to respond to the initial queries.
    startup: Option<Countdown>,
    next_general_query: Instant,
    queries: VecDeque<Query>,
}

/// A series of [`ROBUSTNESS`] queries at [`FAST_INTERVAL`], followed by a wait for the responses.
#[derive(Debug)]
struct Countdown {
    left: u8,
    due: Instant,
}

/// The queries that leaves may still cause in the current [`FAST_INTERVAL`].
#[derive(Debug)]
struct Budget {
    specific: usize,
    /// Whether a general query may stand in for too many specific ones.
    has_general: bool,
    renewed_at: Instant,
}

impl Querier {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            ports: BTreeSet::new(),
            new_ports: BTreeMap::new(),
            groups: BTreeMap::new(),
            overflow: None,
            leaving: BTreeMap::new(),
            budget: Budget::new(now),
            startup: Some(Countdown::new(now)),
            next_general_query: now + QUERY_INTERVAL,
            queries: VecDeque::new(),
        }
    }

    /// Returns the local listeners, or `None` if they are not fully known yet.
    pub(super) fn listeners(&self) -> Option<Listeners> {
        if self.startup.is_some() {
            return None;
        }

        let has_router = ROUTER_GROUPS
            .iter()
            .any(|group| self.groups.contains_key(group));
        if has_router {
            Some(Listeners::Router)
        } else if self.overflow.is_some() {
            Some(Listeners::TooMany)
        } else {
            Some(Listeners::Groups(self.groups.keys().copied().collect()))
        }
    }

    /// Sets the bridge ports of the local containers.
    pub(super) fn set_ports(&mut self, ports: BTreeSet<String>, now: Instant) {
        for port in ports.difference(&self.ports) {
            self.new_ports.insert(port.clone(), now + NEW_PORT_DELAY);
        }
        self.ports = ports;
    }

    /// Applies a change that a listener has reported.
    pub(super) fn handle_change(&mut self, change: Change, now: Instant) {
        match change {
            Change::Join(group) => self.handle_join(group),
            // Other listeners may remain, so the group is only dropped if queries go unanswered.
            Change::Leave(group) => {
                if self.groups.contains_key(&group) {
                    self.leaving.entry(group).or_insert(Countdown::new(now));
                }
            }
        }
    }

    /// Starts again after reports were lost.
    pub(super) fn handle_loss(&mut self, now: Instant) {
        // Wait before querying, in case the responses are what overflowed the socket.
        let ports = std::mem::take(&mut self.ports);
        *self = Self {
            ports,
            ..Self::new(now + FAST_INTERVAL)
        };
    }

    /// Advances the timers. All reports received until `now` must have been handled.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.advance_startup(now);
        if self.next_general_query <= now {
            self.start_query_interval(now);
        }
        self.advance_leaves(now);

        let due = self.new_ports.extract_if(.., |_, due| *due <= now);
        let new_ports = due.map(|(port, _)| port).collect();
        self.query_all(FAST_RESPONSE_TIME, new_ports);
    }

    /// Returns the time at which to call [`handle_timeout`](Self::handle_timeout).
    pub(super) fn poll_timeout(&self) -> Instant {
        let countdowns = self.leaving.values().chain(&self.startup);
        countdowns
            .map(|countdown| countdown.due)
            .chain(self.new_ports.values().copied())
            .fold(self.next_general_query, Instant::min)
    }

    /// Returns the next query to send.
    pub(super) fn poll_query(&mut self) -> Option<Query> {
        self.queries.pop_front()
    }

    fn handle_join(&mut self, group: IpAddr) {
        // Other groups are always flooded, so their listeners do not matter.
        if !Groups::is_prunable(group) && !ROUTER_GROUPS.contains(&group) {
            return;
        }
        self.leaving.remove(&group);

        if self.groups.len() < Listeners::MAX_GROUPS || self.groups.contains_key(&group) {
            self.groups.insert(group, 0);
        } else {
            self.overflow = Some(0);
        }
    }

    fn advance_startup(&mut self, now: Instant) {
        let Some(countdown) = self.startup.take_if(|countdown| countdown.due <= now) else {
            return;
        };

        self.startup = countdown.next(now);
        if self.startup.is_some() {
            self.query_all(FAST_RESPONSE_TIME, self.ports.clone());
        }
    }

    /// Expires the groups that have missed too many general queries, and sends the next one.
    fn start_query_interval(&mut self, now: Instant) {
        self.next_general_query = now + QUERY_INTERVAL;

        self.groups.retain(|_, unanswered| {
            *unanswered += 1;
            *unanswered <= ROBUSTNESS
        });

        // The groups that did not fit expire together, in the same way.
        self.overflow = match self.overflow {
            Some(unanswered) if unanswered < ROBUSTNESS => Some(unanswered + 1),
            _ => None,
        };

        self.query_all(RESPONSE_TIME, self.ports.clone());
    }

    /// Asks for the remaining listeners of groups that were left, and drops those that have none.
    fn advance_leaves(&mut self, now: Instant) {
        let due: Vec<_> = self
            .leaving
            .extract_if(.., |_, countdown| countdown.due <= now)
            .collect();

        let mut asked = Vec::new();
        for (group, countdown) in due {
            if countdown.left == 0 {
                trace!(%group, "the last listener has left");
                self.groups.remove(&group);
            } else {
                asked.push((group, countdown));
            }
        }
        if asked.is_empty() {
            return;
        }

        if self.budget.renewed_at <= now {
            self.budget = Budget::new(now + FAST_INTERVAL);
        }
        if let Some(left) = self.budget.specific.checked_sub(asked.len()) {
            self.budget.specific = left;
            for (group, _) in &asked {
                self.query(*group, FAST_RESPONSE_TIME, self.ports.clone());
            }
        } else if std::mem::take(&mut self.budget.has_general) {
            self.query_all(FAST_RESPONSE_TIME, self.ports.clone());
        } else {
            for (group, mut countdown) in asked {
                countdown.due = self.budget.renewed_at;
                self.leaving.insert(group, countdown);
            }
            return;
        }

        for (group, countdown) in asked {
            self.leaving
                .extend(countdown.next(now).map(|next| (group, next)));
        }
    }

    /// Queues a general query for both IPv4 and IPv6.
    fn query_all(&mut self, max_response: Duration, ports: BTreeSet<String>) {
        self.query(Ipv4Addr::UNSPECIFIED.into(), max_response, ports.clone());
        self.query(Ipv6Addr::UNSPECIFIED.into(), max_response, ports);
    }

    fn query(&mut self, group: IpAddr, max_response: Duration, ports: BTreeSet<String>) {
        if !ports.is_empty() {
            self.queries.push_back(Query {
                group,
                max_response,
                ports,
            });
        }
    }
}

impl Budget {
    fn new(renewed_at: Instant) -> Self {
        Self {
            specific: MAX_SPECIFIC_QUERIES,
            has_general: true,
            renewed_at,
        }
    }
}

impl Countdown {
    fn new(due: Instant) -> Self {
        Self {
            left: ROBUSTNESS,
            due,
        }
    }

    /// Accounts for a query sent at `now`, or returns `None` if the series is over.
    fn next(self, now: Instant) -> Option<Self> {
        Some(Self {
            left: self.left.checked_sub(1)?,
            due: now + FAST_INTERVAL,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));

    /// A querier with one port and a simulated clock.
    struct Segment {
        querier: Querier,
        now: Instant,
    }

    impl Segment {
        fn new() -> Self {
            let now = Instant::now();
            let mut querier = Querier::new(now);
            querier.set_ports(["vp1".to_owned()].into(), now);
            let mut segment = Self { querier, now };
            segment.run(10, &[]);
            segment
        }

        fn report(&mut self, change: Change) {
            self.querier.handle_change(change, self.now);
        }

        /// Runs for `seconds`, answers queries for `joined`, and returns the queries.
        fn run(&mut self, seconds: u64, joined: &[IpAddr]) -> Vec<Query> {
            let end = self.now + Duration::from_secs(seconds);
            let mut queries = Vec::new();
            while self.querier.poll_timeout() <= end {
                self.now = self.querier.poll_timeout();
                self.querier.handle_timeout(self.now);
                while let Some(query) = self.querier.poll_query() {
                    let is_asked = |g: &&IpAddr| query.group.is_unspecified() || query.group == **g;
                    for group in joined.iter().filter(is_asked) {
                        self.report(Change::Join(*group));
                    }
                    queries.push(query);
                }
            }
            self.now = end;
            queries
        }

        #[track_caller]
        fn assert_groups(&self, groups: &[IpAddr]) {
            let expected = Listeners::Groups(groups.iter().copied().collect());
            assert_eq!(self.querier.listeners(), Some(expected));
        }
    }

    #[test]
    fn listeners_are_unknown_after_a_loss_until_they_have_been_queried() {
        let mut segment = Segment::new();
        segment.querier.handle_loss(segment.now);
        segment.run(2, &[GROUP]);
        assert_eq!(segment.querier.listeners(), None);
        segment.run(1, &[GROUP]);
        segment.assert_groups(&[GROUP]);
    }

    #[test]
    fn a_join_counts_at_once_and_a_leave_only_for_the_last_listener() {
        let mut segment = Segment::new();
        segment.report(Change::Join(GROUP));
        segment.assert_groups(&[GROUP]);
        segment.report(Change::Leave(GROUP));
        segment.run(5, &[GROUP]);
        segment.assert_groups(&[GROUP]);
        segment.report(Change::Leave(GROUP));
        assert_eq!(segment.run(2, &[]).len(), 2);
        segment.assert_groups(&[]);
    }

    #[test]
    fn a_silent_listener_expires_but_not_while_the_daemon_is_paused() {
        let mut segment = Segment::new();
        segment.run(1000, &[GROUP]);
        segment.now += Duration::from_secs(3600);
        segment.querier.handle_timeout(segment.now);
        segment.assert_groups(&[GROUP]);
        segment.run(250, &[]);
        segment.assert_groups(&[]);
    }

    #[test]
    fn only_a_new_port_is_queried_for_its_lost_reports() {
        let mut segment = Segment::new();
        let ports = ["vp1", "vp2"].map(str::to_owned);
        segment.querier.set_ports(ports.into(), segment.now);
        let queries = segment.run(5, &[GROUP]);
        assert!(queries.iter().all(|query| query.ports.iter().eq(["vp2"])));
        segment.assert_groups(&[GROUP]);
    }

    #[test]
    fn link_local_groups_are_ignored_unless_they_reveal_a_router() {
        let mut segment = Segment::new();
        for address in ["224.0.0.251", "ff02::2", "ff02::1:ff00:1", "10.0.0.1"] {
            segment.report(Change::Join(address.parse().unwrap()));
        }
        segment.assert_groups(&[]);
        segment.report(Change::Join(IGMP_ROUTERS.into()));
        assert_eq!(segment.querier.listeners(), Some(Listeners::Router));
    }

    #[test]
    fn too_many_groups_are_reported_until_they_fit_again() {
        let mut segment = Segment::new();
        let numbers = 0..=Listeners::MAX_GROUPS as u32;
        let groups: Vec<_> = numbers
            .map(|number| Ipv4Addr::from(0xef00_0000 + number).into())
            .collect();
        segment.run(1000, &groups);
        assert_eq!(segment.querier.listeners(), Some(Listeners::TooMany));
        segment.run(1000, &groups[1..]);
        segment.assert_groups(&groups[1..]);
    }

    #[test]
    fn many_leaves_cause_few_queries() {
        let start = Instant::now();
        let mut querier = Querier::new(start);
        querier.set_ports(["vp1".to_owned()].into(), start);

        let mut queries = 0;
        for report in 0..400_u32 {
            let now = start + Duration::from_millis(25) * report;
            for number in 0..60 {
                let group = Ipv4Addr::from_bits(0xef01_0000 + 60 * (report % 4) + number).into();
                querier.handle_change(Change::Join(group), now);
                querier.handle_change(Change::Leave(group), now);
            }
            querier.handle_timeout(now);
            queries += std::iter::from_fn(|| querier.poll_query()).count();
        }
        assert!(
            queries < 10 * (MAX_SPECIFIC_QUERIES + 4),
            "{queries} queries in 10 s"
        );

        while !querier.leaving.is_empty() {
            querier.handle_timeout(querier.poll_timeout());
        }
        assert!(querier.groups.is_empty());
    }
}
