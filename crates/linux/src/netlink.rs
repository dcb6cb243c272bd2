//! A blocking client for rtnetlink(7).
//!
//! The kernel processes a request synchronously inside `send`, and deleting a device takes tens of
//! milliseconds. Each connection therefore has a dedicated thread. Callers block until that thread
//! responds, so they should not run on an async worker.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use futures_util::{Stream, StreamExt, stream};
use netlink_packet_core::{
    ErrorMessage, NLM_F_ACK, NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP, NLM_F_DUMP_INTR,
    NLM_F_REQUEST, NetlinkMessage, NetlinkPayload, NlasIterator,
};
pub use netlink_packet_route::RouteNetlinkMessage as Message;
use nix::errno::Errno;
use rtnetlink::Handle;
use rtnetlink::sys::AsyncSocket;
use thiserror::Error;
use tokio::runtime;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::netns::NetNs;

/// Timeout for a response, or for each part of a multipart response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of requests in flight. Their responses must fit in the socket's receive buffer
/// (`net.core.rmem_default`, 208 KiB).
const MAX_IN_FLIGHT: usize = 32;

/// Size of `struct nlmsghdr` (linux/netlink.h). An error message echoes the request's header.
const HEADER_LEN: usize = 16;

/// The extended ACK attribute that holds the error text (`enum nlmsgerr_attrs`, linux/netlink.h).
const NLMSGERR_ATTR_MSG: u16 = 1;

/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
const MAX_DUMP_ATTEMPTS: usize = 5;

/// An error from a netlink request.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum NetlinkError {
    /// The kernel rejected the request.
    #[error("{}", describe_refusal(.errno.desc(), .message))]
    Refused {
        /// The kernel's error number.
        errno: Errno,
        /// The extended ACK message, or an empty string.
        message: String,
    },
    /// The request timed out, or the socket failed.
    #[error("netlink: {0}")]
    Io(#[from] io::Error),
    /// The kernel sent an unexpected response.
    #[error("netlink: unexpected response, expected {expected}")]
    Malformed {
        /// A description of the expected response.
        expected: &'static str,
    },
}

impl NetlinkError {
    /// Returns whether the kernel rejected the request with this error number.
    pub fn is(&self, reason: Errno) -> bool {
        matches!(self, Self::Refused { errno, .. } if *errno == reason)
    }

    /// Returns whether the host lacks memory, process IDs or descriptors for now.
    pub fn is_shortage(&self) -> bool {
        match self {
            Self::Refused { errno, .. } => super::shortage::is_shortage(&(*errno).into()),
            Self::Io(error) => super::shortage::is_shortage(error),
            Self::Malformed { .. } => false,
        }
    }
}

fn describe_refusal(reason: &str, message: &str) -> String {
    if message.is_empty() {
        return reason.to_owned();
    }
    format!("{reason} ({message})")
}

/// The result of a netlink operation.
pub type Result<T> = std::result::Result<T, NetlinkError>;

/// A request and the flags to set in addition to `NLM_F_REQUEST` and `NLM_F_ACK`.
pub(crate) type Request = (Message, u16);

/// An rtnetlink connection in one network namespace.
#[derive(Debug)]
pub struct Netlink {
    calls: mpsc::Sender<Call>,
}

/// A batch of requests for the connection's thread, with a channel for the responses.
#[derive(Debug)]
struct Call {
    requests: Vec<Request>,
    responses: mpsc::Sender<Responses>,
}

/// One result per request, or an error that affected the whole batch.
type Responses = Result<Vec<Result<Response>>>;

#[derive(Debug, Default)]
struct Response {
    messages: Vec<Message>,
    /// Whether a concurrent change made the dump inconsistent (`NLM_F_DUMP_INTR`).
    is_interrupted: bool,
}

impl Netlink {
    /// Opens a connection in `namespace`.
    pub fn open(namespace: &NetNs) -> Result<Self> {
        let (calls, queue) = mpsc::channel();
        let (report_start, started) = mpsc::channel();
        let namespace = namespace.clone();

        let run = move || match enter(&namespace) {
            Ok(runtime) => {
                let _ = report_start.send(Ok(()));
                runtime.block_on(serve(&queue));
            }
            Err(error) => {
                let _ = report_start.send(Err(error));
            }
        };
        thread::Builder::new()
            .name("netlink".to_owned())
            .spawn(run)?;

        // Fail now, rather than on the first request, if the thread cannot enter the namespace.
        started.recv().map_err(|_| closed())??;
        Ok(Self { calls })
    }

