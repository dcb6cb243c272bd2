//! Fetches the metrics page of any host, with messages of the mesh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::debug;
use weave_common::types::PeerId;
use weave_mesh::gossip::message::MAX_PAYLOAD;
use weave_mesh::{Kind, Mesh, MeshEvent, codec};

use crate::status::render::Section;
use crate::status::{Collector, ReportSource, metrics};

const FORMAT_VERSION: u8 = 1;

/// The bytes of a page in one message, which leaves room for the other fields.
const PART_LEN: usize = MAX_PAYLOAD - 64;

/// Maximum size of another host's page. One in a mesh of 1,000 hosts has less than a tenth of that.
const MAX_PAGE_LEN: usize = 16 << 20;

/// How long a host may take to send its page. Prometheus gives up after ten seconds by default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long this host's page is reused, which bounds what any number of scrapers can cost.
const PAGE_LIFETIME: Duration = Duration::from_secs(1);

/// Maximum number of requests of other hosts that wait for this host's page.
const MAX_WAITING: usize = 64;

/// A message of the kind [`Kind::METRICS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Message {
    Request { id: u64 },
    Part { id: u64, part: Part },
}

/// A piece of a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Part {
    /// The length of the whole page.
    total: u32,
    offset: u32,
    bytes: Vec<u8>,
}

/// The reason why a host's metrics are unavailable.
#[derive(Debug, Error)]
pub(super) enum PageError {
    #[error("the host has not sent its metrics in time; see `weave status hosts`")]
    Timeout,
    #[error("the host has sent an incomplete page; try again")]
    Incomplete,
    #[error("cannot encode the metrics: {0}")]
    Encode(String),
}

/// Requests the pages of other hosts, and answers their requests.
pub(super) struct Relay {
    collector: Arc<Collector>,
    pending: Mutex<BTreeMap<(PeerId, u64), mpsc::UnboundedSender<Part>>>,
    own_page: tokio::sync::Mutex<Option<(Instant, String)>>,
}

