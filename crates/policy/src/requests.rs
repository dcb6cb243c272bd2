//! Matches the responses of other hosts to this host's requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use weave_common::types::PeerId;

use super::record::{Body, Message, encode};

/// Sends a best-effort message to a host.
pub(super) type SendMessage = Box<dyn Fn(PeerId, Bytes) + Send + Sync>;

/// The requests that are waiting for responses.
pub(super) struct Requests {
    send: SendMessage,
    pending: Mutex<BTreeMap<u64, mpsc::UnboundedSender<(PeerId, Body)>>>,
}

impl Requests {
    pub(super) fn new(send: SendMessage) -> Self {
        Self {
            send,
            pending: Mutex::default(),
        }
    }

    /// Sends a request to several hosts, and returns the responses that arrive within `limit`.
    pub(super) async fn send(
        &self,
        hosts: &BTreeSet<PeerId>,
        body: Body,
        limit: Duration,
    ) -> BTreeMap<PeerId, Body> {
        let id = rand::random();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        {
            // A request that has ended, or was cancelled, has dropped its receiver.
            let mut pending = self.pending.lock();
            pending.retain(|_, sender| !sender.is_closed());
            pending.insert(id, sender);
        }

        let request = encode(&Message { id, body });
        for host in hosts {
            (self.send)(*host, request.clone());
        }

        let mut responses = BTreeMap::new();
        let collect = async {
            while responses.len() < hosts.len()
                && let Some((host, body)) = receiver.recv().await
            {
                if hosts.contains(&host) {
                    responses.insert(host, body);
                }
            }
        };

        // The caller sees which hosts have not responded.
        let _ = timeout(limit, collect).await;
        responses
    }

    pub(super) fn respond(&self, to: PeerId, id: u64, body: Body) {
        (self.send)(to, encode(&Message { id, body }));
    }

    pub(super) fn handle_response(&self, from: PeerId, response: Message) {
        if let Some(sender) = self.pending.lock().get(&response.id) {
            // The request may have timed out.
            let _ = sender.send((from, response.body));
        }
    }
}
