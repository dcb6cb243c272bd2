//! Forwards queries for external names to the host's DNS servers.
//!
//! Responses are relayed unmodified. An upstream server on the host may itself forward to weaveDNS;
//! such loops are detected by limiting the number of identical queries in flight from the host.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tracing::debug;
use weave_resolver::MAX_SERVERS;
use weave_resolver::client::{self, Transport};
use weave_resolver::message::question_of;

/// Per-server timeout for each round of attempts. Clients retry after five seconds.
const ATTEMPT_TIMEOUTS: [Duration; 2] = [Duration::from_millis(1500); 2];

/// Maximum number of identical queries from the host in flight. Further ones wait for a permit.
const MAX_IDENTICAL_QUERIES: usize = 4;

/// How long a query waits for a permit before a forwarding loop is assumed.
///
/// This exceeds one entry of [`ATTEMPT_TIMEOUTS`], which gives a second server the chance to
/// respond. It is less than their sum, so that a loop is broken before its queries time out and
/// release their permits.
const LOOP_TIMEOUT: Duration = Duration::from_secs(2);

/// An error from forwarding a query.
#[derive(Debug, Error)]
#[non_exhaustive]
pub(super) enum UpstreamError {
    /// The host has no name servers.
    #[error("the host has no upstream DNS servers")]
    NoServers,
    /// An upstream server sent the query back to this server.
    #[error("forwarding loop: the host's DNS servers forward queries back to weaveDNS")]
    Loop,
    /// No server responded.
    #[error("no upstream DNS server responded: {0}")]
    NoResponse(client::QueryError),
}

/// The host's DNS servers.
#[derive(Debug, Default)]
pub(super) struct Upstreams {
    known: Mutex<ServerList>,
    /// The permits for each question that the host has in flight.
    from_host: Mutex<BTreeMap<Vec<u8>, Weak<Semaphore>>>,
}

#[derive(Debug, Default)]
struct ServerList {
    servers: Vec<SocketAddr>,
    /// The server that last gave a conclusive response, which is tried first. Errors do not count,
    /// because every server fails for a broken name.
    preferred: Option<SocketAddr>,
    /// Number of failed queries per server, including former servers. The map stays small because
    /// the host's servers rarely change.
    failures: BTreeMap<SocketAddr, u64>,
}

impl Upstreams {
    /// Replaces the list of servers.
    pub(super) fn set(&self, servers: Vec<SocketAddr>) {
        let mut known = self.known.lock();
        if known.servers != servers {
            debug!(?servers, "upstream DNS servers changed");
            known.servers = servers;
            known.preferred = None;
        }
    }

    /// Returns the list of servers.
    pub(super) fn get(&self) -> Vec<SocketAddr> {
        self.known.lock().servers.clone()
    }

    /// Returns the number of failed queries per server, including former servers.
    pub(super) fn failures(&self) -> BTreeMap<SocketAddr, u64> {
        self.known.lock().failures.clone()
    }

    /// Forwards a query and returns the response. Only the message ID is rewritten.
    pub(super) async fn forward(
        &self,
        query: &[u8],
        transport: Transport,
        from_host: bool,
    ) -> Result<Vec<u8>, UpstreamError> {
        // Only queries from the host can be part of a loop, so only they are limited.
        let permits;
        let _permit = if from_host {
            permits = self.permits(query);
            Some(acquire_permit(&permits).await?)
        } else {
            None
        };

        let servers = self.ordered_servers();
        if servers.is_empty() {
            return Err(UpstreamError::NoServers);
        }

        let count_failure = |server| *self.known.lock().failures.entry(server).or_default() += 1;
        let (server, response) =
            client::send_query(&servers, query, transport, &ATTEMPT_TIMEOUTS, count_failure)
                .await
                .map_err(UpstreamError::NoResponse)?;

        if client::is_conclusive(&response) {
            self.known.lock().preferred = Some(server);
        }
        Ok(response)
    }

    /// Returns the servers in the order to try them.
    fn ordered_servers(&self) -> Vec<SocketAddr> {
        let known = self.known.lock();
        let mut servers = known.servers.clone();
        let preferred = servers.iter().position(|s| Some(*s) == known.preferred);
        servers.rotate_left(preferred.unwrap_or_default());
        servers
    }

    /// Returns the semaphore shared by all queries with the same question.
    fn permits(&self, query: &[u8]) -> Arc<Semaphore> {
        // A resolver in the loop may change the case of the name.
        let question = question_of(query).unwrap_or_default().to_ascii_lowercase();

        let mut in_flight = self.from_host.lock();
        in_flight.retain(|_, permits| permits.strong_count() > 0);
        if let Some(permits) = in_flight.get(&question).and_then(Weak::upgrade) {
            return permits;
        }

        let permits = Arc::new(Semaphore::new(MAX_IDENTICAL_QUERIES));
        in_flight.insert(question, Arc::downgrade(&permits));
        permits
    }
}

/// Acquires a permit, or reports a forwarding loop on timeout.
async fn acquire_permit(permits: &Semaphore) -> Result<SemaphorePermit<'_>, UpstreamError> {
    if let Ok(Ok(permit)) = timeout(LOOP_TIMEOUT, permits.acquire()).await {
        return Ok(permit);
    }

    // Fail all waiters until the looping queries have drained. Otherwise each released permit would
    // keep the loop going.
    permits.close();
    Err(UpstreamError::Loop)
}