    /// Sends one request and returns the response messages, excluding the ACK.
    pub(crate) fn request(&mut self, request: Request) -> Result<Vec<Message>> {
        match self.batch(vec![request])?.pop() {
            Some(response) => response,
            None => Err(NetlinkError::Malformed {
                expected: "one response",
            }),
        }
    }

    /// Sends several requests and returns one result for each.
    ///
    /// The requests are processed in order, and a failure does not affect the others.
    pub(crate) fn batch(&mut self, requests: Vec<Request>) -> Result<Vec<Result<Vec<Message>>>> {
        // Without an ACK, a successful change would get no response.
        let requests = requests
            .into_iter()
            .map(|(message, flags)| (message, flags | NLM_F_ACK))
            .collect();

        let responses = self.call(requests)?;
        Ok(responses
            .into_iter()
            .map(|response| response.map(|response| response.messages))
            .collect())
    }

    /// Dumps all objects of one type, retrying if the dump is interrupted.
    pub(crate) fn dump(&mut self, message: &Message) -> Result<Vec<Message>> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            let mut responses = self.call(vec![(message.clone(), NLM_F_DUMP)])?;
            let response = responses.pop().transpose()?.unwrap_or_default();
            if !response.is_interrupted {
                return Ok(response.messages);
            }
            tracing::debug!("a concurrent change interrupted a netlink dump");
        }

        Err(NetlinkError::Malformed {
            expected: "an uninterrupted dump",
        })
    }

    fn call(&self, requests: Vec<Request>) -> Responses {
        if requests.is_empty() {
            return Ok(Vec::new());
        }

        let (responses, result) = mpsc::channel();
        let call = Call {
            requests,
            responses,
        };
        self.calls.send(call).map_err(|_| closed())?;
        result.recv().map_err(|_| closed())?
    }
}

/// Permanently moves the calling thread into `namespace`, and creates a runtime for it.
fn enter(namespace: &NetNs) -> Result<runtime::Runtime> {
    namespace.enter()?;
    Ok(runtime::Builder::new_current_thread()
        .enable_all()
        .build()?)
}

/// A request handle and the task that drives the connection.
type Connected = (Handle, JoinHandle<()>);

/// Processes calls until the [`Netlink`] is dropped.
async fn serve(calls: &mpsc::Receiver<Call>) {
    let mut connection = None;
    for call in calls {
        let responses = execute(&mut connection, call.requests).await;
        let _ = call.responses.send(responses);
    }
}

async fn execute(connection: &mut Option<Connected>, requests: Vec<Request>) -> Responses {
    // The connection task exits if it loses a response to a buffer overrun. Reconnect in that case.
    let connected = match connection.take() {
        Some((handle, task)) if !task.is_finished() => (handle, task),
        _ => connect()?,
    };
    let (handle, _) = connection.insert(connected);

    let pending = stream::iter(requests).map(|request| send_request(handle, request));
    Ok(pending.buffered(MAX_IN_FLIGHT).collect().await)
}

fn connect() -> io::Result<Connected> {
    // No multicast groups are joined, so there are no unsolicited messages.
    let (mut connection, handle, _) = rtnetlink::new_connection()?;
    connection.set_forward_ack(true);
    connection.set_forward_done(true);

    // These options need Linux 4.12 or 4.20. Without them, errors have no text and dumps are not
    // filtered.
    let socket = connection.socket_mut().socket_mut();
    let _ = socket.set_ext_ack(true);
    let _ = socket.set_cap_ack(true);
    let _ = socket.set_netlink_get_strict_chk(true);

    Ok((handle, tokio::spawn(connection)))
}

/// Sends a request immediately and returns a future for its response.
fn send_request(
    handle: &mut Handle,
    (message, flags): Request,
) -> impl Future<Output = Result<Response>> + use<> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | flags;
    let responses = handle.request(request);
    async move { collect(responses.map_err(|_| closed())?).await }
}

