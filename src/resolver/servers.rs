//! The addresses that name servers have for a name, as the C library asks for them: the first server that knows
//! whether there is such a name decides.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use super::client::{self, Transport};
use crate::gather::Gather;

/// How long a server may take in each round. The C library's own 5 s are left to servers that are
/// slow: where one is dead, the next has answered long before.
const TIME_LIMITS: [Duration; 2] = [Duration::from_millis(1500), Duration::from_secs(5)];

/// How long IPv4 addresses wait for those of IPv6: some servers never answer when asked for these.
const IPV6_WAIT: Duration = Duration::from_millis(500);

/// The answer of the name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    /// The name has these addresses.
    Found(BTreeSet<IpAddr>),
    /// There is no such name, or it has no address.
    Nothing,
    /// The server cannot tell.
    Refused(String),
    /// No name server answered.
    Silent,
}

/// Asks these servers for the addresses of a full name, of both families.
pub(super) async fn ask(servers: &[SocketAddr], name: &str) -> Answer {
    let Ok(name) = Name::from_ascii(name) else {
        return Answer::Nothing;
    };
    let Some((server, ipv4)) = ask_for(RecordType::A, servers, &name, &TIME_LIMITS).await else {
        return Answer::Silent;
    };
    let waits = match ipv4 {
        Answer::Found(_) => &[IPV6_WAIT][..],
        _ => &TIME_LIMITS,
    };
    // Another server may know a different host by this name.
    let ipv6 = ask_for(RecordType::AAAA, &[server], &name, waits).await;
    match (ipv4, ipv6) {
        (Answer::Found(mut addresses), Some((_, Answer::Found(more)))) => {
            addresses.extend(more);
            Answer::Found(addresses)
        }
        (_, Some((_, found @ Answer::Found(_)))) => found,
        (Answer::Nothing, None) => Answer::Refused(format!("{server} does not answer for IPv6")),
        (ipv4, _) => ipv4,
    }
}

/// Asks for the addresses of one family. Returns the server that has answered as well; `None` where none has.
async fn ask_for(
    family: RecordType,
    servers: &[SocketAddr],
    name: &Name,
    time_limits: &[Duration],
) -> Option<(SocketAddr, Answer)> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), family));
    let query = query.to_vec().ok()?;
    let asked = client::ask(servers, &query, Transport::Udp, time_limits, |_| ()).await;
    let (server, mut answer) = asked.ok()?;
    if client::is_truncated(&answer) {
        let asked = client::ask(&[server], &query, Transport::Tcp, time_limits, |_| ()).await;
        // Some of the addresses are better than a refusal.
        let whole = asked.ok().filter(|(_, whole)| client::is_answer(whole));
        answer = whole.map_or(answer, |(_, whole)| whole);
    }
    let refused = |reason: String| Answer::Refused(format!("{server}: {reason}"));
    let answer = match Message::from_vec(&answer) {
        Ok(answer) => answer,
        Err(error) => return Some((server, refused(error.to_string()))),
    };
    let addresses = answer.answers.iter().filter_map(|r| r.data.ip_addr());
    let addresses: BTreeSet<_> = addresses.gather();
    let answer = match answer.metadata.response_code {
        ResponseCode::NoError if !addresses.is_empty() => Answer::Found(addresses),
        // The addresses are in the part that was cut off.
        _ if answer.metadata.truncation => return None,
        ResponseCode::NoError | ResponseCode::NXDomain => Answer::Nothing,
        code => refused(code.to_string()),
    };
    Some((server, answer))
}
