//! A, AAAA and MX lookups. As in glibc, the first server to give a conclusive response decides.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::client::{self, TIMEOUTS};
use super::message::{RESPONSE_CODE, Record, TRACED, answers, is_truncated, response_code};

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
pub(super) async fn look_up(servers: &[SocketAddr], name: &str, is_traced: bool) -> Lookup {
    let Ok(name) = Name::from_ascii(name) else {
        return Lookup::NotFound;
    };

    let Some((server, ipv4)) =
        query_records(RecordType::A, servers, &name, &TIMEOUTS, is_traced).await
    else {
        return Lookup::NoResponse;
    };

    // Use the same server, because another one might map the name to a different host.
    let timeouts: &[Duration] = match ipv4 {
        Lookup::Found(_) => &[AAAA_TIMEOUT],
        _ => &TIMEOUTS,
    };
    let ipv6 = query_records(RecordType::AAAA, &[server], &name, timeouts, is_traced)
        .await
        .map(|(_, lookup)| lookup);

    match (ipv4, ipv6) {
        (Lookup::Found(mut addresses), Some(Lookup::Found(ipv6_addresses))) => {
            addresses.extend(ipv6_addresses);
            Lookup::Found(addresses)
        }
        (_, Some(Lookup::Found(addresses))) => Lookup::Found(addresses),
        // The name may have IPv6 addresses only, so this does not show that it is unknown.
        (Lookup::NotFound, None) => Lookup::Refused(format!("{server}: no response to AAAA query")),
        (ipv4, _) => ipv4,
    }
}

/// Looks up the targets of the MX records of a fully qualified name. Returns `None` on a failure.
pub(super) async fn mail_servers(
    servers: &[SocketAddr],
    name: &str,
    is_traced: bool,
) -> Option<Vec<String>> {
    let query = encode_query(RecordType::MX, &Name::from_ascii(name).ok()?, is_traced)?;
    let (_, response) = client::look_up(servers, &query, &TIMEOUTS).await.ok()?;

    let mut targets = Vec::new();
    for record in Message::from_vec(&response).ok()?.answers {
        if let RData::MX(data) = record.data {
            targets.push(data.exchange.to_ascii());
        }
    }
    Some(targets)
}

/// Queries one record type. Returns the server and the outcome, or `None` if no usable response
/// arrived.
async fn query_records(
    record_type: RecordType,
    servers: &[SocketAddr],
    name: &Name,
    timeouts: &[Duration],
    is_traced: bool,
) -> Option<(SocketAddr, Lookup)> {
    let query = encode_query(record_type, name, is_traced)?;
    let (server, response) = client::look_up(servers, &query, timeouts).await.ok()?;
    Some((server, parse_response(server, &response)?))
}

fn encode_query(record_type: RecordType, name: &Name, is_traced: bool) -> Option<Vec<u8>> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.clone(), record_type));

    let mut query = message.to_vec().ok()?;
    if is_traced {
        query[RESPONSE_CODE] |= TRACED;
    }
    Some(query)
}

/// Returns the outcome that a response conveys, or `None` if it is too truncated to tell.
fn parse_response(server: SocketAddr, response: &[u8]) -> Option<Lookup> {
    let Some(answers) = answers(response) else {
        return Some(Lookup::Refused(format!("{server}: malformed response")));
    };
    let addresses: BTreeSet<IpAddr> = answers.iter().filter_map(Record::address).collect();

    match response_code(response) {
        ResponseCode::NoError if !addresses.is_empty() => Some(Lookup::Found(addresses)),
        // Truncation may have removed all addresses.
        _ if is_truncated(response) => None,
        ResponseCode::NoError | ResponseCode::NXDomain => Some(Lookup::NotFound),
        code => Some(Lookup::Refused(format!("{server}: {code}"))),
    }
}
