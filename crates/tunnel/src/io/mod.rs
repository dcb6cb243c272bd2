//! The tunnel's I/O: the worker threads and the TCP fallback.
//!
//! ```text
//! taps -------> tap_reader, forwarder -+               +-> outbox ---> outlets
//!                                      +-> scheduler --+
//! UDP socket -> socket_reader ---------+               +-> delivery -> taps
//! ```
//!
//! Every worker runs all of these stages. The kernel's queues are FIFOs, so workers read from
//! them faster than they send, and send no faster than the link. A backlog thus forms only in the
//! scheduler's fair queues.
//!
//! There is one receiving socket, and one kernel queue per tap. Spreading connections over
//! several kernel queues would need a cleartext connection identifier. GRO merges datagrams across
//! such identifiers, and small frames of different connections could not share a datagram. In
//! exchange, only one worker at a time can read in each direction, and a single stream costs more
//! CPU time.

mod budget;
mod buffers;
mod busy_poll;
mod delivery;
mod forwarder;
mod job;
mod outbox;
pub(super) mod outlet;
mod poller;
mod scheduler;
pub(super) mod shared;
mod socket_reader;
pub mod stream;
mod tap_reader;
#[cfg(test)]
mod testing;
pub(super) mod worker;
