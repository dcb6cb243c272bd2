//! Names outside the domain: the host's own DNS servers are asked, and what they say is handed on
//! as it is.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::lock::Mutex;
use crate::resolver::client::{self, Transport, question_of};
use crate::resolver::{self, MAX_SERVERS};

/// How long one server may take before the next is asked, each time that all are asked. Resolvers ask us again after
/// five seconds.
const TIME_LIMITS: [Duration; 2] = [Duration::from_millis(1500); 2];

/// How many times a question of this host itself is handed on at once. Others wait for a place.
const MAX_SAME: usize = 4;

/// How long one waits. If no place gets free, a server asks us what we have asked it. This is longer than one of
/// [`TIME_LIMITS`], after which another server may answer, and shorter than all: a loop must end before places get free
/// in it.
const LOOP: Duration = Duration::from_secs(2);

/// Why no name server answered.
#[derive(Debug, Error)]
#[non_exhaustive]
pub(super) enum UpstreamError {
    /// The host has no name servers.
    #[error("the host has no DNS servers but this one")]
    NoServers,
    /// What is asked came back from the servers that were asked.
    #[error("the host's DNS servers ask this one what it asks them")]
    Loop,
    /// No server has answered.
    #[error("no DNS server of the host answers: {0}")]
    Silent(String),
}

/// The host's DNS servers.
#[derive(Debug, Default)]
pub(super) struct Upstreams {
    known: Mutex<Known>,
    /// The places of the questions that this host itself asks.
    of_host: Mutex<BTreeMap<Vec<u8>, Weak<Semaphore>>>,
}

#[derive(Debug, Default)]
struct Known {
    servers: Vec<SocketAddr>,
    /// The server that answered last, which is asked first. One that refused is none: where a name is broken, all do.
    preferred: Option<SocketAddr>,
    /// How often each server, also former ones, was asked and did not answer. This stays small: the host's DNS servers
    /// change only a few times while the daemon runs.
    failures: BTreeMap<SocketAddr, u64>,
}

impl Upstreams {
    /// Sets the DNS servers that are asked from now on.
    pub(super) fn set(&self, servers: Vec<SocketAddr>) {
        let mut known = self.known.lock();
        if known.servers != servers {
            known.servers = servers;
            known.preferred = None;
        }
    }

    /// The name servers that are asked.
    pub(super) fn get(&self) -> Vec<SocketAddr> {
        self.known.lock().servers.clone()
    }

    /// How often each server, also former ones, was asked and did not answer.
    pub(super) fn failures(&self) -> BTreeMap<SocketAddr, u64> {
        self.known.lock().failures.clone()
    }

    /// Hands a query on and returns the answer, both as they are but for the message's number.
    pub(super) async fn ask(
        &self,
        query: &[u8],
        transport: Transport,
        of_host: bool,
    ) -> Result<Vec<u8>, UpstreamError> {
        let places = of_host.then(|| self.places(query));
        let _place = match &places {
            Some(places) => Some(enter(places).await?),
            None => None,
        };
        let servers = self.in_turn();
        if servers.is_empty() {
            return Err(UpstreamError::NoServers);
        }
        let failed = |server| *self.known.lock().failures.entry(server).or_default() += 1;
        let asked = client::send_query(&servers, query, transport, &TIME_LIMITS, failed).await;
        let (server, answer) = asked.map_err(UpstreamError::Silent)?;
        if client::is_conclusive(&answer) {
            self.known.lock().preferred = Some(server);
        }
        Ok(answer)
    }

    /// The name servers in the order in which they are asked.
    fn in_turn(&self) -> Vec<SocketAddr> {
        let known = self.known.lock();
        let mut servers = known.servers.clone();
        let preferred = servers.iter().position(|s| Some(*s) == known.preferred);
        servers.rotate_left(preferred.unwrap_or_default());
        servers
    }

    /// The places of a query's question, which all who ask it share.
    fn places(&self, query: &[u8]) -> Arc<Semaphore> {
        let question = question_of(query).unwrap_or_default().to_ascii_lowercase();
        let mut all = self.of_host.lock();
        all.retain(|_, places| places.strong_count() > 0);
        let there = all.get(&question).and_then(Weak::upgrade);
        there.unwrap_or_else(|| {
            let places = Arc::new(Semaphore::new(MAX_SAME));
            all.insert(question, Arc::downgrade(&places));
            places
        })
    }
}

/// Waits for a place.
async fn enter(places: &Semaphore) -> Result<SemaphorePermit<'_>, UpstreamError> {
    if let Ok(Ok(place)) = timeout(LOOP, places.acquire()).await {
        return Ok(place);
    }
    // Nobody waits any more until all in the loop have ended: a place that gets free would let it go on.
    places.close();
    Err(UpstreamError::Loop)
}

