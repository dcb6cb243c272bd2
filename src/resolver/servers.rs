//! A and AAAA lookups. As in glibc, the first server to give a conclusive response decides.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use super::client::{self, Transport};

/// Per-server timeout for each pass. The short first pass skips dead servers quickly. The second
/// gives slow servers glibc's default of 5 s.
const TIMEOUTS: [Duration; 2] = [Duration::from_millis(1500), Duration::from_secs(5)];

/// Timeout for the AAAA query once IPv4 addresses are known. Some servers never respond to AAAA
/// queries.
const AAAA_TIMEOUT: Duration = Duration::from_millis(500);

/// The outcome of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The name has these addresses.
    Found(BTreeSet<IpAddr>),
    /// The name does not exist or has no addresses.
    NotFound,
    /// The server failed or refused the query.
    Refused(String),
    /// No server responded.
    NoResponse,
}

/// Looks up the IPv4 and IPv6 addresses of a fully qualified name.
pub(super) async fn look_up(servers: &[SocketAddr], name: &str) -> Lookup {
    let Ok(name) = Name::from_ascii(name) else {
        return Lookup::NotFound;
    };
    let Some((server, ipv4)) = query_records(RecordType::A, servers, &name, &TIMEOUTS).await else {
        return Lookup::NoResponse;
    };
    let waits = match ipv4 {
        Lookup::Found(_) => &[AAAA_TIMEOUT][..],
        _ => &TIMEOUTS,
    };
    // Use the same server, because another one might map the name to a different host.
    let ipv6 = query_records(RecordType::AAAA, &[server], &name, waits).await;
    match (ipv4, ipv6) {
        (Lookup::Found(mut addresses), Some((_, Lookup::Found(more)))) => {
            addresses.extend(more);
            Lookup::Found(addresses)
        }
        (_, Some((_, found @ Lookup::Found(_)))) => found,
        (Lookup::NotFound, None) => Lookup::Refused(format!("{server}: no response to AAAA query")),
        (ipv4, _) => ipv4,
    }
}

/// Queries one record type. Returns the server and the outcome, or `None` if no usable response
/// arrived.
async fn query_records(
    family: RecordType,
    servers: &[SocketAddr],
    name: &Name,
    timeouts: &[Duration],
) -> Option<(SocketAddr, Lookup)> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), family));
    let query = query.to_vec().ok()?;
    let result = client::send_query(servers, &query, Transport::Udp, timeouts, |_| ()).await;
    let (server, mut response) = result.ok()?;
    if client::is_truncated(&response) {
        let result = client::send_query(&[server], &query, Transport::Tcp, timeouts, |_| ()).await;
        // If the TCP query fails, use the addresses in the truncated response.
        let whole = result
            .ok()
            .filter(|(_, whole)| client::is_conclusive(whole));
        response = whole.map_or(response, |(_, whole)| whole);
    }
    let refused = |reason: String| Lookup::Refused(format!("{server}: {reason}"));
    let response = match Message::from_vec(&response) {
        Ok(response) => response,
        Err(error) => return Some((server, refused(error.to_string()))),
    };
    let addresses: BTreeSet<_> = response
        .answers
        .iter()
        .filter_map(|r| r.data.ip_addr())
        .collect();
    let response = match response.metadata.response_code {
        ResponseCode::NoError if !addresses.is_empty() => Lookup::Found(addresses),
        // Truncation may have removed all addresses.
        _ if response.metadata.truncation => return None,
        ResponseCode::NoError | ResponseCode::NXDomain => Lookup::NotFound,
        code => refused(code.to_string()),
    };
    Some((server, response))
}
