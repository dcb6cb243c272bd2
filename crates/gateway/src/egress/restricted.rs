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
use weave_policy::{Allowlist, Decision, Destination, NonPublic, Reach, Traffic, Verdict};
use weave_resolver::{DNS_PORT, Resolver};

use super::answers::Answers;
use super::filter::{Filter, Increases};
use super::flows::{FlowLog, Target};
use crate::restriction::{RestrictedEndpoint, Restriction};

/// Maximum number of names under which a flow is recorded. Suggestions list any further names of
/// the address as lookups.
const MAX_NAMES_PER_FLOW: usize = 16;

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
    restriction: Restriction,
    /// The segment under which the container's lookups are listed.
    segment: SegmentId,
    /// The subnets of all the container's networks. Kept outside `state`, whose lock is held during
    /// netlink calls.
    subnets: Mutex<Vec<IpNet>>,
    /// Serialises calls to `open`, so that they occupy at most one thread of the shared blocking
    /// pool while they wait for `state`.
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

    /// Returns the DNS servers that Docker would forward the container's queries to.
    pub fn name_servers(&self) -> Vec<SocketAddr> {
        let own = &self.restriction.name_servers;
        if own.is_empty() {
            return self.context.resolver.name_servers();
        }
        own.iter()
            .map(|address| (*address, DNS_PORT).into())
            .collect()
    }

    /// Records a lookup of an external name. Callers report an allowed name only if it exists.
    pub fn record_lookup(&self, name: &DnsName, verdict: Verdict) {
        // Skip reverse lookups and misspelt container names, which no allowlist would contain.
        if name.labels().next_back() == Some("arpa") || name.labels().count() == 1 {
            return;
        }
        let query = Counter {
            packets: 1,
            bytes: 0,
        };
        self.record(&self.segment, Target::Lookup(name.clone()), verdict, query);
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
        let _turn = self.turn.lock().await;
        let this = Arc::clone(self);
        blocking(move || this.handle_answer(&name, addresses)).await
    }

    /// Evaluates the allowlist for a connection to an external `address`, resolved from `name`.
    pub async fn decide(
        self: Arc<Self>,
        name: Option<DnsName>,
        address: IpAddr,
        traffic: Traffic,
    ) -> Decision {
        let this = Arc::clone(&self);
        let opened = blocking(move || this.state.lock().answers.ports(address)).await;
        let address = (address, self.reach(address));
        self.allowlist()
            .decide(name.as_ref(), address, opened, traffic)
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

    /// Makes room for new counters, and repairs the sets of addresses.
    pub(super) fn maintain(&self) {
        let mut state = self.state.lock();
        self.count_flows(&mut state, true);
        if let Err(error) = state.reconcile() {
            debug!(%error, "failed to check the open addresses of a container");
        }
    }

    fn handle_answer(&self, name: &DnsName, addresses: Vec<IpAddr>) -> Result<(), NftError> {
        let with_ports = addresses.into_iter().map(|address| {
            (
                address,
                self.allowlist().opened_by(name, self.reach(address)),
            )
        });

        let state = &mut *self.state.lock();
        let change = state.answers.handle_answer(name, with_ports);
        if state.is_applied && state.filters.iter_mut().all(|f| f.apply(&change).is_ok()) {
            return Ok(());
        }
        state.reconcile()
    }

    fn count_flows(&self, state: &mut State, deletes_idle: bool) {
        for filter in &mut state.filters {
            match filter.read_counters(deletes_idle) {
                Ok(increases) => {
                    self.record_flows(&filter.endpoint.segment, increases, &state.answers)
                }
                Err(error) => debug!(%error, "failed to read the counters of outbound flows"),
            }
        }
    }

    fn record_flows(&self, segment: &SegmentId, increases: Increases, answers: &Answers) {
        if increases.was_full {
            self.context
                .flows
                .lock()
                .handle_loss(&self.restriction.identity);
        }

        let name_servers = self.name_servers();
        for (address, flows) in increases.flows {
            // Record a reserved address as such, because allowing its name would not open it.
            let mut destinations = Vec::new();
            if self.reach(address) != Reach::Reserved {
                let names = answers.names(address).into_iter().take(MAX_NAMES_PER_FLOW);
                destinations.extend(names.cloned().map(Destination::Name));
            }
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

        // Fail closed: any address could be on one of the host's own subnets.
        match NonPublic::default().reach(address) {
            Reach::Public | Reach::Private => Reach::Private,
            Reach::Reserved => Reach::Reserved,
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
