//! The tunnel's I/O: the sender and receiver threads, and the TCP fallback.

pub(crate) mod batch;
pub(crate) mod forwarder;
pub(crate) mod poller;
pub(crate) mod receiver;
pub(crate) mod replies;
pub(crate) mod sender;
pub mod stream;
