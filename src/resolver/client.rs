//! A DNS client that fails over between servers. Shared by the resolver and weaveDNS.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Header, Query, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Length of a DNS message header in bytes (RFC 1035, section 4.1.1).
pub(crate) const HEADER: usize = 12;

/// Maximum length of a DNS message in bytes (RFC 1035, section 4.2.2).
const MAX_MESSAGE_LEN: usize = u16::MAX as usize;

/// The transport of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// DNS over UDP.
    Udp,
    /// DNS over TCP.
    Tcp,
}

/// Sends `query` to each server in order, making one pass for each entry of `timeouts`.
///
/// Returns the first conclusive response (see [`is_conclusive`]) and the server that sent it. The
/// response is unmodified, except that it carries the ID of `query`. If a pass yields only error
/// responses, the last of them is returned. `failed` is called for every unsuccessful attempt.
///
/// # Errors
/// If no server responds, returns a description of the last failure.
pub(crate) async fn send_query(
    servers: &[SocketAddr],
    query: &[u8],
    transport: Transport,
    timeouts: &[Duration],
    mut failed: impl FnMut(SocketAddr),
) -> Result<(SocketAddr, Vec<u8>), String> {
    let question = question_of(query).unwrap_or_default();
    let mut refusal = None;
    let mut reason = String::new();
    for server_timeout in timeouts {
        for server in servers {
            let exchange = async {
                match transport {
                    Transport::Udp => over_udp(*server, query, question).await,
                    Transport::Tcp => over_tcp(*server, query, question).await,
                }
            };
            match timeout(*server_timeout, exchange).await {
                Ok(Ok(response)) if is_conclusive(&response) => return Ok((*server, response)),
                // Try the other servers, but keep this response in case they all fail.
                Ok(Ok(response)) => refusal = Some((*server, response)),
                Ok(Err(error)) => reason = format!("{server}: {error}"),
                Err(_) => {
                    reason = format!(
                        "{server}: timed out after {} ms",
                        server_timeout.as_millis()
                    )
                }
            }
            failed(*server);
        }
        if refusal.is_some() {
            break;
        }
    }
    refusal.ok_or(reason)
}

async fn over_udp(server: SocketAddr, query: &[u8], question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // A new source port for each query protects against spoofed responses.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    let (with_random_id, id) = with_random_id(query);
    socket.send(&with_random_id).await?;
    let mut buffer = vec![0; MAX_MESSAGE_LEN];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if matches_query(&buffer[..length], id, question) {
            buffer.truncate(length);
            buffer[..2].copy_from_slice(&query[..2]);
            return Ok(buffer);
        }
    }
}

async fn over_tcp(server: SocketAddr, query: &[u8], question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let (with_random_id, id) = with_random_id(query);
    write_message(&mut stream, &with_random_id).await?;
    let mut response = read_message(&mut stream).await?;
    if !matches_query(&response, id, question) {
        let text = "the response does not match the query";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    response[..2].copy_from_slice(&query[..2]);
    Ok(response)
}

/// Reads one length-prefixed message (RFC 1035, section 4.2.2).
pub(crate) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one length-prefixed message.
pub(crate) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let mut bytes = length.to_be_bytes().to_vec();
    bytes.extend_from_slice(message);
    stream.write_all(&bytes).await
}

fn with_random_id(query: &[u8]) -> (Vec<u8>, [u8; 2]) {
    let id: [u8; 2] = rand::random();
    let mut query = query.to_owned();
    query[..2].copy_from_slice(&id);
    (query, id)
}

/// Returns whether the response code is anything other than SERVFAIL, REFUSED or NOTIMP.
pub(crate) fn is_conclusive(message: &[u8]) -> bool {
    let code = message[3] & 0x0f;
    ![
        ResponseCode::ServFail,
        ResponseCode::Refused,
        ResponseCode::NotImp,
    ]
    .iter()
    .any(|refusal| refusal.low() == code)
}

/// Returns whether the TC (truncated) bit is set.
pub(crate) fn is_truncated(response: &[u8]) -> bool {
    response[2] & 0x02 != 0
}

/// Returns whether a message is the response to the query with this ID and question.
fn matches_query(response: &[u8], id: [u8; 2], question: &[u8]) -> bool {
    response.len() >= HEADER
        && response[..2] == id
        && response[2] & 0x80 != 0
        // A server that cannot parse a query omits the question from its response.
        && question_of(response).is_none_or(|theirs| theirs.eq_ignore_ascii_case(question))
}

/// Returns the raw question section, if it holds exactly one valid, uncompressed question.
pub(crate) fn question_of(message: &[u8]) -> Option<&[u8]> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    if header.counts.queries != 1 {
        return None;
    }
    let question = Query::read(&mut decoder).ok()?;
    let written = message.get(HEADER..decoder.index())?;
    is_uncompressed(written, &question.name).then_some(written)
}

/// Returns whether a raw question spells out `name` in full. A compression pointer would change its
/// meaning when the question is copied into another message.
pub(crate) fn is_uncompressed(question: &[u8], name: &Name) -> bool {
    let name: usize = name.iter().map(|label| label.len() + 1).sum();
    // One byte for the root label, and four for QTYPE and QCLASS.
    question.len() == name + 1 + 4
}

/// Runs the response checks on arbitrary input, for [`crate::fuzz`].
#[cfg(any(test, fuzzing))]
pub(crate) fn check(response: &[u8], query: &[u8]) {
    let question = question_of(query).unwrap_or_default();
    let id = query.first_chunk().copied().unwrap_or_default();
    if matches_query(response, id, question) {
        let _ = is_conclusive(response);
    }
}
