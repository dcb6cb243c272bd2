//! Runs one querier per segment, on a packet socket that is bound to the segment's bridge.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, sleep_until};
use tracing::debug;
use weave_common::types::SegmentId;
use weave_datapath::{HostDatapath, bridge_name};
use weave_linux::igmp::IgmpSocket;
use weave_linux::netns::NetNs;
use weave_network::{ListenersUnknown, Networks, PrunedPorts};

use super::packet;
use super::querier::Querier;

/// Delay before reopening the socket, usually because the bridge is still being created.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Pause after each batch of reports. Containers can join groups at any rate, and every change is
/// gossiped to all hosts.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum numbers of frames and of membership changes per batch, which bound the CPU time that a
/// container can cause. One frame can hold thousands of changes.
const MAX_BATCH: usize = 1024;
const MAX_CHANGES: usize = 8192;

/// Tracks the local listeners on each segment that uses pruning, and reports them to `networks`.
pub async fn run(datapath: Arc<HostDatapath>, networks: Networks) {
    // Without a datapath there are no containers.
    let Ok(namespace) = datapath.namespace() else {
        return;
    };

    let mut ports = networks.pruned_ports();
    let mut started = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for id in ports.borrow_and_update().keys() {
            if started.insert(id.clone()) {
                debug!(segment = %id, "tracking multicast listeners");
                let segment = Segment {
                    id: id.clone(),
                    networks: networks.clone(),
                    ports: networks.pruned_ports(),
                };
                running.push(segment.run(namespace));
            }
        }

        // A querier ends by itself. If its segment is back by then, the next pass restarts it.
        tokio::select! {
            Some(id) = running.next() => {
                started.remove(&id);
            }
            changed = ports.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// The I/O for the querier of one segment.
struct Segment {
    id: SegmentId,
    networks: Networks,
    ports: watch::Receiver<PrunedPorts>,
}

impl Segment {
    /// Runs until the segment is removed or stops using pruning, and returns its ID.
    async fn run(mut self, namespace: &NetNs) -> SegmentId {
        while self.ports.borrow().contains_key(&self.id) {
            let reason = match self.open_and_serve(namespace).await {
                Ok(()) => ListenersUnknown::Learning,
                Err(error) => ListenersUnknown::Socket(error),
            };

            // Joins go unnoticed until there is a new querier, so ask for all groups until then.
            self.networks.set_listeners(&self.id, Err(reason));
            sleep(RETRY_DELAY).await;
        }
        self.id
    }

    async fn open_and_serve(&mut self, namespace: &NetNs) -> io::Result<()> {
        let namespace = namespace.clone();
        let bridge = bridge_name(self.id.tag());
        let socket = spawn_blocking(move || IgmpSocket::open(&namespace, &bridge)).await??;

        let result = self.serve(&socket).await;

        // Closing a packet socket waits for an RCU grace period.
        spawn_blocking(move || drop(socket));
        result
    }

    /// Runs a querier until the socket fails or the segment no longer uses pruning.
    async fn serve(&mut self, socket: &IgmpSocket) -> io::Result<()> {
        let mut querier = Querier::new(Instant::now());
        loop {
            let Some(ports) = self.ports.borrow_and_update().get(&self.id).cloned() else {
                return Ok(());
            };
            let now = Instant::now();
            querier.set_ports(ports, now);

            // A group must not expire while the report that would keep it is still in the socket.
            let is_drained = self.receive(socket, &mut querier, now)?;
            if is_drained {
                querier.handle_timeout(now);
            }
            if socket.take_loss()? {
                debug!(segment = %self.id, "membership reports were lost; querying again");
                querier.handle_loss(now);
            }

            let listeners = querier.listeners().ok_or(ListenersUnknown::Learning);
            self.networks.set_listeners(&self.id, listeners);
            send_queries(socket, &mut querier).await;

            sleep(BATCH_INTERVAL).await;
            tokio::select! {
                ready = socket.readable() => ready?,
                () = sleep_until(querier.poll_timeout().into()) => {}
                // The sender lives as long as `self.networks`.
                _ = self.ports.changed() => {}
            }
        }
    }

    /// Passes a batch of reports to the querier. Returns `true` if no more are waiting.
    fn receive(
        &self,
        socket: &IgmpSocket,
        querier: &mut Querier,
        now: Instant,
    ) -> io::Result<bool> {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        let mut changes = 0;
        for _ in 0..MAX_BATCH {
            if changes >= MAX_CHANGES {
                break;
            }
            let Some(frame) = socket.try_receive(&mut buffer)? else {
                return Ok(true);
            };
            let Some(report) = packet::parse(frame) else {
                continue;
            };
            changes += report.changes.len();

            // The bridge also delivers the reports of remote containers. One that suppresses other
            // reports may be standing in for a local listener.
            if !report.suppresses && self.networks.is_remote(&self.id, report.sender) {
                continue;
            }

            for change in report.changes {
                querier.handle_change(change, now);
            }
        }
        Ok(false)
    }
}

/// Sends the pending queries on the containers' ports. Bypassing the bridge keeps them on this
/// host.
async fn send_queries(socket: &IgmpSocket, querier: &mut Querier) {
    while let Some(query) = querier.poll_query() {
        let frame = packet::query(query.group, query.max_response);
        for port in &query.ports {
            // This is expected while a container starts or stops.
            if let Err(error) = socket.send(port, &frame) {
                debug!(port, %error, "failed to send a membership query");
            }
            tokio::task::consume_budget().await;
        }
    }
}
