//! One restricted container, with its answers and its sets in all of its gateways.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use parking_lot::Mutex;
use tracing::debug;
use weave_common::task::blocking;
use weave_common::types::{DnsName, SegmentId};
use weave_linux::nftables::{Counter, NftError};
use weave_policy::{Allowlist, Destination, NonPublic, Reach, Traffic, Verdict};
use weave_resolver::{DNS_PORT, Resolver};

use super::answers::{Answers, MAX_ANSWERS};
use super::filter::{Filter, Increases};
use super::flows::{FlowLog, Target};
use super::traces::{Explanation, Probe, Traces};
use crate::restriction::{RestrictedEndpoint, Restriction};

/// Maximum number of names under which a flow is recorded. Suggestions list any further names of
/// the address as lookups.
const MAX_NAMES_PER_FLOW: usize = 16;

/// The counters are read at the latest after this many addresses have been received. A burst of
/// lookups could otherwise evict an address before its use has been noticed.
const ANSWERS_PER_READING: usize = MAX_ANSWERS / 4;

/// State shared by all restricted containers.
#[derive(Debug)]
pub(super) struct Context {
    /// The host's `/run`.
    pub run_dir: PathBuf,
    pub resolver: Resolver,
    /// `None` until the host's addresses have been listed.
    pub non_public: Mutex<Option<NonPublic>>,
    pub flows: Mutex<FlowLog>,
}

/// A container with the label `works.weave.egress`.
#[derive(Debug)]
pub struct Restricted {
    context: Arc<Context>,
    /// The first endpoint's restriction. The other endpoints differ only in their subnets.
    restriction: Arc<Restriction>,
    /// The label with the addresses of its extra hosts.
    destinations: Allowlist,
    traces: Mutex<Traces>,
    /// The segment under which the container's lookups are listed.
    segment: SegmentId,
    /// The subnets of all the container's networks. Kept outside `state`, whose lock is held during
    /// netlink calls.
    subnets: Mutex<Vec<IpNet>>,
    /// Serialises asynchronous callers, so that they occupy at most one thread of the shared
    /// blocking pool while they wait for `state`.
    turn: tokio::sync::Mutex<()>,
    /// Locked during nftables transactions, so that no caller sees an address before it is open.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    answers: Answers,
    filters: Vec<Filter>,
    /// Whether all gateways are believed to agree with `answers`.
    is_applied: bool,
    /// The number of addresses received since the counters were last read.
    new_answers: usize,
}

/// Methods for the DNS responder. None of them blocks.
impl Restricted {
    /// Returns the destinations in the container's label.
    pub fn allowlist(&self) -> &Allowlist {
        &self.restriction.allowlist
    }

    /// Returns whether `address` is on one of the container's networks.
    pub fn is_neighbour(&self, address: IpAddr) -> bool {
        self.subnets
            .lock()
            .iter()
            .any(|subnet| subnet.contains(&address))
    }

    /// Returns whether any port of the external `address` is open.
    pub async fn is_open(self: &Arc<Self>, address: IpAddr) -> bool {
        let listed = self.destinations.ports_at(address, self.reach(address));
        let opened = self.with_state(move |_, state| state.answers.ports(address));
        !listed.is_empty() || !opened.await.is_empty()
    }

    /// Returns the DNS servers that Docker would forward the container's queries to, except those in
    /// the container or on its networks. From the host, their addresses lead elsewhere.
    pub fn name_servers(&self) -> Vec<SocketAddr> {
        let own = &self.restriction.name_servers;
        if own.is_empty() {
            return self.context.resolver.name_servers();
        }
        own.iter()
            .filter(|address| !address.is_loopback() && !self.is_neighbour(**address))
            .map(|address| (*address, DNS_PORT).into())
            .collect()
    }

    /// Records an allowed lookup of an external name that exists.
    pub fn record_allowed(&self, name: &DnsName) {
        if let Some(destination) = Destination::of_name(name.clone(), Reach::Public) {
            self.record_lookup(Target::Lookup(destination), Verdict::Allowed);
        }
    }

