//! Serves the queries of one sandbox.
//!
//! All work for a sandbox happens in one task with limits of its own. The tasks share a thread and
//! take turns after each query, whose cost is bounded. A container that floods or stalls its
//! queries therefore delays another one by only a few queries' time.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tracing::{debug, trace};
use weave_common::throttle::Throttle;
use weave_common::types::{DnsName, SegmentId};
use weave_linux::transparent::Addresses;
use weave_resolver::client::{Transport, read_message, write_message};
use weave_resolver::message::HEADER;

use super::egress;
use super::isolation::Switch;
use super::redirect::Redirect;
use crate::Shared;
use crate::acl::Client;
use crate::answer::intercepted::{self, Intercepted, Interception};
use crate::answer::{MAX_QUERY_SIZE, Parsed, QueryKind, QueryOutcome, Scratch, Zone, error_reply};
use crate::counters::IGNORED;
use crate::hold::Held;
use crate::outbound::OutboundPolicy;
use crate::sandbox::{Sandbox, Sandboxes};

/// Maximum number of UDP queries that wait for a name, a probe or an upstream server. Further ones
/// are dropped.
const MAX_PENDING: usize = 256;

/// Maximum number of TCP connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;

/// How long a query waits for Docker to report its container. That takes tens of milliseconds.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a probe. Docker answers its own names within milliseconds, and forwards all other
/// queries.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a query to Docker over TCP. Docker gives each of up to three servers 4 s.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for reading a query or writing a response over TCP.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a socket has failed, such as for lack of file descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// Responds to the queries that `redirect` diverts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Responder<'a> {
    pub(super) shared: &'a Shared,
    pub(super) egress: &'a dyn OutboundPolicy,
    pub(super) sandboxes: &'a watch::Receiver<Sandboxes>,
    /// The sandbox's key in `sandboxes`.
    pub(super) path: &'a Path,
    pub(super) redirect: &'a Redirect,
    pub(super) switch: &'a Switch,
}