impl Relay {
    pub(super) fn new(collector: Arc<Collector>) -> Self {
        Self {
            collector,
            pending: Mutex::default(),
            own_page: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the unique names of all members of the mesh, including this host.
    pub(super) fn hosts(&self) -> BTreeMap<PeerId, String> {
        let status = self.mesh().status();
        let names = status.nicknames();
        let peers = status.peers.iter().map(|peer| peer.id);
        let removed = self.mesh().removed();
        let hosts = peers
            .chain(status.missing.iter().copied())
            .chain([status.id]);
        hosts
            .filter(|id| !removed.contains(id))
            .map(|id| (id, names.unique(id)))
            .collect()
    }

    /// Returns the metrics of a host, in Prometheus's text format.
    pub(super) async fn page(&self, host: PeerId) -> Result<String, PageError> {
        let page = async {
            if host == self.mesh().id() {
                self.own_page().await
            } else {
                self.fetch(host).await
            }
        };
        let page = timeout(RESPONSE_TIMEOUT, page).await;
        page.unwrap_or(Err(PageError::Timeout))
    }

    /// Handles the messages of other hosts, until shutdown.
    pub(super) async fn run(self: &Arc<Self>) {
        let mut events = self.mesh().subscribe_to(&[Kind::METRICS]);
        let mut responses = JoinSet::new();

        while let Some(event) = events.recv().await {
            while responses.try_join_next().is_some() {}
            let MeshEvent::Message { from, payload, .. } = event else {
                continue;
            };

            match decode(&payload) {
                Some(Message::Request { id }) if responses.len() < MAX_WAITING => {
                    responses.spawn(Arc::clone(self).respond(from, id));
                }
                Some(Message::Part { id, part }) => {
                    if let Some(sender) = self.pending.lock().get(&(from, id)) {
                        // The request may have timed out.
                        let _ = sender.send(part);
                    }
                }
                _ => debug!(%from, "ignoring a message about metrics"),
            }
        }
    }

    async fn fetch(&self, host: PeerId) -> Result<String, PageError> {
        let id = rand::random();
        let (sender, mut parts) = mpsc::unbounded_channel();
        {
            // A request that has ended, or was cancelled, has dropped its receiver.
            let mut pending = self.pending.lock();
            pending.retain(|_, sender| !sender.is_closed());
            pending.insert((host, id), sender);
        }
        self.send(host, &Message::Request { id });

        let mut page = Vec::new();
        while let Some(part) = parts.recv().await {
            if append(&mut page, &part)? {
                break;
            }
        }
        String::from_utf8(page).map_err(|_| PageError::Incomplete)
    }

    async fn respond(self: Arc<Self>, to: PeerId, id: u64) {
        match self.page(self.mesh().id()).await {
            Ok(page) => {
                for part in split(page.as_bytes()) {
                    self.send(to, &Message::Part { id, part });
                }
            }
            Err(error) => debug!(%error, "failed to send the metrics to another host"),
        }
    }

    async fn own_page(&self) -> Result<String, PageError> {
        let mut cached = self.own_page.lock().await;
        if let Some((at, page)) = &*cached
            && at.elapsed() < PAGE_LIFETIME
        {
            return Ok(page.clone());
        }

        let report = self.collector.report(&Section::short()).await;
        let page = metrics::page(&report).map_err(|error| PageError::Encode(error.to_string()))?;
        *cached = Some((Instant::now(), page.clone()));
        Ok(page)
    }

    fn send(&self, to: PeerId, message: &Message) {
        if let Err(error) = self.mesh().send(to, Kind::METRICS, encode(message)) {
            debug!(%error, "failed to send a message about metrics");
        }
    }

    fn mesh(&self) -> &Mesh {
        &self.collector.daemon.mesh
    }
}

fn split(page: &[u8]) -> Vec<Part> {
    let mut parts = Vec::new();
    for (index, bytes) in page.chunks(PART_LEN).enumerate() {
        parts.push(Part {
            total: page.len() as u32,
            offset: (index * PART_LEN) as u32,
            bytes: bytes.to_vec(),
        });
    }
    parts
}

/// Adds the next part to a page, and returns whether that is complete. Messages can be lost, and a
/// page with a gap would look as if some series had ended.
fn append(page: &mut Vec<u8>, part: &Part) -> Result<bool, PageError> {
    let total = part.total as usize;
    if part.offset as usize != page.len() || total > MAX_PAGE_LEN {
        return Err(PageError::Incomplete);
    }
    page.extend(&part.bytes);
    Ok(page.len() >= total)
}

fn encode(message: &Message) -> bytes::Bytes {
    codec::encode(FORMAT_VERSION, message)
}

fn decode(payload: &[u8]) -> Option<Message> {
    codec::decode(FORMAT_VERSION, payload).ok()
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};

    use super::*;

    #[test]
    fn a_page_arrives_whole_or_not_at_all() {
        let page = Vec::from_iter((0..3 * PART_LEN + 1).map(|index| index as u8));
        let parts = split(&page);
        for part in &parts {
            let (id, part) = (u64::MAX, part.clone());
            assert!(encode(&Message::Part { id, part }).len() <= MAX_PAYLOAD);
        }

        let mut received = Vec::new();
        let ends = Vec::from_iter(parts.iter().map(|one| append(&mut received, one).unwrap()));
        assert_eq!(ends, [false, false, false, true]);
        assert_eq!(received, page);

        let mut received = Vec::new();
        append(&mut received, &parts[0]).unwrap();
        assert!(append(&mut received, &parts[2]).is_err());
    }

    #[test]
    fn the_messages_match_the_golden_file() {
        assert_bytes("message/kind-of-metrics", [Kind::METRICS.0]);
        let request = Message::Request { id: 7 };
        assert_format("message/metrics-request", &request, encode, decode);

        let part = Part {
            total: 9,
            offset: 5,
            bytes: b"up 1".to_vec(),
        };
        let part = Message::Part { id: 7, part };
        assert_format("message/metrics-part", &part, encode, decode);
    }
}