    /// Records an allowed reverse lookup, which a suggested label allows by opening `address`.
    pub async fn record_reverse(self: &Arc<Self>, address: IpAddr) {
        let names = self.with_state(move |this, state| this.names_of(address, &state.answers));
        let target = match names.await.into_iter().next() {
            Some(name) => Target::Lookup(name),
            None => Target::ReverseLookup,
        };
        self.record_lookup(target, Verdict::Allowed);
    }

    /// Records a denied lookup, given its description for the user.
    pub fn record_denied(&self, description: String) {
        self.record_lookup(Target::DeniedLookup(description), Verdict::Denied);
    }

    /// Opens the `addresses` that an upstream server has given for `name`, as far as the allowlist
    /// allows. Returns once all gateways accept traffic to the addresses.
    ///
    /// # Errors
    /// Fails if a gateway rejects the change.
    pub async fn open(
        self: &Arc<Self>,
        name: DnsName,
        addresses: Vec<IpAddr>,
    ) -> Result<(), NftError> {
        self.with_state(move |this, state| this.handle_answer(state, &name, addresses))
            .await
    }

    async fn with_state<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self, &mut State) -> T + Send + 'static,
    ) -> T {
        let _turn = self.turn.lock().await;
        let this = Arc::clone(self);
        blocking(move || call(&this, &mut this.state.lock())).await
    }

    fn record_lookup(&self, target: Target, verdict: Verdict) {
        let query = Counter {
            packets: 1,
            bytes: 0,
        };
        self.record(&self.segment, target, verdict, query);
    }
}

/// Methods for `weave trace`. None of the public ones blocks.
impl Restricted {
    /// Announces that a trace is going to look up `name`, possibly with a search domain.
    pub fn announce_lookup(&self, name: DnsName) {
        self.traces.lock().announce(name, Instant::now());
    }

    /// Returns whether a lookup of `name` has been announced.
    pub fn is_traced(&self, name: &DnsName) -> bool {
        self.traces.lock().expects(name)
    }

    /// Records the `addresses` that a trace has got for `name`, without opening them.
    pub fn record_traced(&self, name: &DnsName, addresses: &[IpAddr]) {
        self.traces.lock().handle_answer(name, addresses);
    }

    /// Prepares the gateways for a probe, and explains what they will do with it. `name` is the
    /// announced name that the trace has resolved to the probe's address.
    ///
    /// # Errors
    /// Fails if a gateway rejects the change.
    pub async fn announce_probe(
        self: &Arc<Self>,
        name: Option<DnsName>,
        mut probe: Probe,
    ) -> Result<Explanation, NftError> {
        // A socket sends to an IPv4-mapped address over IPv4.
        probe.address = probe.address.to_canonical();
        let name = name.and_then(|typed| self.traces.lock().full_name(&typed, probe.address));
        self.with_state(move |this, state| this.handle_probe(state, name.as_ref(), probe))
            .await
    }

    fn handle_probe(
        &self,
        state: &mut State,
        traced: Option<&DnsName>,
        probe: Probe,
    ) -> Result<Explanation, NftError> {
        let (address, reach) = (probe.address, self.reach(probe.address));
        let name = traced.or(state.answers.names(address).first().copied());
        let decide = |opened| {
            self.destinations
                .decide(name, (address, reach), opened, probe.traffic)
        };

        let mut opened = state.answers.ports(address);
        let is_closed = opened.is_empty();
        let without_lookup = decide(opened.clone()).verdict;
        if let Some(name) = traced {
            opened.extend(self.allowlist().opened_by(name, reach));
        }
        let decision = decide(opened);
        let needs_lookup = decision.verdict != without_lookup;

        let mut notes = Vec::new();
        if needs_lookup {
            notes.push(format!(
                "{address} is closed until the container looks up the name; a program that has \
                 stored the address is refused"
            ));
        }
        if is_closed && without_lookup == Verdict::Denied && state.answers.has_evicted() {
            notes.push(format!(
                "the container has got more than {MAX_ANSWERS} addresses, so idle ones were closed \
                 again; list a name without a wildcard to keep its addresses open"
            ));
        }

        for filter in &mut state.filters {
            filter.add_probe(probe, needs_lookup)?;
        }
        Ok(Explanation { decision, notes })
    }
}