impl Responder<'_> {
    /// Serves UDP and TCP. Returns only if the container's firewall drops the daemon's packets.
    pub(super) async fn run(self) {
        // Pipelined queries cost the daemon far more than the container.
        let throttle = Throttle::new("a container's DNS over TCP");
        tokio::select! {
            () = self.serve_datagrams() => {}
            () = throttle.run(self.serve_connections()) => {}
        }
    }

    /// Waits until `condition` holds for the sandbox, or it has no network.
    pub(super) async fn wait_until(self, condition: fn(&Zone, &Sandbox) -> bool) {
        self.wait_for(|zone, sandbox| sandbox.networks.is_empty() || condition(zone, sandbox))
            .await;
    }

    /// Waits until `condition` holds for the sandbox, or it is gone.
    async fn wait_for(self, condition: impl Fn(&Zone, &Sandbox) -> bool) {
        let mut sandboxes = self.sandboxes.clone();
        let mut zone_changes = self.shared.changes.subscribe();
        loop {
            sandboxes.mark_unchanged();
            if self.read(&condition).unwrap_or(true) {
                return;
            }

            let changed = tokio::select! {
                changed = sandboxes.changed() => changed,
                changed = zone_changes.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Queries the zone and the sandbox. Returns `None` if the container has left its last network.
    fn read<T>(self, query: impl FnOnce(&Zone, &Sandbox) -> T) -> Option<T> {
        let sandboxes = self.sandboxes.borrow();
        let sandbox = sandboxes.get(self.path)?;
        Some(self.shared.read(|zone| query(zone, sandbox)))
    }

    async fn serve_datagrams(self) {
        let mut buffer = [0; MAX_QUERY_SIZE];
        let mut scratch = Scratch::new(rand::random());
        let mut pending = FuturesUnordered::new();

        loop {
            let received = tokio::select! {
                received = self.redirect.receive(&mut buffer) => received,
                Some(is_allowed) = pending.next() => {
                    yield_now().await;
                    if is_allowed { continue } else { return }
                }
            };
            let (length, addresses) = match received {
                Ok(received) => received,
                Err(error) => {
                    debug!(%error, "failed to receive a query");
                    sleep(ERROR_DELAY).await;
                    continue;
                }
            };

            let query = &buffer[..length];
            if let Some(decision) = self.decide_now(query, Transport::Udp, &mut scratch) {
                if !self.send(decision, query, addresses, &scratch) {
                    return;
                }
            } else if pending.len() < MAX_PENDING {
                pending.push(self.finish_datagram(query.to_vec(), addresses));
            }

            // Yield after every query, so that one container cannot starve the others.
            yield_now().await;
        }
    }

    /// Handles a datagram that must wait. Returns the result of [`send`](Self::send).
    async fn finish_datagram(self, query: Vec<u8>, addresses: Addresses) -> bool {
        let mut scratch = Scratch::new(rand::random());
        let decision = self
            .decide_later(&query, Transport::Udp, &mut scratch)
            .await;
        self.send(decision, &query, addresses, &scratch)
    }

    /// Carries out the decision on a datagram. Returns `false` if the container's firewall has
    /// dropped the packet. Any other failure counts as packet loss.
    fn send(
        self,
        decision: Interception,
        query: &[u8],
        addresses: Addresses,
        scratch: &Scratch,
    ) -> bool {
        let sent = match decision {
            Interception::Reply(..) => self.redirect.respond(addresses, &scratch.out),
            Interception::Pass(_) => self.redirect.pass(addresses, query),
            Interception::Probe | Interception::Hold(_) | Interception::Ignore => Ok(()),
        };
        let Err(error) = sent else {
            return true;
        };

        trace!(%error, ?decision, "failed to send a DNS message");
        error.kind() != io::ErrorKind::PermissionDenied
    }

    async fn serve_connections(self) {
        let turn = Mutex::new(());
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.redirect.accept(), if connections.len() < MAX_CONNECTIONS => {
                    match accepted {
                        Ok(stream) => {
                            self.switch.isolate().await;
                            connections.push(self.serve_connection(stream, &turn));
                        }
                        Err(error) => {
                            debug!(%error, "cannot accept a DNS connection");
                            sleep(ERROR_DELAY).await;
                        }
                    }
                }
                Some(result) = connections.next() => {
                    trace!(?result, "a DNS connection ended");
                }
            }
        }
    }

    /// Serves a connection. All connections of the sandbox share `turn`.
    async fn serve_connection(self, mut stream: TcpStream, turn: &Mutex<()>) -> io::Result<()> {
        // The responses to pipelined queries must not wait for each other's acknowledgements.
        stream.set_nodelay(true)?;
        let mut scratch = Scratch::new(rand::random());

        loop {
            take_turn(turn).await;
            let query = timeout(IDLE_TIMEOUT, read_message(&mut stream, MAX_QUERY_SIZE)).await??;

            let decision = match self.decide_now(&query, Transport::Tcp, &mut scratch) {
                Some(decision) => decision,
                None => {
                    self.decide_later(&query, Transport::Tcp, &mut scratch)
                        .await
                }
            };

            match decision {
                Interception::Reply(..) => {}
                Interception::Pass(_) => {
                    let response = self.redirect.query_over_tcp(&query);
                    scratch.out = timeout(DOCKER_TIMEOUT, response).await??;
                }
                Interception::Probe | Interception::Hold(_) | Interception::Ignore => return Ok(()),
            }
            timeout(IDLE_TIMEOUT, write_message(&mut stream, &scratch.out)).await??;
        }
    }

    /// Decides on a query and counts it, unless it must wait. Leaves any response in `scratch.out`.
    fn decide_now(
        self,
        query: &[u8],
        transport: Transport,
        scratch: &mut Scratch,
    ) -> Option<Interception> {
        let started = Instant::now();
        match self.ask_zone(query, transport, None, scratch) {
            Interception::Probe | Interception::Hold(_) => None,
            Interception::Pass(_) if self.egress.container(self.path).is_some() => None,
            decision => {
                self.count(decision, started);
                Some(decision)
            }
        }
    }

    /// Like [`decide_now`](Self::decide_now), for the queries that it has left.
    async fn decide_later(
        self,
        query: &[u8],
        transport: Transport,
        scratch: &mut Scratch,
    ) -> Interception {
        // Wait briefly for Docker to report the container, which can make the probe unnecessary.
        if self.ask_zone(query, transport, None, scratch) == Interception::Probe {
            let _ = timeout(REPORT_TIMEOUT, self.wait_until(Zone::knows_container_of)).await;
        }

        let mut started = Instant::now();
        let mut decision = self.ask_zone(query, transport, None, scratch);
        if decision == Interception::Probe {
            let response = self.probe(query).await.unwrap_or_default();
            let from_docker = intercepted::addresses_from_docker(&response);
            started = Instant::now();
            decision = self.ask_zone(query, transport, Some(&from_docker), scratch);
        }

        if let Interception::Hold(address) = decision {
            let held = self.hold(query, address).await;
            started = Instant::now();
            decision = match self.ask_zone(query, transport, None, scratch) {
                Interception::Hold(_) if held == Held::Nameless => {
                    Interception::Pass(QueryKind::Ptr)
                }
                Interception::Hold(_) => {
                    scratch.out = error_reply(query, ResponseCode::ServFail);
                    Interception::Reply(QueryKind::Ptr, QueryOutcome::Failed)
                }
                decision => decision,
            };
        }

        if let Interception::Pass(kind) = decision
            && let Some((response, outcome)) = self.resolve_external(query, transport).await
        {
            scratch.out = response;
            self.shared.counters.add(&[(kind, outcome, None)]);
            return Interception::Reply(kind, outcome);
        }
        self.count(decision, started);
        decision
    }

    /// Waits until `address` has a name. It counts as nameless if Docker has one for it.
    async fn hold(self, query: &[u8], address: IpAddr) -> Held {
        let segments = self
            .read(|zone, sandbox| zone.segments_with(address, Client::Sandbox(sandbox)))
            .unwrap_or_default();
        let named = self.wait_for(|zone, sandbox| zone.reverse_name(address, sandbox).is_some());

        let is_known_to_docker = async {
            // Until a local container is registered, its name may lead to a namesake elsewhere.
            if !segments.iter().any(SegmentId::is_swarm) {
                sleep(REPORT_TIMEOUT).await;
            }
            let response = self.redirect.query_over_udp(query).await;
            response.is_ok_and(|response| intercepted::is_answered_by_docker(&response))
        };

        let held = tokio::select! {
            held = self.shared.holds.wait(address, &segments, named) => held,
            true = is_known_to_docker => return Held::Nameless,
        };
        if held == Held::Nameless && self.read(Zone::is_restored_for) == Some(false) {
            return Held::Late;
        }
        held
    }

    /// Looks up a query in the weaveDNS zone. Leaves any response in `scratch.out`.
    fn ask_zone(
        self,
        query: &[u8],
        transport: Transport,
        from_docker: Option<&[IpAddr]>,
        scratch: &mut Scratch,
    ) -> Interception {
        let intercepted = Intercepted {
            query: &Parsed::new(query),
            transport,
            from_docker,
        };

        scratch.out.clear();
        self.read(|zone, sandbox| zone.intercept(intercepted, sandbox, scratch))
            .unwrap_or_else(|| intercepted.without_zone())
    }

    /// Returns the response of outbound policy, or `None` if the query is left to Docker.
    async fn resolve_external(
        self,
        query: &[u8],
        transport: Transport,
    ) -> Option<(Vec<u8>, QueryOutcome)> {
        let container = self.egress.container(self.path)?;
        let docker_may_know = |name: &DnsName| {
            let sandboxes = self.sandboxes.borrow();
            sandboxes
                .get(self.path)
                .is_none_or(|sandbox| sandbox.docker_may_know(name))
        };
        egress::resolve(
            container.as_ref(),
            query,
            transport,
            docker_may_know,
            self.probe(query),
        )
        .await
    }

    fn count(self, decision: Interception, started: Instant) {
        let sample = match decision {
            Interception::Reply(kind, outcome) => (kind, outcome, Some(started.elapsed())),
            Interception::Pass(kind) => (kind, QueryOutcome::Forwarded, None),
            Interception::Probe | Interception::Hold(_) | Interception::Ignore => IGNORED,
        };
        self.shared.counters.add(&[sample]);
    }

    /// Returns Docker's response to an A query for the name in `query`. It has a complete header.
    async fn probe(self, query: &[u8]) -> Option<Vec<u8>> {
        let probe = intercepted::probe(query)?;
        match timeout(PROBE_TIMEOUT, self.redirect.query_over_udp(&probe)).await {
            Ok(Ok(response)) if response.len() >= HEADER => Some(response),
            failure => {
                trace!(?failure, "Docker has not answered a probe");
                None
            }
        }
    }
}

/// Lets the other sandboxes run, so that more connections give a container no more of the thread.
async fn take_turn(turn: &Mutex<()>) {
    let _turn = turn.lock().await;
    yield_now().await;
}
