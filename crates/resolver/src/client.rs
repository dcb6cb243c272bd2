//! A DNS client that fails over between servers. Shared by the resolver and weaveDNS.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};
use tracing::trace;

use super::message::{FLAGS, HEADER, RESPONSE, is_truncated, question_of, response_code};

/// Maximum length of a DNS message in bytes (RFC 1035, section 4.2.2).
pub const MAX_MESSAGE_LEN: usize = u16::MAX as usize;

/// Per-server timeout for each pass. The short first pass skips dead servers quickly. The second
/// gives slow servers glibc's default of 5 s.
pub const TIMEOUTS: [Duration; 2] = [Duration::from_millis(1500), Duration::from_secs(5)];

/// The transport of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// One datagram for each message.
    Udp,
    /// A stream in which each message has a length prefix.
    Tcp,
}

/// The reason why a query got no response.
#[derive(Debug, Error)]
pub enum QueryError {
    /// The list of servers is empty.
    #[error("no DNS server to query")]
    NoServers,
    /// Sending the query or receiving the response failed.
    #[error("{server}: {error}")]
    Io {
        /// The server that was queried.
        server: SocketAddr,
        /// The socket's error.
        error: io::Error,
    },
    /// The server did not respond in time.
    #[error("{server}: timed out after {} ms", after.as_millis())]
    TimedOut {
        /// The server that was queried.
        server: SocketAddr,
        /// How long the query waited.
        after: Duration,
    },
}

/// Like [`send_query`] over UDP, but repeats the query over TCP if the response is truncated. If
/// that fails, returns the truncated response.
pub async fn look_up(
    servers: &[SocketAddr],
    query: &[u8],
    timeouts: &[Duration],
) -> Result<(SocketAddr, Vec<u8>), QueryError> {
    let (server, response) = send_query(servers, query, Transport::Udp, timeouts, |_| ()).await?;
    if is_truncated(&response)
        && let Ok((_, complete)) =
            send_query(&[server], query, Transport::Tcp, timeouts, |_| ()).await
        && is_conclusive(&complete)
    {
        return Ok((server, complete));
    }
    Ok((server, response))
}

/// Sends `query` to each server in order, making one pass for each entry of `timeouts`. An attempt
/// that has timed out stays open beside the later ones, so a slow response is used when it arrives.
///
/// Returns the first conclusive response (see [`is_conclusive`]) and the server that sent it. The
/// response is unmodified, except that it carries the ID of `query`. If a pass yields only error
/// responses, the last of them is returned. `on_failure` is called for every unsuccessful attempt.
///
/// # Errors
/// If no server responds, returns the last failure.
pub async fn send_query(
    servers: &[SocketAddr],
    query: &[u8],
    transport: Transport,
    timeouts: &[Duration],
    mut on_failure: impl FnMut(SocketAddr),
) -> Result<(SocketAddr, Vec<u8>), QueryError> {
    let question = question_of(query).unwrap_or_default();
    let mut last_error = QueryError::NoServers;
    let mut attempts = FuturesUnordered::new();

    for (pass, &after) in timeouts.iter().enumerate() {
        let mut error_response = None;
        for &server in servers {
            let attempt = exchange(server, query, question, transport);
            attempts.push(async move { (pass, server, attempt.await) });
            last_error = QueryError::TimedOut { server, after };

            let deadline = Instant::now() + after;
            while let Ok(Some((of_pass, from, result))) =
                timeout_at(deadline, attempts.next()).await
            {
                match result {
                    Ok(response) if is_conclusive(&response) => return Ok((from, response)),
                    // Try the other servers, but keep this response in case they all fail.
                    Ok(response) => error_response = Some((from, response)),
                    Err(error) => {
                        last_error = QueryError::Io {
                            server: from,
                            error,
                        }
                    }
                }
                if (of_pass, from) == (pass, server) {
                    break;
                }
            }

            trace!(%server, "DNS query failed");
            on_failure(server);
        }

        // Further passes are only for the case that no server has responded at all.
        if let Some(response) = error_response {
            return Ok(response);
        }
    }

    Err(last_error)
}

/// Sends a query to one server and waits for its response.
async fn exchange(
    server: SocketAddr,
    query: &[u8],
    question: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    match transport {
        Transport::Udp => over_udp(server, query, question).await,
        Transport::Tcp => over_tcp(server, query, question).await,
    }
}

async fn over_udp(server: SocketAddr, query: &[u8], question: &[u8]) -> io::Result<Vec<u8>> {
    let unspecified: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    // A new source port and ID for each query protect against spoofed responses (RFC 5452).
    let socket = UdpSocket::bind((unspecified, 0)).await?;
    socket.connect(server).await?;
    let (outgoing, id) = with_random_id(query);
    socket.send(&outgoing).await?;

    // A datagram that does not match may be spoofed, so keep waiting for the real response.
    let mut buffer = vec![0; MAX_MESSAGE_LEN];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if matches_query(&buffer[..length], id, question) {
            buffer.truncate(length);
            restore_id(&mut buffer, query);
            return Ok(buffer);
        }
    }
}

async fn over_tcp(server: SocketAddr, query: &[u8], question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let (outgoing, id) = with_random_id(query);
    write_message(&mut stream, &outgoing).await?;

    let mut response = read_message(&mut stream, MAX_MESSAGE_LEN).await?;
    if !matches_query(&response, id, question) {
        let text = "the response does not match the query";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    restore_id(&mut response, query);
    Ok(response)
}

/// Reads one length-prefixed message (RFC 1035, section 4.2.2).
///
/// # Errors
/// Fails without reading the message if it is longer than `max_len` bytes.
pub async fn read_message(stream: &mut TcpStream, max_len: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max_len {
        let text = format!("a message of {length} bytes exceeds the limit of {max_len}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one length-prefixed message.
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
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

/// Gives a response the ID that the query had before [`with_random_id`].
fn restore_id(response: &mut [u8], query: &[u8]) {
    response[..2].copy_from_slice(&query[..2]);
}

/// Returns whether the response code is anything other than SERVFAIL, REFUSED or NOTIMP.
pub fn is_conclusive(message: &[u8]) -> bool {
    !matches!(
        response_code(message),
        ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp
    )
}

/// Returns whether a message is the response to the query with this ID and question.
fn matches_query(response: &[u8], id: [u8; 2], question: &[u8]) -> bool {
    if response.len() < HEADER {
        return false;
    }

    let is_response = response[FLAGS] & RESPONSE != 0;
    if !is_response || response[..2] != id {
        return false;
    }

    // A server that cannot parse a query omits the question from its response.
    question_of(response).is_none_or(|echoed| echoed.eq_ignore_ascii_case(question))
}

/// Runs the response checks on arbitrary input, for a fuzz target.
#[cfg(any(test, feature = "test-utils"))]
pub fn check(response: &[u8], query: &[u8]) {
    let question = question_of(query).unwrap_or_default();
    let id = query.first_chunk().copied().unwrap_or_default();
    if matches_query(response, id, question) {
        let _ = is_conclusive(response);
    }
}