/// Methods for [`Egress`](super::Egress). All of them block.
impl Restricted {
    pub(super) fn new(context: Arc<Context>, endpoint: &RestrictedEndpoint) -> Self {
        let restriction = endpoint.restriction.clone();
        let mut flows = context.flows.lock();
        flows.handle_start(&restriction.identity, &restriction.allowlist);
        drop(flows);

        let container = Self {
            context,
            destinations: restriction.destinations(),
            traces: Mutex::default(),
            restriction,
            segment: endpoint.segment.clone(),
            subnets: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        };
        container.add(endpoint);
        container
    }

    /// Adds an endpoint if it is new, and opens the already resolved addresses in its gateway.
    pub(super) fn add(&self, endpoint: &RestrictedEndpoint) {
        let mut state = self.state.lock();
        if state
            .filters
            .iter()
            .any(|filter| filter.endpoint == *endpoint)
        {
            return;
        }

        state
            .filters
            .push(Filter::new(&self.context.run_dir, endpoint.clone()));
        *self.subnets.lock() = state.subnets();
        if let Err(error) = state.reconcile() {
            debug!(%error, endpoint = %endpoint.id, "failed to open the known addresses");
        }
    }

    /// Removes all but these `endpoints`, and returns whether any is left.
    pub(super) fn retain(&self, endpoints: &[RestrictedEndpoint]) -> bool {
        let mut state = self.state.lock();
        let is_kept = |filter: &Filter| endpoints.contains(&filter.endpoint);
        if state.filters.iter().all(is_kept) {
            return true;
        }

        self.count_flows(&mut state, false);
        state.filters.retain(is_kept);
        *self.subnets.lock() = state.subnets();

        if state.filters.is_empty() {
            let identity = &self.restriction.identity;
            self.context
                .flows
                .lock()
                .handle_stop(identity, Instant::now());
        }
        !state.filters.is_empty()
    }

    /// Brings the flows up to date.
    pub(super) fn read_counters(&self) {
        self.count_flows(&mut self.state.lock(), false);
    }

    /// Makes room for new counters, repairs the sets of addresses, and forgets old traces.
    pub(super) fn maintain(&self) {
        let mut state = self.state.lock();
        self.count_flows(&mut state, true);
        if let Err(error) = state.reconcile().and_then(|()| self.close_host(&mut state)) {
            debug!(%error, "failed to check the open addresses of a container");
        }

        let now = Instant::now();
        self.traces.lock().expire(now);
        for filter in &mut state.filters {
            if let Err(error) = filter.expire_probes(now) {
                debug!(%error, "failed to delete the probes of a trace");
            }
        }
    }

    /// Closes the addresses that the host has acquired since an answer opened them.
    fn close_host(&self, state: &mut State) -> Result<(), NftError> {
        let Some(non_public) = self.context.non_public.lock().clone() else {
            return Ok(());
        };
        let change = state
            .answers
            .close(|address| non_public.reach(address) == Reach::Host);
        state
            .filters
            .iter_mut()
            .try_for_each(|filter| filter.apply(&change))
    }

    fn handle_answer(
        &self,
        state: &mut State,
        name: &DnsName,
        addresses: Vec<IpAddr>,
    ) -> Result<(), NftError> {
        state.new_answers += addresses.len();
        if state.new_answers >= ANSWERS_PER_READING {
            self.count_flows(state, false);
        }

        let with_ports = addresses.into_iter().map(|address| {
            (
                address,
                self.allowlist().opened_by(name, self.reach(address)),
            )
        });

        let is_exact = self.allowlist().has_exactly(name);
        let change = state.answers.handle_answer(name, is_exact, with_ports);
        if state.is_applied && state.filters.iter_mut().all(|f| f.apply(&change).is_ok()) {
            return Ok(());
        }
        state.reconcile()
    }