/// The servers of a configuration, without `own`, where this server listens.
pub(super) fn servers(resolv_conf: &str, own: Option<SocketAddr>) -> Vec<SocketAddr> {
    resolver::name_servers(resolv_conf)
        .filter(|server| Some(*server) != own)
        .take(MAX_SERVERS)
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;
    use tokio::time::Instant;

    use super::*;
    use crate::resolver::client::HEADER;

    /// A query for `a.` of type A with this number.
    fn query(number: u8) -> Vec<u8> {
        let mut query = vec![0, number, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        query.extend([1, b'a', 0, 0, 1, 0, 1]);
        query
    }

    /// A server that answers each datagram with what `answer` makes of it.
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
    fn servers_are_those_of_the_configuration_but_for_this_one() {
        let text = "# nameserver 192.0.2.9\nsearch example\nnameserver 172.17.0.1\n\
                    nameserver\t192.0.2.1\nnameserver fd00::1\nnameserver nonsense\n\
                    nameserver 192.0.2.2\nnameserver 192.0.2.3\noptions edns0\n";
        let own = "172.17.0.1:53".parse().ok();
        let expected = ["192.0.2.1:53", "[fd00::1]:53", "192.0.2.2:53"];
        assert_eq!(servers(text, own), expected.map(|s| s.parse().unwrap()));
        assert!(servers("", None).is_empty());
    }

    #[tokio::test]
    async fn an_answer_is_handed_on_byte_for_byte_with_the_query_s_number() {
        let upstreams = Upstreams::default();
        let echo = server(|query| [&with_code(query, 3)[..], b"and more"].concat()).await;
        upstreams.set(vec![echo]);
        let answer = upstreams.ask(&query(7), Transport::Udp, false).await;
        let expected = [&with_code(&query(7), 3)[..], b"and more"].concat();
        assert_eq!(answer.unwrap(), expected);
    }

    #[tokio::test]
    async fn the_next_server_is_asked_when_one_fails_and_then_first() {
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
        let answer = upstreams.ask(&query(1), Transport::Udp, false).await;
        assert_eq!(answer.unwrap(), with_code(&query(1), 0));
        assert_eq!(upstreams.in_turn(), [good, broken, forger]);
        assert_eq!(upstreams.failures(), [(broken, 1), (forger, 1)].into());
        let refusing = server(|query| with_code(query, 5)).await;
        upstreams.set(vec![refusing, broken]);
        let answer = upstreams.ask(&query(1), Transport::Udp, false).await;
        assert_eq!(answer.unwrap(), with_code(&query(1), 2));
        assert_eq!(upstreams.in_turn(), [refusing, broken]);
    }

    #[tokio::test]
    async fn many_processes_of_the_host_may_ask_the_same_at_once() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstreams = Upstreams::default();
        upstreams.set(vec![socket.local_addr().unwrap()]);
        let answering = async {
            // The first ones are answered when as many have asked as may at once.
            let mut waiting = Vec::new();
            for asked in 1.. {
                let mut buffer = [0; 512];
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                waiting.push((with_code(&buffer[..length], 0), from));
                if asked < MAX_SAME {
                    continue;
                }
                for (answer, from) in waiting.drain(..) {
                    socket.send_to(&answer, from).await.unwrap();
                }
            }
        };
        let queries: Vec<_> = (1..=9).map(query).collect();
        let asks = queries
            .iter()
            .map(|q| upstreams.ask(q, Transport::Udp, true));
        let answers = tokio::select! {
            answers = futures_util::future::join_all(asks) => answers,
            () = answering => unreachable!("it answers for ever"),
        };
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn without_servers_and_in_a_loop_the_answer_is_a_failure() {
        let upstreams = Upstreams::default();
        let none = upstreams.ask(&query(1), Transport::Udp, true).await;
        assert!(matches!(none, Err(UpstreamError::NoServers)));
        let places = upstreams.places(&query(1));
        let held: Vec<_> = (0..MAX_SAME)
            .map(|_| places.try_acquire().unwrap())
            .collect();
        let ask = async |number| upstreams.ask(&query(number), Transport::Udp, true).await;
        let begin = Instant::now();
        assert!(matches!(ask(2).await, Err(UpstreamError::Loop)));
        // The loop ends then, and does not live on in the places that get free.
        drop(held);
        assert!(matches!(ask(3).await, Err(UpstreamError::Loop)));
        assert!(begin.elapsed() < 2 * LOOP);
        drop(places);
        assert!(matches!(ask(4).await, Err(UpstreamError::NoServers)));
    }
}