/// Returns the servers listed in `resolv_conf`, excluding this server's address `own`.
pub(super) fn servers(resolv_conf: &str, own: Option<SocketAddr>) -> Vec<SocketAddr> {
    weave_resolver::name_servers(resolv_conf)
        .filter(|server| Some(*server) != own)
        .take(MAX_SERVERS)
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;
    use tokio::time::Instant;
    use weave_resolver::message::HEADER;

    use super::*;

    /// Builds an A query for `a.` with the message ID `number`.
    fn query(number: u8) -> Vec<u8> {
        let mut query = vec![0, number, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        query.extend([1, b'a', 0, 0, 1, 0, 1]);
        query
    }

    /// Starts a UDP server that responds with the result of `answer`.
    async fn server(answer: impl Fn(&[u8]) -> Vec<u8> + Send + 'static) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let _ = socket.send_to(&answer(&buffer[..length]), from).await;
            }
        });
        address
    }

    fn with_code(query: &[u8], code: u8) -> Vec<u8> {
        let mut answer = query.to_owned();
        answer[2] |= 0x80;
        answer[3] = code;
        answer
    }

    #[test]
    fn servers_come_from_resolv_conf_excluding_this_one() {
        let text = "# nameserver 192.0.2.9\nsearch example\nnameserver 172.17.0.1\n\
                    nameserver\t192.0.2.1\nnameserver fd00::1\nnameserver nonsense\n\
                    nameserver 192.0.2.2\nnameserver 192.0.2.3\noptions edns0\n";
        let own = "172.17.0.1:53".parse().ok();
        let expected = ["192.0.2.1:53", "[fd00::1]:53", "192.0.2.2:53"];
        assert_eq!(servers(text, own), expected.map(|s| s.parse().unwrap()));
        assert!(servers("", None).is_empty());
    }

    #[tokio::test]
    async fn responses_are_relayed_verbatim_with_the_original_id() {
        let upstreams = Upstreams::default();
        let echo = server(|query| [&with_code(query, 3)[..], b"and more"].concat()).await;
        upstreams.set(vec![echo]);
        let answer = upstreams.forward(&query(7), Transport::Udp, false).await;
        let expected = [&with_code(&query(7), 3)[..], b"and more"].concat();
        assert_eq!(answer.unwrap(), expected);
    }

    #[tokio::test]
    async fn failover_prefers_the_server_that_responded() {
        let upstreams = Upstreams::default();
        let broken = server(|query| with_code(query, 2)).await;
        let forger = server(|query| {
            let mut forged = with_code(query, 0);
            forged[HEADER + 1] = b'b';
            forged
        })
        .await;
        let good = server(|query| with_code(query, 0)).await;
        upstreams.set(vec![broken, forger, good]);
        let answer = upstreams.forward(&query(1), Transport::Udp, false).await;
        assert_eq!(answer.unwrap(), with_code(&query(1), 0));
        assert_eq!(upstreams.ordered_servers(), [good, broken, forger]);
        assert_eq!(upstreams.failures(), [(broken, 1), (forger, 1)].into());
        let refusing = server(|query| with_code(query, 5)).await;
        upstreams.set(vec![refusing, broken]);
        let answer = upstreams.forward(&query(1), Transport::Udp, false).await;
        assert_eq!(answer.unwrap(), with_code(&query(1), 2));
        assert_eq!(upstreams.ordered_servers(), [refusing, broken]);
    }

    #[tokio::test]
    async fn concurrent_identical_queries_are_not_mistaken_for_a_loop() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstreams = Upstreams::default();
        upstreams.set(vec![socket.local_addr().unwrap()]);
        let answering = async {
            // Hold back the first responses until the concurrency limit is reached.
            let mut waiting = Vec::new();
            for received in 1.. {
                let mut buffer = [0; 512];
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                waiting.push((with_code(&buffer[..length], 0), from));
                if received < MAX_IDENTICAL_QUERIES {
                    continue;
                }
                for (answer, from) in waiting.drain(..) {
                    socket.send_to(&answer, from).await.unwrap();
                }
            }
        };
        let queries: Vec<_> = (1..=9).map(query).collect();
        let pending = queries
            .iter()
            .map(|q| upstreams.forward(q, Transport::Udp, true));
        let answers = tokio::select! {
            answers = futures_util::future::join_all(pending) => answers,
            () = answering => unreachable!("the server never exits"),
        };
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn forwarding_fails_without_servers_or_in_a_loop() {
        let upstreams = Upstreams::default();
        let none = upstreams.forward(&query(1), Transport::Udp, true).await;
        assert!(matches!(none, Err(UpstreamError::NoServers)));
        let permits = upstreams.permits(&query(1));
        let held: Vec<_> = (0..MAX_IDENTICAL_QUERIES)
            .map(|_| permits.try_acquire().unwrap())
            .collect();
        let forward = async |number| {
            upstreams
                .forward(&query(number), Transport::Udp, true)
                .await
        };
        let begin = Instant::now();
        assert!(matches!(forward(2).await, Err(UpstreamError::Loop)));
        // Releasing the permits must not revive the loop.
        drop(held);
        assert!(matches!(forward(3).await, Err(UpstreamError::Loop)));
        assert!(begin.elapsed() < 2 * LOOP_TIMEOUT);
        drop(permits);
        assert!(matches!(forward(4).await, Err(UpstreamError::NoServers)));
    }
}