/// Collects response messages up to the ACK, error or end of dump.
async fn collect(responses: impl Stream<Item = NetlinkMessage<Message>>) -> Result<Response> {
    let mut responses = std::pin::pin!(responses);
    let mut response = Response::default();

    loop {
        let Ok(next) = timeout(RESPONSE_TIMEOUT, responses.next()).await else {
            return Err(timed_out());
        };
        let message = next.ok_or_else(closed)?;
        let flags = message.header.flags;
        response.is_interrupted |= flags & NLM_F_DUMP_INTR != 0;

        match message.payload {
            NetlinkPayload::InnerMessage(message) => response.messages.push(message),
            // A dump that fails halfway has the error number in its final message.
            NetlinkPayload::Done(done) if done.code < 0 => {
                return Err(refused(done.code, String::new()));
            }
            NetlinkPayload::Done(_) => return Ok(response),
            // An ACK is an error message without a code.
            NetlinkPayload::Error(error) => {
                return match error.code {
                    None => Ok(response),
                    Some(code) => Err(refused(code.get(), reason(&error, flags))),
                };
            }
            _ => {}
        }
    }
}

fn refused(code: i32, message: String) -> NetlinkError {
    NetlinkError::Refused {
        errno: Errno::from_raw(code.wrapping_neg()),
        message,
    }
}

fn timed_out() -> NetlinkError {
    let text = format!("request timed out after {} s", RESPONSE_TIMEOUT.as_secs());
    io::Error::new(io::ErrorKind::TimedOut, text).into()
}

fn closed() -> NetlinkError {
    io::Error::other("connection closed").into()
}

/// Returns the extended ACK message of an error, or an empty string.
fn reason(error: &ErrorMessage, flags: u16) -> String {
    // The attributes follow the echoed request, which is just a header only if it was capped.
    let required = NLM_F_CAPPED | NLM_F_ACK_TLVS;
    if flags & required != required {
        return String::new();
    }

    let attributes = error.header.get(HEADER_LEN..).unwrap_or_default();
    for attribute in NlasIterator::new(attributes).flatten() {
        if attribute.kind() == NLMSGERR_ATTR_MSG {
            let text = String::from_utf8_lossy(attribute.value());
            return text.trim_end_matches('\0').to_owned();
        }
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::link::{LinkAttribute, LinkMessage};

    use super::*;

    #[test]
    fn extended_ack_message_is_extracted() {
        let mut error = ErrorMessage::default();
        error.header = vec![0; HEADER_LEN];
        error.header.extend(7_u16.to_ne_bytes());
        error.header.extend(NLMSGERR_ATTR_MSG.to_ne_bytes());
        error.header.extend(b"no\0\0");
        let text = reason(&error, NLM_F_CAPPED | NLM_F_ACK_TLVS);
        assert_eq!(refused(-17, text).to_string(), "File exists (no)");
        assert_eq!(reason(&error, NLM_F_CAPPED), "");
        error.header.truncate(HEADER_LEN + 5);
        assert_eq!(reason(&error, NLM_F_CAPPED | NLM_F_ACK_TLVS), "");
    }

    #[test]
    fn each_request_gets_its_own_response() {
        let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
        let named = |name: &str| {
            let mut message = LinkMessage::default();
            message.attributes = vec![LinkAttribute::IfName(name.to_owned())];
            (Message::GetLink(message), 0)
        };
        let names = ["lo", "nobody", "lo"].repeat(MAX_IN_FLIGHT);
        let responses = netlink.batch(names.iter().map(|name| named(name)).collect());
        for (name, response) in names.iter().zip(responses.unwrap()) {
            match (*name, response) {
                ("lo", Ok(response)) => assert_eq!(response.len(), 1),
                (_, Err(error)) => assert!(error.is(Errno::ENODEV), "{error}"),
                (name, response) => panic!("{name}: {response:?}"),
            }
        }
        let all = netlink.dump(&Message::GetLink(LinkMessage::default()));
        assert!(!all.unwrap().is_empty());
    }
}
