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
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tracing::{debug, trace};

use super::isolation::Switch;
use super::redirect::Redirect;
use crate::dns::Shared;
use crate::dns::answer::intercepted::{self, Intercepted, Interception};
use crate::dns::answer::{MAX_QUERY_SIZE, Outcome, Parsed, QueryKind, Scratch, Zone};
use crate::dns::counters::IGNORED;
use crate::dns::sandbox::{Sandbox, Sandboxes};
use crate::linux::transparent::Addresses;
use crate::resolver::client::{Transport, read_message, write_message};

/// Maximum number of UDP queries that wait for a probe. Further ones are dropped.
const MAX_PROBES: usize = 64;

/// Maximum number of TCP connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;

/// How long a query waits for Docker to report its container. That takes tens of milliseconds.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a probe. Docker answers its own names within milliseconds, and forwards the others.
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
    pub(super) sandboxes: &'a watch::Receiver<Sandboxes>,
    /// The sandbox's key in `sandboxes`.
    pub(super) path: &'a Path,
    pub(super) redirect: &'a Redirect,
    pub(super) switch: &'a Switch,
}

impl Responder<'_> {
    /// Serves UDP and TCP. Returns only if the container's firewall drops the daemon's packets.
    pub(super) async fn run(self) {
        tokio::select! {
            () = self.serve_datagrams() => {}
            () = self.serve_connections() => {}
        }
    }

    /// Waits until `condition` holds for the sandbox, or the sandbox is gone.
    pub(super) async fn wait_until(self, condition: fn(&Zone, &Sandbox) -> bool) {
        let mut sandboxes = self.sandboxes.clone();
        let mut zone_changes = self.shared.changes.subscribe();
        loop {
            let holds = match sandboxes.borrow_and_update().get(self.path) {
                Some(sandbox) => self.shared.read(|zone| condition(zone, sandbox)),
                None => true,
            };
            if holds {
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

    async fn serve_datagrams(self) {
        let mut buffer = [0; MAX_QUERY_SIZE];
        let mut scratch = Scratch::new(rand::random());
        let mut probes = FuturesUnordered::new();

        loop {
            let received = tokio::select! {
                received = self.redirect.receive(&mut buffer) => received,
                Some(is_allowed) = probes.next() => {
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
            match self.decide(query, Transport::Udp, None, &mut scratch) {
                Interception::Probe if probes.len() < MAX_PROBES => {
                    probes.push(self.probe_datagram(query.to_vec(), addresses));
                }
                decision => {
                    if !self.send(decision, query, addresses, &scratch) {
                        return;
                    }
                }
            }

            // Containers take turns after every query.
            yield_now().await;
        }
    }

    /// Handles a datagram that needs a probe. Returns what [`send`](Self::send) does.
    async fn probe_datagram(self, query: Vec<u8>, addresses: Addresses) -> bool {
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
            Interception::Probe | Interception::Ignore => Ok(()),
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

            let mut decision = self.decide(&query, Transport::Tcp, None, &mut scratch);
            if decision == Interception::Probe {
                decision = self
                    .decide_later(&query, Transport::Tcp, &mut scratch)
                    .await;
            }

            match decision {
                Interception::Reply(..) => {}
                Interception::Pass(_) => {
                    let response = self.redirect.query_over_tcp(&query);
                    scratch.out = timeout(DOCKER_TIMEOUT, response).await??;
                }
                Interception::Probe | Interception::Ignore => return Ok(()),
            }
            timeout(IDLE_TIMEOUT, write_message(&mut stream, &scratch.out)).await??;
        }
    }

    /// Decides on a query and counts it. Leaves any response in `scratch.out`.
    fn decide(
        self,
        query: &[u8],
        transport: Transport,
        from_docker: Option<&[IpAddr]>,
        scratch: &mut Scratch,
    ) -> Interception {
        let started = Instant::now();
        let intercepted = Intercepted {
            query: &Parsed::new(query),
            transport,
            from_docker,
        };

        scratch.out.clear();
        let decision = match self.sandboxes.borrow().get(self.path) {
            Some(sandbox) => self
                .shared
                .read(|zone| zone.intercept(intercepted, sandbox, scratch)),
            // The container has just left its last network.
            None => Interception::Pass(QueryKind::Other),
        };

        let sample = match decision {
            Interception::Reply(kind, outcome) => (kind, outcome, Some(started.elapsed())),
            Interception::Pass(kind) => (kind, Outcome::Forwarded, None),
            Interception::Ignore => IGNORED,
            Interception::Probe => return decision,
        };
        self.shared.counters.add(&[sample]);
        decision
    }

    /// Decides on a query that needs a probe. The need ends if the container is reported in time.
    async fn decide_later(
        self,
        query: &[u8],
        transport: Transport,
        scratch: &mut Scratch,
    ) -> Interception {
        let _ = timeout(REPORT_TIMEOUT, self.wait_until(Zone::knows_container_of)).await;
        let decision = self.decide(query, transport, None, scratch);
        if decision != Interception::Probe {
            return decision;
        }

        let from_docker = self.probe(query).await;
        self.decide(query, transport, Some(&from_docker), scratch)
    }

    /// Returns the addresses that Docker itself has for the name in `query`.
    async fn probe(self, query: &[u8]) -> Vec<IpAddr> {
        let Some(probe) = intercepted::probe(query) else {
            return Vec::new();
        };

        match timeout(PROBE_TIMEOUT, self.redirect.query_over_udp(&probe)).await {
            Ok(Ok(response)) => intercepted::addresses_from_docker(&response),
            failure => {
                trace!(?failure, "Docker has not answered a probe");
                Vec::new()
            }
        }
    }
}

/// Lets the other sandboxes run, so that more connections give a container no more of the thread.
async fn take_turn(turn: &Mutex<()>) {
    let _turn = turn.lock().await;
    yield_now().await;
}