    fn count_flows(&self, state: &mut State, deletes_idle: bool) {
        state.new_answers = 0;
        for filter in &mut state.filters {
            match filter.read_counters(deletes_idle) {
                Ok(increases) => {
                    self.record_flows(&filter.endpoint.segment, increases, &mut state.answers)
                }
                Err(error) => debug!(%error, "failed to read the counters of outbound flows"),
            }
        }
    }

    fn record_flows(&self, segment: &SegmentId, increases: Increases, answers: &mut Answers) {
        if increases.was_full {
            self.context
                .flows
                .lock()
                .handle_loss(&self.restriction.identity);
        }

        let name_servers = self.name_servers();
        for (address, flows) in increases.flows {
            if flows
                .iter()
                .any(|(_, verdict, _)| *verdict == Verdict::Allowed)
            {
                answers.handle_use(address);
            }

            let mut destinations = self.names_of(address, answers);
            if destinations.is_empty() {
                destinations.push(Destination::Subnet(address.into()));
            }

            for (traffic, verdict, increase) in flows {
                // Protocols other than TCP and UDP need an entry without ports, which would also
                // allow DNS. Treat such traffic to a name server like a query.
                let port = match traffic {
                    Traffic::Port(_, port @ 1..) => port,
                    _ => DNS_PORT,
                };
                if name_servers.contains(&(address, port).into()) {
                    self.record(
                        segment,
                        Target::NameServer(address, traffic),
                        verdict,
                        increase,
                    );
                    continue;
                }

                // The client may have used any of the address's names. Record the flow under each
                // name, but count its packets only under the latest.
                let mut counter = increase;
                for destination in &destinations {
                    let target = Target::Connection(destination.clone(), traffic);
                    self.record(segment, target, verdict, std::mem::take(&mut counter));
                }
            }
        }
    }

    /// Returns the names with which a label could open `address`, starting with the most recent.
    fn names_of(&self, address: IpAddr, answers: &Answers) -> Vec<Destination> {
        let reach = self.reach(address);
        let mut names = Vec::new();
        for name in answers.names(address).into_iter().take(MAX_NAMES_PER_FLOW) {
            names.extend(Destination::of_name(name.clone(), reach));
        }

        // An extra host needs no keyword, whatever its address.
        for (name, other) in &self.restriction.extra_hosts {
            if *other == address {
                names.extend(Destination::of_name(name.clone(), Reach::Public));
            }
        }
        names
    }

    fn record(&self, segment: &SegmentId, target: Target, verdict: Verdict, increase: Counter) {
        let flow = (segment.clone(), target);
        let mut flows = self.context.flows.lock();
        flows.handle_flow(
            &self.restriction.identity,
            flow,
            verdict,
            increase,
            Instant::now(),
        );
    }

    fn reach(&self, address: IpAddr) -> Reach {
        self.context.reach(address)
    }
}

impl Context {
    pub(super) fn reach(&self, address: IpAddr) -> Reach {
        if let Some(non_public) = &*self.non_public.lock() {
            return non_public.reach(address);
        }

        // Fail closed: any address could be the host's own.
        match NonPublic::default().reach(address) {
            Reach::Reserved => Reach::Reserved,
            _ => Reach::Host,
        }
    }
}

impl State {
    fn subnets(&self) -> Vec<IpNet> {
        let restrictions = self
            .filters
            .iter()
            .map(|filter| &filter.endpoint.restriction);
        restrictions.flat_map(|one| &one.subnets).copied().collect()
    }

    /// Synchronises the recorded answers with the sets of all gateways. A restarted daemon adopts
    /// the gateways' addresses, and a new gateway receives the daemon's.
    fn reconcile(&mut self) -> Result<(), NftError> {
        self.is_applied = false;
        for filter in &mut self.filters {
            let change = self.answers.handle_found(&filter.openings()?);
            filter.apply(&change)?;
        }
        self.is_applied = true;
        Ok(())
    }
}
