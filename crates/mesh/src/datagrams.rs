//! Tunnel datagrams over TCP, multiplexed on the mesh port.
//!
//! A magic number distinguishes these connections from sessions, so no additional firewall port is
//! needed. The tunnel encrypts the datagrams itself.

use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weave_common::source_key::source_key;

/// The first bytes of a datagram connection. The magic number of a session differs in the last
/// byte.
const MAGIC: [u8; 4] = [0xd7, b'w', b'n', b'd'];

/// Maximum number of authenticated inbound datagram connections.
const MAX_AUTHENTICATED: usize = 256;

/// Maximum number of unauthenticated connections, in total and per source. Several hosts may share
/// one source address behind a NAT.
const MAX_UNAUTHENTICATED: usize = 256;
const MAX_UNAUTHENTICATED_PER_SOURCE: usize = 16;

/// Opens a datagram connection to a peer, from `source` if that is set.
///
/// # Errors
///
/// Fails if the peer is unreachable.
pub async fn connect(source: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = weave_linux::tcp::connect(source, to).await?;
    stream.write_all(&MAGIC).await?;
    Ok(stream)
}

/// Reads the first four bytes of an inbound connection, stopping early at EOF or once they cannot
/// match [`MAGIC`].
///
/// # Errors
///
/// Fails if reading from the connection fails.
pub(super) async fn read_prefix(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::with_capacity(MAGIC.len());
    while prefix.len() < MAGIC.len() && MAGIC.starts_with(&prefix) {
        let rest = MAGIC.len() - prefix.len();
        if stream.take(rest as u64).read_buf(&mut prefix).await? == 0 {
            break;
        }
    }
    Ok(prefix)
}

/// Returns whether a connection that starts with these bytes carries datagrams.
pub(super) fn is_datagram_prefix(prefix: &[u8]) -> bool {
    prefix == MAGIC
}

/// Limits the number of inbound datagram connections. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub struct ConnectionLimiter(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    unauthenticated: BTreeMap<IpAddr, usize>,
    authenticated: usize,
}

/// Counts one connection against the limits until it is dropped.
#[derive(Debug)]
pub struct Permit {
    limiter: ConnectionLimiter,
    host: IpAddr,
    is_authenticated: bool,
}

impl ConnectionLimiter {
    /// Returns a permit for an unauthenticated connection from `address`, or `None` at the limit.
    pub fn try_acquire(&self, address: IpAddr) -> Option<Permit> {
        let host = source_key(address);
        let mut counts = self.0.lock();

        let total = counts.unauthenticated.values().sum::<usize>();
        let from_host = counts.unauthenticated.get(&host).copied().unwrap_or(0);
        if total >= MAX_UNAUTHENTICATED || from_host >= MAX_UNAUTHENTICATED_PER_SOURCE {
            return None;
        }

        counts.unauthenticated.insert(host, from_host + 1);
        Some(Permit {
            limiter: self.clone(),
            host,
            is_authenticated: false,
        })
    }
}

impl Permit {
    /// Marks the connection as authenticated. Returns false if there are too many authenticated
    /// connections, in which case it must be closed.
    pub fn authenticate(&mut self) -> bool {
        let mut counts = self.limiter.0.lock();
        if !self.is_authenticated && counts.authenticated < MAX_AUTHENTICATED {
            counts.authenticated += 1;
            counts.release_unauthenticated(self.host);
            self.is_authenticated = true;
        }
        self.is_authenticated
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        if self.is_authenticated {
            counts.authenticated -= 1;
        } else {
            counts.release_unauthenticated(self.host);
        }
    }
}

impl Counts {
    fn release_unauthenticated(&mut self, host: IpAddr) {
        let Entry::Occupied(mut count) = self.unauthenticated.entry(host) else {
            debug_assert!(false, "every unauthenticated permit is counted");
            return;
        };

        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_source_cannot_take_all_permits() {
        let limiter = ConnectionLimiter::default();
        let take_all = |number: u8| -> Vec<Permit> {
            let address = IpAddr::from([10, 0, 0, number]);
            let counts = (0..1000).map_while(|_| limiter.try_acquire(address));
            counts.collect()
        };
        let mut of_one = take_all(1);
        assert_eq!(of_one.len(), MAX_UNAUTHENTICATED_PER_SOURCE);
        let of_two = take_all(2);
        assert_eq!(of_two.len(), MAX_UNAUTHENTICATED_PER_SOURCE);
        // Authenticated connections no longer count against their source.
        assert!(of_one.iter_mut().all(Permit::authenticate));
        assert_eq!(take_all(1).len(), MAX_UNAUTHENTICATED_PER_SOURCE);
        drop((of_one, of_two));
        assert_eq!(limiter.0.lock().authenticated, 0);
        assert!(limiter.0.lock().unauthenticated.is_empty());
    }
}
